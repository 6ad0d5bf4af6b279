"""Finds out whether machines are missing or idle, for the tool that adds and removes them.

More, when tasks have waited for a machine for a while; fewer, when machines have had nothing to do
for long. Managers are never idle: they hold the cluster's state. Neither are machines with data of
services, also of those that do not run now: whoever removes such a machine loses it.

A service may wait for what no new machine has: a label, or a lost volume. When machines have come
and all still wait, more of them would only cost, and these services ask for none until they change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.model import GLOBAL_KINDS, NodeRecord, ServiceKey, ServiceRevision, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.accepting_nodes import accepts_new
from dray.scheduler.planning.reconcile.inputs.observed import Observed
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["Wish", "Wishes", "idle_nodes"]

MORE_AFTER_S: Final = 30.0  # that a service has waited
FEWER_AFTER_S: Final = 600.0  # that a machine has been idle
AGAIN_S: Final = 300.0  # a new machine takes minutes to come
NAMED_MAX: Final = 1_000  # services, or machines, of one wish


@dataclass(frozen=True, slots=True)
class Wish:
    """A wish for more or fewer machines, as the tool reads it.

    Attributes:
        wish: "more" or "fewer".
        services: Those that wait: tasks, what each reserves, and why no machine takes them.
        machines: Those that are idle.
    """

    wish: str
    services: tuple[Mapping[str, object], ...] = ()
    machines: tuple[Mapping[str, object], ...] = ()


class Wishes:
    """Remembers how long services have waited and machines been idle. For one term."""

    def __init__(self) -> None:
        """Start with nobody waiting."""
        self._since_s: dict[str, float] = {}
        self._told_s = -AGAIN_S
        self._asked: Counter[ServiceKey] = Counter()  # tasks that waited at the last wish for more
        self._nodes: frozenset[NodeId] = frozenset()  # that there were then
        self._unhelped: dict[ServiceKey, ServiceRevision] = {}

    def next(
        self, snapshot: Snapshot, observed: Observed, pending: Mapping[SlotKey, str], now_s: float
    ) -> Wish | None:
        """Return the wish that is to be told now, or None.

        Args:
            snapshot: The store.
            observed: The reports of nodes.
            pending: Why slots have no node.
            now_s: Monotonic time.
        """
        waiting = Counter(slot.service_key for slot in pending)
        if now_s - self._told_s >= AGAIN_S:
            self._learn(snapshot, waiting)
        waits = {
            f"{key.project}/{key.service}": key
            for key in waiting
            if (record := snapshot.services.get(key)) is not None
            and self._unhelped.get(key) != record.revision
        }
        idle = {} if waits else {node.name: node for node in idle_nodes(snapshot, observed)}
        after_s = MORE_AFTER_S if waits else FEWER_AFTER_S
        self._since_s = {name: self._since_s.get(name, now_s) for name in (*waits, *idle)}
        lasting = [name for name, since_s in self._since_s.items() if now_s - since_s >= after_s]
        if not lasting or now_s - self._told_s < AGAIN_S:
            return None
        self._told_s = now_s
        names = sorted(lasting)[:NAMED_MAX]
        if waits:
            self._asked = Counter({waits[name]: waiting[waits[name]] for name in names})
            self._nodes = frozenset(snapshot.nodes)
            reasons = {slot.service_key: why for slot, why in pending.items()}
            services = (_service(snapshot, waits[name], waiting, reasons) for name in names)
            return Wish("more", services=tuple(services))
        return Wish("fewer", machines=tuple(_machine(idle[name], observed) for name in names))

    def _learn(self, snapshot: Snapshot, waiting: Mapping[ServiceKey, int]) -> None:
        """Note who still waits although machines have come since the last wish."""
        if not self._asked or snapshot.nodes.keys() <= self._nodes:
            return
        if all(waiting.get(key, 0) >= count for key, count in self._asked.items()):
            known = self._asked.keys() & snapshot.services.keys()
            self._unhelped |= {key: snapshot.services[key].revision for key in known}
        self._asked = Counter()


def idle_nodes(snapshot: Snapshot, observed: Observed) -> Iterable[NodeRecord]:
    """Yield the nodes that could run tasks and have neither data nor any but global services'."""
    with_data = {pin.node_id for pin in snapshot.volume_pins.values() if not pin.export}
    for node_id, record in snapshot.nodes.items():
        if record.is_manager or node_id in with_data:
            continue
        if not accepts_new(snapshot, observed, node_id):
            continue
        assignment = snapshot.assignments.get(node_id)
        tasks = assignment.tasks if assignment else ()
        found = (snapshot.services.get(each.slot.service_key) for each in tasks)
        if all(each is not None and each.spec.mode.kind in GLOBAL_KINDS for each in found):
            yield record


def _service(
    snapshot: Snapshot,
    key: ServiceKey,
    waiting: Mapping[ServiceKey, int],
    reasons: Mapping[ServiceKey, str],
) -> dict[str, object]:
    reservations = snapshot.services[key].spec.task.reservations
    return {
        "service": f"{key.project}/{key.service}",
        "tasks": waiting[key],
        "cpu_millis": reservations.cpu_millis,
        "memory_bytes": reservations.memory_bytes,
        "reason": reasons[key],
    }


def _machine(record: NodeRecord, observed: Observed) -> dict[str, object]:
    node = observed.nodes.get(record.node_id)
    address = node.info.advertise_address if node is not None and node.info is not None else ""
    return {"name": record.name, "address": address, "labels": dict(record.labels)}
