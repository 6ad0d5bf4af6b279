"""Drives the node sessions of one leader term without sockets."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.cluster.node_messages import (
    AssignmentPush,
    EvidenceReport,
    Hello,
    NodeConfig,
    Up,
    Welcome,
)
from dray.model import ClusterRecord, NodeCondition, ReachKind, WitnessEvidence
from dray.names import SchedulerId
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.core.sessions import (
    TICK_INTERVAL_S,
    Effect,
    MessageReceived,
    Sessions,
    StreamOpened,
    TimerTicked,
)
from tests.support.builders import CLUSTER_ID, a_node, an_id, an_info, node_id

STARTED_S = 100.0


def a_welcome(number: int) -> Welcome:
    """Return the welcome of node n1, n2 …."""
    config = NodeConfig(a_node(number))
    return Welcome(ClusterRecord(CLUSTER_ID), config, SchedulerId(an_id(1)), "0.1.0")


@dataclass
class Term:
    """A term with a clock that the test moves."""

    nodes: int = 3
    now_s: float = STARTED_S
    observations: Observations = field(default_factory=lambda: Observations(STARTED_S))

    def __post_init__(self) -> None:
        self.sessions = Sessions(self.observations, STARTED_S)

    def open(
        self, number: int, stream: int, life: int = 1, push: AssignmentPush | None = None
    ) -> list[Effect]:
        """Let a node connect."""
        hello = Hello(an_info(number, life=life))
        return self.sessions.handle(
            StreamOpened(stream, hello, a_welcome(number), push), self.now_s
        )

    def say(self, stream: int, message: Up) -> list[Effect]:
        """Let a node say something."""
        return self.sessions.handle(MessageReceived(stream, message, 1e9 + self.now_s), self.now_s)

    def miss(self, stream: int, number: int, reach: ReachKind = ReachKind.SILENT) -> None:
        """Let a node not reach another one."""
        reporter = self.sessions._node_of[stream]
        evidence = WitnessEvidence(reporter, node_id(number), 1, reach, 0.0, 1.0)
        self.say(stream, EvidenceReport(False, (evidence,)))

    def tick(self, duration_s: float = TICK_INTERVAL_S) -> list[Effect]:
        """Let time pass in one step."""
        self.now_s += duration_s
        registered = frozenset(map(node_id, range(1, self.nodes + 1)))
        return self.sessions.handle(TimerTicked(registered, self.now_s + 1e6), self.now_s)

    def run(self, duration_s: float) -> list[Effect]:
        """Let time pass in steps of a tick."""
        effects: list[Effect] = []
        for _ in range(round(duration_s / TICK_INTERVAL_S)):
            effects += self.tick()
        return effects

    def condition(self, number: int) -> NodeCondition:
        """Return what a node is considered to be."""
        return self.observations.observed().nodes[node_id(number)].condition


def settled(nodes: int = 3) -> Term:
    """Return a term with three ready nodes or more, past its warm-up."""
    term = Term(nodes)
    for number in range(1, nodes + 1):
        term.open(number, number)
    term.run(4.0)
    assert all(term.condition(each) is NodeCondition.READY for each in range(1, nodes + 1))
    return term
