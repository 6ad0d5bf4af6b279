"""When what nodes found of the leader's host proves that the leader is dead."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

from dray.clock import ManualClock
from dray.model import Epoch, ReachKind, StoreRevision, WitnessEvidence
from dray.scheduler.leader.election.driver import Election
from dray.scheduler.leader.election.prober import REPORT_WINDOW_S, LeaderHostFailureDetector
from dray.scheduler.store.core.records import NodeVerdict
from dray.scheduler.store.mirror import StoreCache
from tests.support.builders import node_id

EPOCH = Epoch(1, 7)


class Heard:
    """An election that notes the proofs."""

    is_leading = False

    def __init__(self) -> None:
        self.proofs: list[str] = []

    def report_seen_epoch(self, epoch: Epoch) -> None:
        """Ignore it."""

    def report_leader_dead(self, create_revision: StoreRevision, reason: str) -> None:
        """Note it."""
        assert create_revision == EPOCH.create_revision
        self.proofs.append(reason)


async def test_three_nodes_reporting_within_the_window_prove_the_leader_dead() -> None:
    """Neither one that says it again, nor three with a long time between them."""
    leader = SimpleNamespace(record=SimpleNamespace(generation=1), create_revision=7)
    nodes = dict.fromkeys(map(node_id, range(1, 6)))
    snapshot = SimpleNamespace(leader=leader, nodes=nodes, node_verdicts={})
    mirror = SimpleNamespace(revision=9, snapshot=snapshot)
    election, clock = Heard(), ManualClock()
    witnesses = LeaderHostFailureDetector(
        cast("Election", election), cast("StoreCache", mirror), clock
    )

    def say(number: int, reach: ReachKind = ReachKind.SILENT) -> list[str]:
        election.proofs = []
        witnesses.record_probe_result(
            WitnessEvidence(node_id(number), node_id(5), 1, reach, 0.0), EPOCH
        )
        return election.proofs

    assert say(1) == say(1) == say(2) == []
    await clock.advance(REPORT_WINDOW_S)
    assert say(3) == []
    assert say(1, ReachKind.REFUSED) == []
    await clock.advance(REPORT_WINDOW_S / 2)
    assert say(4) == []
    snapshot.node_verdicts = {node_id(2): NodeVerdict(node_id(2), 1.0)}
    assert say(4) == []
    snapshot.node_verdicts |= {node_id(1): NodeVerdict(node_id(1), 1.0)}
    assert say(4) == ["2 nodes get no response from its host"]
