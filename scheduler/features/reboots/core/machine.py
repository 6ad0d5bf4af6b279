"""Starts and advances a rolling reboot.

    checking ─▶ draining ─▶ rebooting ─▶ settling ─▶ (the next node) ─▶ rebalancing ─▶ done

Each step follows from the stored record and from what nodes report, so a new leader continues it.
A host gets its order only after the record has its boot id, and obeys only with that boot id.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.upgrade_rules import format_names
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import Availability, ServiceKey
from dray.names import NodeId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.risks.core.effects import DATA_LOSS, OUTAGE
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, NodeFacts
from dray.views import CheckDrainResponse, Reboot, RebootPhase, Risk

TIMEOUT_DEFAULT_S: Final = 900.0  # a server's firmware alone can take five minutes
TIMEOUT_RANGE_S: Final = (10.0, 86_400.0)
SETTLE_S: Final = 5.0  # until an activated node has been given its global tasks
SERVICES_MAX: Final = 1_000
ACCEPTED_OUTAGES_MAX: Final = 5_000
_QUORUM_LOSS_KEY: Final = "loss of quorum"  # among the accepted outages


@dataclass(frozen=True, slots=True)
class RebootFacts:
    """What the leader knows when it decides the next step.

    Attributes:
        boot_ids: Those of the nodes that are ready.
        drained: The nodes whose availability is `drain`.
        drain: Whether the current node may go down; None: it is not being drained.
        serving: By node, the services that have a serving task there.
        unserved: Those of `Reboot.services` that lack a serving task.
        is_rebalanced: The rebalancing that the reboot has started has ended.
        obstacles: The operations that have begun since the reboot did, and exclude it.
        drain_targets: By node, the holders of each group of volumes that its drain would move.
    """

    cluster: ClusterFacts
    boot_ids: Mapping[NodeId, str]
    drained: frozenset[NodeId] = frozenset()
    drain: CheckDrainResponse | None = None
    serving: Mapping[NodeId, Sequence[str]] = field(default_factory=dict)
    unserved: tuple[str, ...] = ()
    is_rebalanced: bool = False
    obstacles: tuple[str, ...] = ()
    drain_targets: Mapping[NodeId, Sequence[Set[NodeId]]] = field(default_factory=dict)

    def find_node(self, node_id: NodeId) -> NodeFacts | None:
        """Return a node; None if it has been removed."""
        return next((node for node in self.cluster.nodes if node.node_id == node_id), None)

    @property
    def can_spare_manager(self) -> bool:
        """Whether etcd keeps its quorum without one manager."""
        return not self.cluster.is_etcd_managed or len(self.cluster.etcd) >= 3

    def find_quorum_problem(self, node: NodeFacts) -> str:
        """Return why a manager may not go down now; empty for a worker."""
        return self.cluster.find_health_problem() if node.is_manager else ""


@dataclass(frozen=True, slots=True)
class RebootStep:
    """The next record, and what is written with it or done.

    Attributes:
        availability: The new availability of a node.
        orders_reboot: The current node gets its order; the record is unchanged then.
    """

    reboot: Reboot
    availability: tuple[NodeId, Availability] | None = None
    orders_reboot: bool = False
    starts_rebalancing: bool = False


def order_nodes(nodes: Sequence[NodeFacts], facts: RebootFacts) -> list[NodeFacts]:
    """Return the nodes in the order of their reboots.

    A node follows the nodes with its replicas, so that its volumes move only once. Apart from that,
    workers come first and the leader last, which needs a single election.
    """
    pending = {node.node_id for node in nodes}

    def count_repeated_moves(node: NodeFacts) -> int:
        return sum(holders <= pending for holders in facts.drain_targets.get(node.node_id, ()))

    return sorted(nodes, key=lambda n: (count_repeated_moves(n), n.is_leader, n.is_manager))


def select_outages(risks: Iterable[Risk], moved: Set[ServiceKey] = frozenset()) -> list[Risk]:
    """Return the risks that take a service down or lose its data.

    Args:
        moved: The services whose data a drain takes along, so that it is not left behind.
    """

    def is_avoided(risk: Risk) -> bool:
        keys = {ServiceKey(risk.project, service) for service in risk.services}
        return risk.kind == "volume" and bool(keys) and keys <= moved

    return [r for r in risks if r.severity in (OUTAGE, DATA_LOSS) and not is_avoided(r)]


def _list_outage_keys(risk: Risk) -> Iterator[str]:
    """Yield what identifies an outage, without its node: tasks move during the reboot."""
    for service in risk.services or ("",):
        yield f"{risk.severity} {risk.kind} {risk.project}/{service}"


def start_reboot(
    nodes: Sequence[NodeFacts],
    outages: Sequence[Risk],
    facts: RebootFacts,
    timeout_s: float,
    call: WriteContext,
) -> Reboot:
    """Return the record of a new reboot.

    Raises:
        InvalidRequest: The timeout is out of range.
        FailedPrecondition: A node is not ready, or the managers are not healthy.
    """
    low_s, high_s = TIMEOUT_RANGE_S
    if timeout_s and not low_s <= timeout_s <= high_s:
        raise InvalidRequest(f"the timeout must be from {low_s:g} to {high_s:g} s")
    if not nodes:
        raise FailedPrecondition("the cluster has no nodes")
    if absent := [node.name for node in nodes if node.node_id not in facts.boot_ids]:
        raise FailedPrecondition(
            f"not ready: {format_names(absent)}", hint="see `dray node ls`, or name other nodes"
        )
    if problem := next(filter(None, map(facts.find_quorum_problem, nodes)), ""):
        raise FailedPrecondition(f"no manager may reboot now: {problem}", hint="see `dray status`")
    accepted = sorted({key for risk in outages for key in _list_outage_keys(risk)})
    if not facts.can_spare_manager:
        accepted.insert(0, _QUORUM_LOSS_KEY)
    return Reboot(
        call.request_id,
        RebootPhase.CHECKING,
        tuple(node.node_id for node in order_nodes(nodes, facts)),
        accepted_outages=tuple(accepted[:ACCEPTED_OUTAGES_MAX]),
        timeout_s=timeout_s or TIMEOUT_DEFAULT_S,
        by=call.user,
        started_unix_s=call.now_unix_s,
        generation=facts.cluster.generation,
    )


def replace_reboot(stopped: Reboot | None, new: Reboot, facts: RebootFacts) -> RebootStep:
    """Return the first step of a new reboot.

    It activates a node that a stopped one left drained, or that would count as an admin's drain.
    """
    left = stopped.pending_node_ids[0] if stopped and stopped.has_drained else None
    if left and left in facts.drained and left in new.pending_node_ids:
        return RebootStep(new, (left, Availability.ACTIVE))
    return RebootStep(new)


def stop_reboot(reboot: Reboot, failure: str) -> RebootStep:
    """Stop a reboot. A node that has no order yet takes tasks again; another one stays drained."""
    stopped = replace(reboot, failure=failure, waiting="")
    if reboot.phase is not RebootPhase.DRAINING:
        return RebootStep(stopped)
    undo = (reboot.pending_node_ids[0], Availability.ACTIVE) if reboot.has_drained else None
    return RebootStep(replace(stopped, phase=RebootPhase.CHECKING, has_drained=False), undo)


def advance(reboot: Reboot, facts: RebootFacts, waited_s: float) -> RebootStep:
    """Return the next step of a running reboot.

    Args:
        waited_s: How long this leader has seen the same phase of the same node.
    """
    if reboot.generation != facts.cluster.generation:
        return stop_reboot(reboot, "the cluster was restored or recovered meanwhile")
    step = _take_step(reboot, facts, waited_s)
    if step.reboot.waiting and waited_s > reboot.timeout_s:
        return stop_reboot(reboot, f"after {reboot.timeout_s:g} s, {step.reboot.waiting}")
    return step


def _take_step(reboot: Reboot, facts: RebootFacts, waited_s: float) -> RebootStep:
    if reboot.phase is RebootPhase.REBALANCING:
        if not facts.is_rebalanced:
            return _wait(reboot, "tasks are being spread over the nodes")
        return RebootStep(replace(reboot, phase=RebootPhase.DONE, waiting=""))
    if reboot.phase is RebootPhase.CHECKING:
        return _begin_next_node(reboot, facts)
    node = facts.find_node(reboot.pending_node_ids[0])
    if node is None:
        return RebootStep(_finish_node(reboot))
    if reboot.phase is RebootPhase.DRAINING:
        return _advance_draining(reboot, node, facts)
    if reboot.phase is RebootPhase.REBOOTING:
        return _advance_rebooting(reboot, node, facts)
    if facts.unserved:
        return _wait(reboot, f"{format_names(facts.unserved)} must serve again")
    if waited_s < SETTLE_S:
        return _wait(reboot, f"{node.name} is back")
    return RebootStep(replace(_finish_node(reboot), done=(*reboot.done, node.name)))


def _wait(reboot: Reboot, reason: str) -> RebootStep:
    return RebootStep(replace(reboot, waiting=reason))


def _finish_node(reboot: Reboot) -> Reboot:
    return replace(
        reboot,
        phase=RebootPhase.CHECKING,
        pending_node_ids=reboot.pending_node_ids[1:],
        boot_id="",
        has_drained=False,
        services=(),
        waiting="",
    )


def _begin_next_node(reboot: Reboot, facts: RebootFacts) -> RebootStep:
    wanted = set(reboot.pending_node_ids)
    pending = order_nodes([node for node in facts.cluster.nodes if node.node_id in wanted], facts)
    if not pending:
        after = replace(reboot, phase=RebootPhase.REBALANCING, pending_node_ids=(), waiting="")
        return RebootStep(after, starts_rebalancing=True)
    node = pending[0]
    if node.node_id not in facts.boot_ids:
        return _wait(reboot, f"{node.name} is not ready")
    if problem := facts.find_quorum_problem(node):
        return _wait(reboot, problem)
    if node.is_manager and not (
        facts.can_spare_manager or _QUORUM_LOSS_KEY in reboot.accepted_outages
    ):  # before the drain, which would move tasks for nothing
        reason = f"a manager was removed, so the others would lose their quorum without {node.name}"
        return stop_reboot(reboot, reason)
    is_active = node.node_id not in facts.drained
    after = replace(
        reboot,
        phase=RebootPhase.DRAINING,
        pending_node_ids=tuple(item.node_id for item in pending),
        has_drained=is_active,
        services=tuple(facts.serving.get(node.node_id, ()))[:SERVICES_MAX],
        waiting="",
    )
    return RebootStep(after, (node.node_id, Availability.DRAIN) if is_active else None)


def _advance_draining(reboot: Reboot, node: NodeFacts, facts: RebootFacts) -> RebootStep:
    if node.node_id not in facts.drained:
        return stop_reboot(reboot, f"{node.name} was activated during its drain")
    if facts.drain is None or node.node_id not in facts.boot_ids:
        return _wait(reboot, f"{node.name} is not ready")
    accepted = set(reboot.accepted_outages)
    new = (r for r in select_outages(facts.drain.risks) if set(_list_outage_keys(r)) - accepted)
    reasons = (
        *facts.obstacles,
        *facts.drain.waits,
        *(f"its reboot would cause an outage that was not announced: {r.effect}" for r in new),
        facts.find_quorum_problem(node),
    )
    if reason := next(filter(None, reasons), ""):
        return _wait(reboot, f"{node.name} is draining: {reason}")
    boot_id = facts.boot_ids[node.node_id]
    return RebootStep(replace(reboot, phase=RebootPhase.REBOOTING, boot_id=boot_id, waiting=""))


def _advance_rebooting(reboot: Reboot, node: NodeFacts, facts: RebootFacts) -> RebootStep:
    boot_id, problem = facts.boot_ids.get(node.node_id), facts.find_quorum_problem(node)
    if boot_id == reboot.boot_id and node.node_id not in facts.drained:  # it has tasks again
        undrained = replace(reboot, phase=RebootPhase.CHECKING, has_drained=False)
        return stop_reboot(undrained, f"{node.name} was activated before its reboot")
    if boot_id in (None, reboot.boot_id):
        step = _wait(reboot, f"{node.name} has not returned from its reboot")
        return replace(step, orders_reboot=bool(boot_id) and not problem and step.reboot == reboot)
    if problem:
        return _wait(reboot, f"{node.name} is back, but {problem}")
    return RebootStep(
        replace(reboot, phase=RebootPhase.SETTLING, has_drained=False, waiting=""),
        (node.node_id, Availability.ACTIVE) if reboot.has_drained else None,
    )
