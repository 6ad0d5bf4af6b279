"""Pushes assignments to nodes: those just committed, and any that a node has missed.

Dispatch is level-triggered: each round compares the stored assignments with those last sent, so
commits of an earlier leader or of an interrupted round also reach the nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final, Protocol

from dray.clock import Clock
from dray.cluster.node_messages import AssignmentPush
from dray.model import Assignment, ServiceKey
from dray.names import NodeId
from dray.scheduler.nodes.core.assignment_push import PushCache, build_assignment_push
from dray.scheduler.store.core.records import RolloutVerdict, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey, differing_keys

_YIELD_INTERVAL_S: Final = 0.005  # time between yields to the event loop


class AssignmentSender(Protocol):
    """Sends assignments to nodes and remembers the newest of each, as `NodeStreams` does."""

    def push_assignment(self, push: AssignmentPush) -> None:
        """Send a node its assignment, now or when it connects; the latest one wins."""
        ...

    def get_push_cache(self, snapshot: Snapshot) -> PushCache:
        """Return the cache for building assignments from a snapshot."""
        ...

    @property
    def latest_assignments(self) -> Mapping[NodeId, AssignmentPush]:
        """The newest assignment of each node, which it was sent or gets when it connects."""
        ...


class Dispatcher:
    """Sends assignments to nodes during one leader term."""

    def __init__(self, streams: AssignmentSender, clock: Clock) -> None:
        """Start without a snapshot."""
        self._streams = streams
        self._clock = clock
        self._last_snapshot: Snapshot | None = None

    async def push_missed_assignments(self, snapshot: Snapshot) -> int:
        """Send every node what it has not been sent yet; return the number of nodes."""
        pushes = self._streams.latest_assignments
        if self._last_snapshot is None:
            # Also those that have connected already: their projects may have changed since.
            due = snapshot.assignments.keys() & snapshot.nodes.keys()
        else:
            changed = _changed_projects(self._last_snapshot, snapshot)
            due = _nodes_with_newer_assignment(snapshot, pushes)
            keepers = _nodes_with_changed_kept_tasks(self._last_snapshot, snapshot)
            keepers.update(
                differing_keys(self._last_snapshot.replaced_slots, snapshot.replaced_slots),
                _nodes_with_replaced_slots(snapshot, changed),
            )
            due |= _nodes_with_outdated_parts(snapshot, pushes, changed, keepers)
        await self._push_to_nodes(self._streams.get_push_cache(snapshot), sorted(due))
        self._last_snapshot = snapshot
        return len(due)

    async def push_committed_assignments(
        self,
        snapshot: Snapshot,
        assignments: Iterable[Assignment],
        pins: Mapping[VolumeKey, VolumePin],
        rollouts: Mapping[ServiceKey, RolloutVerdict] | None = None,
    ) -> None:
        """Send what was just committed, before the mirror has it.

        Args:
            assignments: What was committed, with its mod revision.
            pins: Volumes that were pinned since the snapshot.
            rollouts: What was stored of updates since then.
        """
        fresh = {assignment.node_id: assignment for assignment in assignments}
        volume_pins = {**snapshot.volume_pins, **pins} if pins else snapshot.volume_pins
        newest = {**snapshot.rollouts, **rollouts} if rollouts else snapshot.rollouts
        committed = replace(snapshot, assignments=fresh, volume_pins=volume_pins, rollouts=newest)
        await self._push_to_nodes(PushCache(committed), list(fresh))

    async def _push_to_nodes(self, cache: PushCache, node_ids: Iterable[NodeId]) -> None:
        yield_at_s = self._clock.monotonic_s() + _YIELD_INTERVAL_S
        for node_id in node_ids:
            push = build_assignment_push(cache.snapshot, node_id, cache)
            assert push is not None, node_id
            self._streams.push_assignment(push)
            if self._clock.monotonic_s() >= yield_at_s:
                await self._clock.sleep(0)
                yield_at_s = self._clock.monotonic_s() + _YIELD_INTERVAL_S


def _nodes_with_newer_assignment(
    snapshot: Snapshot, pushes: Mapping[NodeId, AssignmentPush]
) -> set[NodeId]:
    """Return the nodes whose stored assignment is newer than the one that they were sent.

    It may be older as well: then the mirror is behind.
    """
    mismatched = [
        assignment
        for node_id, assignment in snapshot.assignments.items()
        if (push := pushes.get(node_id)) is None
        or push.assignment.mod_revision != assignment.mod_revision
    ]
    return {
        stored.node_id
        for stored in mismatched
        if stored.node_id in snapshot.nodes
        and (
            (push := pushes.get(stored.node_id)) is None or push.assignment.version < stored.version
        )
    }


def _nodes_with_changed_kept_tasks(before: Snapshot, after: Snapshot) -> set[NodeId]:
    return {
        tasks[slot].node_id
        for slot in differing_keys(before.kept_tasks, after.kept_tasks)
        for tasks in (before.kept_tasks, after.kept_tasks)
        if slot in tasks
    }


def _nodes_with_replaced_slots(snapshot: Snapshot, projects: set[str]) -> set[NodeId]:
    return {
        node_id
        for node_id, record in (snapshot.replaced_slots.items() if projects else ())
        if any(item.slot.project in projects for item in record.slots)
    }


def _nodes_with_outdated_parts(
    snapshot: Snapshot,
    pushes: Mapping[NodeId, AssignmentPush],
    changed: set[str],
    keepers: set[NodeId],
) -> set[NodeId]:
    """Return the nodes that have the stored assignment, but not what now goes with it.

    Args:
        changed: The projects that have changed.
        keepers: The nodes whose stopped containers may have to stay or to go now.
    """
    if not changed and not keepers:
        return set()
    return {
        node_id
        for node_id, push in pushes.items()
        if (node_id in keepers or not changed.isdisjoint([p.project for p in push.projects]))
        and (stored := snapshot.assignments.get(node_id)) is not None
        and stored.mod_revision == push.assignment.mod_revision
        and node_id in snapshot.nodes
    }


def _get_canary_share(snapshot: Snapshot, key: ServiceKey) -> int | None:
    rollout = snapshot.rollouts.get(key)
    return rollout.traffic_percent if rollout is not None else None


def _changed_projects(before: Snapshot, after: Snapshot) -> set[str]:
    """Return the projects that changed in a way that affects what their nodes are sent."""
    changed = set(differing_keys(before.projects, after.projects))
    changed |= {key.project for key in differing_keys(before.services, after.services)}
    changed |= {key.project for key in differing_keys(before.port_verdicts, after.port_verdicts)}
    changed |= {
        key.project
        for key in differing_keys(before.rollouts, after.rollouts)
        if _get_canary_share(before, key) != _get_canary_share(after, key)
    }
    return changed | {key.project for key in differing_keys(before.volume_pins, after.volume_pins)}
