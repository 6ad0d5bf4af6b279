"""Cluster autoscaling: recommends adding or removing nodes to the `on_scale` command.

It recommends more nodes when tasks have been pending for a while, and fewer when nodes have been
idle for long. Managers are never idle, because they hold the cluster's state. Neither are nodes
with volume data, even of stopped services: removing such a node would lose the data.

A movable task on a node that lacks memory counts as pending if no other node has room for it.

A service may need something that new nodes lack, such as a label or a lost volume. If nodes were
added and all its tasks are still pending, it stops causing recommendations until it changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.model import GLOBAL_KINDS, NodeRecord, ServiceKey, ServiceRevision, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reasons import BudgetWait, MemoryShortage, Reason
from dray.scheduler.planning.rebalance.shortages import Shortage, list_shortages
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import is_node_schedulable
from dray.scheduler.store.core.snapshot import Snapshot

SCALE_UP_AFTER_S: Final = 30.0  # how long a service has had pending tasks
SCALE_DOWN_AFTER_S: Final = 600.0  # how long a node has been idle
COOLDOWN_S: Final = 300.0  # between recommendations; provisioning a node takes minutes
ITEMS_PER_RECOMMENDATION_MAX: Final = 1_000  # services or nodes in one recommendation


@dataclass(frozen=True, slots=True)
class NodeRecommendation:
    """A recommendation for more or fewer nodes, as the `on_scale` command reads it.

    Attributes:
        wish: "more" or "fewer".
        services: The pending services: task counts, reservations, and why no node takes them.
        machines: The idle nodes.
    """

    wish: str
    services: tuple[Mapping[str, object], ...] = ()
    machines: tuple[Mapping[str, object], ...] = ()


class NodeRecommender:
    """Tracks how long services have been pending and nodes idle, during one leader term."""

    def __init__(self) -> None:
        """Start with no history."""
        self._pending_or_idle_since_s: dict[str, float] = {}
        self._recommended_at_s = -COOLDOWN_S
        self._pending_at_scale_up: Counter[ServiceKey] = Counter()
        self._nodes_at_scale_up: frozenset[NodeId] = frozenset()
        self._revisions_pending_despite_scale_up: dict[ServiceKey, ServiceRevision] = {}

    def next_recommendation(
        self,
        snapshot: Snapshot,
        observed: ObservedState,
        pending: Mapping[SlotKey, Reason],
        now_s: float,
    ) -> NodeRecommendation | None:
        """Return the recommendation that is due now, or None.

        Args:
            pending: Why slots have no node.
            now_s: Monotonic time.
        """
        pending = {
            slot: reason for slot, reason in pending.items() if not isinstance(reason, BudgetWait)
        }
        shortages = list(list_shortages(snapshot, observed))
        pending = _explain_shortages(snapshot, shortages) | pending
        waiting = Counter(slot.service_key for slot in pending)
        if now_s - self._recommended_at_s >= COOLDOWN_S:
            self._record_pending_despite_scale_up(snapshot, waiting)
        waits = {
            f"{key.project}/{key.service}": key
            for key in waiting
            if (record := snapshot.services.get(key)) is not None
            and self._revisions_pending_despite_scale_up.get(key) != record.revision
        }
        is_busy = waits or any(user.is_movable for item in shortages for user in item.users)
        idle = {} if is_busy else {node.name: node for node in idle_nodes(snapshot, observed)}
        after_s = SCALE_UP_AFTER_S if waits else SCALE_DOWN_AFTER_S
        self._pending_or_idle_since_s = {
            name: self._pending_or_idle_since_s.get(name, now_s) for name in (*waits, *idle)
        }
        lasting = [
            name
            for name, since_s in self._pending_or_idle_since_s.items()
            if now_s - since_s >= after_s
        ]
        if not lasting or now_s - self._recommended_at_s < COOLDOWN_S:
            return None
        self._recommended_at_s = now_s
        names = sorted(lasting)[:ITEMS_PER_RECOMMENDATION_MAX]
        if waits:
            self._pending_at_scale_up = Counter(
                {waits[name]: waiting[waits[name]] for name in names}
            )
            self._nodes_at_scale_up = frozenset(snapshot.nodes)
            reasons = {slot.service_key: reason for slot, reason in pending.items()}
            services = (
                _describe_service(snapshot, waits[name], waiting, reasons) for name in names
            )
            return NodeRecommendation("more", services=tuple(services))
        return NodeRecommendation(
            "fewer", machines=tuple(_describe_node(idle[name], observed) for name in names)
        )

    def _record_pending_despite_scale_up(
        self, snapshot: Snapshot, waiting: Mapping[ServiceKey, int]
    ) -> None:
        """Note the services that are still pending although nodes were added for them."""
        if not self._pending_at_scale_up or snapshot.nodes.keys() <= self._nodes_at_scale_up:
            return
        if all(waiting.get(key, 0) >= count for key, count in self._pending_at_scale_up.items()):
            known = self._pending_at_scale_up.keys() & snapshot.services.keys()
            self._revisions_pending_despite_scale_up |= {
                key: snapshot.services[key].revision for key in known
            }
        self._pending_at_scale_up = Counter()


def _explain_shortages(snapshot: Snapshot, shortages: Iterable[Shortage]) -> dict[SlotKey, Reason]:
    """Return one slot of each node that a new node would relieve, with the reason."""
    reasons: dict[SlotKey, Reason] = {}
    for shortage in shortages:
        if service := shortage.waiting_service:
            tasks = snapshot.assignments[shortage.node_id].tasks
            slot = next(task.slot for task in tasks if task.slot.service_key == service)
            name = snapshot.nodes[shortage.node_id].name
            reasons[slot] = MemoryShortage(name, shortage.missing_bytes)
    return reasons


def idle_nodes(snapshot: Snapshot, observed: ObservedState) -> Iterable[NodeRecord]:
    """Yield the schedulable workers that have no volume data, and only global services' tasks."""
    with_data = {pin.node_id for pin in snapshot.volume_pins.values() if not pin.export}
    for node_id, record in snapshot.nodes.items():
        if record.is_manager or node_id in with_data:
            continue
        if not is_node_schedulable(snapshot, observed, node_id):
            continue
        assignment = snapshot.assignments.get(node_id)
        tasks = assignment.tasks if assignment else ()
        services = (snapshot.services.get(task.slot.service_key) for task in tasks)
        if all(
            service is not None and service.spec.mode.kind in GLOBAL_KINDS for service in services
        ):
            yield record


def _describe_service(
    snapshot: Snapshot,
    key: ServiceKey,
    waiting: Mapping[ServiceKey, int],
    reasons: Mapping[ServiceKey, Reason],
) -> dict[str, object]:
    spec = snapshot.services[key].spec
    reservations, need = spec.task.reservations, find_need(snapshot, key, spec)
    return {
        "service": f"{key.project}/{key.service}",
        "tasks": waiting[key],
        "cpu_millis": reservations.cpu_millis,
        "memory_bytes": reservations.memory_bytes,
        "estimated_cpu_millis": need.cpu_millis,
        "estimated_memory_bytes": need.memory_bytes,
        "reason": describe(reasons[key]),
    }


def _describe_node(record: NodeRecord, observed: ObservedState) -> dict[str, object]:
    node = observed.nodes.get(record.node_id)
    address = node.info.advertise_address if node is not None and node.info is not None else ""
    return {"name": record.name, "address": address, "labels": dict(record.labels)}
