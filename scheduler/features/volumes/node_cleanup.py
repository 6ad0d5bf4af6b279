"""Has nodes set aside their replaced copies, and remove the replicas that they no longer hold."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from dray.cluster.replication import PoolVolume, ReplicaAction, ReplicaCommand
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.core.lost_writes import with_kept_volume
from dray.scheduler.features.volumes.core.promotion import describe_kept
from dray.scheduler.features.volumes.core.snapshots import name_diverged_suffix, plan_cleanup
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.replication.groups import lineage_of
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.utils.backoff import Backoff

POLL_INTERVAL_S: Final = 600.0
RETRY_INTERVAL_MIN_S: Final = 2.0  # usually the replaced task is still stopping
_REMOVED_LINEAGES_MAX: Final = 10_000


@dataclass(slots=True)
class _NodeState:
    """The boot number, roles and promotion count with which a node was last cleaned up."""

    seen: object = None
    due_at_s: float = 0.0
    failures: int = 0


class NodeCleanup:
    """The clean-up of all nodes, during one term."""

    def __init__(self, term: Term) -> None:
        """Start without knowing what any node has."""
        self._term = term
        self._nodes: defaultdict[NodeId, _NodeState] = defaultdict(_NodeState)
        self._pins: object = None
        self._roles: dict[NodeId, frozenset[tuple[VolumeKey, str]]] = {}
        self._lineages: dict[VolumeKey, set[str]] = {}
        self._removed_lineages: dict[str, None] = {}

    def list_due_nodes(
        self, view: ReplicationView, node_ids: Collection[NodeId]
    ) -> Iterator[NodeId]:
        """Yield those of the nodes that `clean_up` should be called for."""
        self._read_pins(view.snapshot)
        for node_id in self._nodes.keys() - view.snapshot.nodes.keys():
            del self._nodes[node_id]
            self._term.promotion_counts.pop(node_id, None)
        now_s = self._term.clock.monotonic_s()
        for node_id in node_ids:
            state = self._nodes[node_id]
            if state.seen != self._describe(view, node_id) or now_s >= state.due_at_s:
                yield node_id

    async def clean_up(self, node_id: NodeId) -> None:
        """Clean up one node; a volume that fails does not stop the others."""
        term, state = self._term, self._nodes[node_id]
        state.seen, state.failures = self._describe(term.view(), node_id), state.failures + 1
        delay_s = Backoff(RETRY_INTERVAL_MIN_S, POLL_INTERVAL_S, 1.5).step_s(state.failures)
        state.due_at_s = term.clock.monotonic_s() + delay_s
        report = await term.execute(node_id, ReplicaCommand(ReplicaAction.INSPECT))
        node = term.view().observed.nodes.get(node_id)
        is_done = not (node and node.unreadable_volumes)  # a new pool may get their replicas soon
        for stored in report.volumes:
            if (commands := self._plan(node_id, stored)) == []:
                continue
            is_done = False  # a copy that was set aside leaves its snapshots
            try:
                if commands:
                    await self._retire(node_id, stored)
            except DrayError as error:
                term.environment.log.info("copy not retired", volume=stored.name, error=str(error))
        if is_done:
            state.failures, state.due_at_s = 0, term.clock.monotonic_s() + POLL_INTERVAL_S

    def _plan(self, node_id: NodeId, stored: PoolVolume) -> list[ReplicaCommand] | None:
        return plan_cleanup(self._term.view(), node_id, stored, self._removed_lineages)

    async def _retire(self, node_id: NodeId, stored: PoolVolume) -> None:
        """Plan again and execute, once no promotion can make this copy the current one."""
        term = self._term
        async with term.lock_copies(node_id, stored.project):
            await term.confirm_pin(VolumeKey(stored.project, stored.name))
            for command in self._plan(node_id, stored) or ():
                kept = (await term.execute(node_id, command)).kept_volumes
                if command.action is ReplicaAction.CLONE:
                    kept = (command.volumes[0].spec.key, *kept)
                await term.commit_pins(partial(_record_kept, node_id, stored, command, kept))

    def _describe(self, view: ReplicationView, node_id: NodeId) -> object:
        roles = self._roles.get(node_id, frozenset())
        return view.boot_number_of(node_id), roles, self._term.promotion_counts[node_id]

    def _read_pins(self, snapshot: Snapshot) -> None:
        """Note each node's roles, and the volumes that were removed since the last call."""
        if snapshot.volume_pins is self._pins:
            return
        self._pins = snapshot.volume_pins
        roles: defaultdict[NodeId, set[tuple[VolumeKey, str]]] = defaultdict(set)
        lineages = {}
        for key, pin in snapshot.volume_pins.items():
            if pin.is_forgotten:
                roles[pin.node_id].add((key, "forgotten"))
            if pin.replication is not None:
                earlier = (promotion.lineage for promotion in pin.replication.promotions)
                lineages[key] = {lineage_of(pin), *earlier}
                for node_id in pin.replication.holders:
                    roles[node_id].add((key, "holder"))
                for copy in pin.stale_copies:
                    roles[copy.node_id].add((key, f"stale {copy.generation}"))
        for key in self._lineages.keys() - snapshot.volume_pins.keys():
            self._removed_lineages.update(dict.fromkeys(self._lineages[key]))
        while len(self._removed_lineages) > _REMOVED_LINEAGES_MAX:
            del self._removed_lineages[next(iter(self._removed_lineages))]
        self._lineages = lineages
        self._roles = {node_id: frozenset(items) for node_id, items in roles.items()}


def _record_kept(
    node_id: NodeId,
    stored: PoolVolume,
    command: ReplicaCommand,
    kept_keys: Sequence[str],
    view: ReplicationView,
) -> PinChange:
    """Return the events for the data that a command has kept, and the pin that says where it is."""
    events = describe_kept(view, stored.project, node_id, kept_keys)
    pin = view.snapshot.volume_pins.get(VolumeKey(stored.project, stored.name))
    if pin is None or pin.replication is None or command.action is not ReplicaAction.DEMOTE:
        return (), events
    for promotion in pin.replication.promotions:
        if command.suffix == name_diverged_suffix(promotion.generation):
            return [with_kept_volume(pin, promotion.generation, kept_keys)], events
    return (), events
