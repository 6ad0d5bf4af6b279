"""Checks the promises of replication against what really happened on the simulated nodes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.cluster.replication import ReplicaCommand, ReplicaReport
from dray.model import Event
from dray.names import NodeId
from dray.scheduler.features.volumes.core.operations import Kind, Step
from dray.scheduler.planning.replication.groups import lineage_of
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import KeyKind, prefix_of
from dray.scheduler.store.core.records import EventBatch, VolumePin
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from dray.scheduler.store.interface import Committed, Txn
from dray.units import parse_duration
from tests.simulation.replication.node import KILL_DELAY_S
from tests.simulation.replication.pool import Volume, Writes

if TYPE_CHECKING:
    from tests.simulation.replication.node import SimNode
    from tests.simulation.replication.world import World

LEASES_MAX = 9
SNAPSHOTS_MAX = 24  # of one volume on one node, while faults last
_PINS, _EVENTS = prefix_of(KeyKind.VOLUME), prefix_of(KeyKind.EVENT)


def measure_loss_s(copy: Writes, acknowledged: Writes) -> float | None:
    """Return the time from the first missing write to the last; None: it is not a prefix."""
    if copy == acknowledged:
        return 0.0
    if not copy:
        return acknowledged[-1][1] - acknowledged[0][0]
    last = len(copy) - 1
    if last >= len(acknowledged) or copy[:last] != acknowledged[:last]:
        return None
    (first_s, copied_s), (started_s, stopped_s) = copy[last], acknowledged[last]
    if first_s != started_s or copied_s > stopped_s:
        return None
    return acknowledged[-1][1] - (copied_s if copied_s < stopped_s else acknowledged[last + 1][0])


class Checker:
    """The observer of one world.

    Attributes:
        violations: Each starts with its kind and a colon.
        pins: As the store has them.
        may_writer_stop: False: the present fault must not stop the writer.
    """

    def __init__(self, world: World) -> None:
        """Start without writes."""
        self._world = world
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self.pins: dict[str, VolumePin] = {}
        self.may_writer_stop = True
        self._acknowledged: Writes = ()  # by the current copy
        self._all_writes: dict[float, float] = {}
        self._unfenced: set[NodeId] = set()  # a user has recovered from them without a lease
        self._compared: set[NodeId] = set()  # their manifests were read in this comparison
        self._inspected: dict[NodeId, tuple[int, str]] = {}  # the life, and the newest replica
        self._may_be_restored = False  # a restore has failed or was cancelled at its last step
        self.on_step: Callable[[VolumeOperation], None] = lambda _: None
        self.operations: dict[str, VolumeOperation] = {}

    @property
    def home(self) -> SimNode:
        """The node of the current copy."""
        return self._world.nodes[self.pins[self._world.volume_names[0]].node_id]

    def fail(self, violation: str) -> None:
        """Record a violation."""
        self._world.trace("VIOLATION", violation)
        self.violations.append(f"{violation} (at {self._world.loop.time():.1f} s)")

    def note_start(self, node: SimNode) -> None:
        """Check a writer that starts."""
        self._world.trace(node.name, "starts its writer")
        if node is not self.home:
            if node.node_id not in self._unfenced:
                self.fail(f"two writers: {node.name} starts on a replaced copy")
        elif any(node.pool.volumes[name].writes != self._acknowledged for name in self.pins):
            if self._may_be_restored and self._adopt_copy(node, self._world.backups.values()):
                return
            self.fail(f"wrong data: {node.name} starts without the current copy's writes")

    def _adopt_copy(self, node: SimNode, allowed: Iterable[Writes]) -> bool:
        """Make a node's data the acknowledged one, if all its volumes have one allowed state."""
        copies = {node.pool.volumes.get(name, Volume(None)).writes for name in self.pins}
        is_allowed = len(copies) == 1 and copies <= set(allowed)
        self._acknowledged = copies.pop() if is_allowed else self._acknowledged
        return is_allowed

    def note_manifest(self, node: SimNode) -> None:
        """Record that a node has read the manifest of its copy."""
        self._compared.add(node.node_id)

    def note_removal(self, node: SimNode, name: str) -> None:
        """Check that a copy which is removed is not the current one, which has all writes."""
        self._world.trace(node.name, "removes", name)
        current = self.home.pool.volumes.get(name, Volume(None)).writes
        if node is self.home or current != self._acknowledged:
            self.fail(f"destroyed: {node.name} removes {name} without a complete replacement")

    def note_inspection(self, node: SimNode, report: ReplicaReport) -> None:
        """Record the replica that a leader may now choose."""
        first, *others = ([item.snapshot_id for item in v.snapshots] for v in report.volumes)
        complete = [item for item in first if all(item in ids for ids in others)]
        self._inspected[node.node_id] = (node.life, complete[-1] if complete else "")

    def note_standing_prune(self, node: SimNode, command: ReplicaCommand) -> None:
        """Check that a holder which acts without the leader keeps what a failover needs."""
        (volume,) = command.volumes
        if volume.spec.name in node.pool.volumes:  # it is the source
            return
        life, chosen_id = self._inspected.get(node.node_id, (0, ""))
        if life == node.life and chosen_id in command.remove_ids:
            self.fail(f"pruned: {node.name} removes {chosen_id}, which a leader has last seen")
        stored = node.pool.snapshots
        complete = set.intersection(*(set(stored[name]) for name in self.pins))
        if complete and complete <= set(command.remove_ids):
            self.fail(f"pruned: {node.name} removes its only replica")

    def note_writes(self, node: SimNode, writes: Writes) -> None:
        """Record that a writer has acknowledged writes."""
        self._all_writes.update(writes[-1:])
        if node is self.home:
            self._acknowledged = writes

    def note_stop(self, node: SimNode, cause: str) -> None:
        """Check a writer that stops."""
        self._world.trace(node.name, "stops its writer:", cause)
        if not self.may_writer_stop:
            self.fail(f"needless stop: the writer on {node.name}, by {cause}")

    def note_commit(self, txn: Txn, _: Committed | None = None) -> None:
        """Check a transaction at the moment at which it is applied."""
        data, keys = self._world.data, [operation.key for operation in txn.operations]
        items = filter(None, (data.item(key) for key in keys if key.startswith(_PINS)))
        all_pins = [decode_as(item, VolumePin) for item in items]
        pins = [pin for pin in all_pins if pin.volume in self._world.volume_names]
        batches = (decode_as(data.item(key), EventBatch) for key in keys if key.startswith(_EVENTS))
        events = [event for batch in batches for event in batch.events]
        if events and events[-1].reason == "volume move failed":
            self._world.trace(events[-1].message)
        if any(pin.generation != self.pins.get(pin.volume, pin).generation for pin in pins):
            self._check_new_copy(pins, events)
        for pin in pins:
            self.pins[pin.volume] = pin
            if pin.replication and len(pin.replication.leases) > LEASES_MAX:
                self.fail(f"unbounded: {len(pin.replication.leases)} leases")
        for pin in all_pins:
            self._world.trace(pin)
            if pin.operation is not None:
                self._note_operation(pin.operation)

    def _note_operation(self, operation: VolumeOperation) -> None:
        before = self.operations.get(operation.operation_id)
        self.operations[operation.operation_id] = operation
        if before is not None and before.step == operation.step:
            return
        world, has_ended = self._world, not operation.step
        if operation.step == Step.COMPARE:
            self._compared.clear()
        is_restore = operation.kind in (Kind.RESTORE, Kind.UPLOAD)
        if is_restore and has_ended and operation.error:
            self._may_be_restored = before.step in (Step.RESTORE, Step.RECEIVE)
        elif is_restore and has_ended:
            uploaded_id = next(iter(world.backups)).snapshot_id
            backup_id = operation.backup.backup_id if operation.backup else uploaded_id
            wanted = [v for k, v in world.backups.items() if k.snapshot_id == backup_id]
            if not self._adopt_copy(self.home, wanted):
                self.fail("wrong data: the restored volume does not have the backup")
        elif operation.kind == Kind.REVERT and has_ended:
            snapshots = self.home.pool.snapshots[world.volume_names[0]]
            wanted = [item.writes for key, item in snapshots.items() if key.startswith("release-1")]
            if not self._adopt_copy(self.home, wanted) and not operation.error:
                self.fail("wrong data: the reverted volume does not have the snapshot")
        self.on_step(operation)

    def _check_new_copy(self, pins: list[VolumePin], events: list[Event]) -> None:
        kind, new = pins[0].operation.kind, self._world.nodes[pins[0].node_id]
        if kind == Kind.TRANSFER:
            if self._compared != {self.home.node_id, new.node_id}:
                self.fail("unverified: a copy becomes the current one without a comparison")
            if new.pool.volumes[pins[0].volume].writes != self._acknowledged:
                self.fail(f"wrong data: the copy on {new.name} lacks acknowledged writes")
        if kind in (Kind.TRANSFER, Kind.RESTORE, Kind.UPLOAD):
            if self.home.started_s is not None:
                self.fail(f"two writers: {self.home.name} still writes after a {kind}")
        elif kind != Kind.REVERT:
            reasons = ("volume moved", "volume failed over")
            event = [event for event in events if event.reason in reasons][-1]
            self._check_promotion(pins, replace(event, by="a user" * (kind == Kind.RECOVER)))

    def _check_promotion(self, pins: list[VolumePin], event: Event) -> None:
        world, old, new = self._world, self.home, self._world.nodes[pins[0].node_id]
        world.trace(event.message)
        old.flush()
        is_move = event.reason == "volume moved"
        self.counts["moves" if is_move else "recoveries" if event.by else "failovers"] += 1
        bound = re.search(r"at most (\w+) of writes", event.message)
        self._unfenced.discard(new.node_id)
        if event.by and not is_move and not bound:
            self._unfenced.add(old.node_id)
        elif old.started_s is not None:
            self.fail(f"two writers: {old.name} still writes, and {event.message}")
        copies = {new.pool.volumes.get(name, Volume(None)).writes for name in self.pins}
        if len(pins) != len(self.pins) or len(copies) != 1 or None in copies:
            self.fail(f"wrong data: {new.name} lacks a volume, or has them from several instants")
            return
        (copy,) = copies
        loss_s = measure_loss_s(copy, self._acknowledged)
        if loss_s is None:
            self.fail(f"wrong data: the copy on {new.name} is no prefix of the acknowledged writes")
        elif is_move and copy != self._acknowledged:
            self.fail(f"loss: {loss_s:.1f} s, and {event.message}")
        elif bound and loss_s:
            # The bound is measured by two drifting clocks, since the snapshot.
            age_s = world.loop.time() - (self._acknowledged[-1][1] - loss_s)
            limit_s = min(parse_duration(bound[1]), *(() if event.by else (world.loss_max_s,)), 1e9)
            if loss_s > limit_s + 2 * world.drift * age_s + KILL_DELAY_S:
                self.fail(f"loss: {loss_s:.1f} s, above {limit_s:g} s, and {event.message}")
        self._acknowledged = copy

    def check_disks(self) -> None:
        """Check that every acknowledged write is still in a volume, and that snapshots are few."""
        nodes = self._world.nodes.values()
        for node in nodes:
            node.flush()
            if max(map(len, node.pool.snapshots.values()), default=0) > SNAPSHOTS_MAX:
                self.fail(f"unbounded: snapshots on {node.name}")
        for name in self.pins:
            stored = {
                span
                for node in nodes
                for other, volume in node.pool.volumes.items()
                if other.partition(".")[0] == name
                for span in volume.writes
            }
            stored.update(span for writes in self._world.backups.values() for span in writes)
            if missing := self._all_writes.items() - stored:
                self.fail(f"destroyed: no copy of {name} has all writes of {min(missing)}")

    def list_unsettled(self) -> Iterator[str]:
        """Yield what differs from the state that a cluster without faults must reach."""
        world, home = self._world, self.home
        if [node for node in world.nodes.values() if node.started_s is not None] != [home]:
            yield "the writer does not run on the pinned node alone"
        for name, pin in self.pins.items():
            state = pin.replication or VolumeReplication()
            if pin.is_held or pin.running_operation or state.problem:
                yield f"it is held, busy or has a problem: {state.problem}"
                continue
            if state.is_pooled != (world.copies > 1) or len(state.holders) != world.copies - 1:
                yield f"it has {len(state.holders) + 1} of {world.copies} copies"
            is_armed = world.loss_max_s and world.copies > 1
            leases = [
                x.is_acquired and not x.is_revoked and len(x.witnesses) > 1 for x in state.leases
            ]
            if leases != ([True] if is_armed else []):
                yield "it lacks one acquired lease with several witnesses, or has a needless one"
            for node in world.nodes.values():
                yield from self._list_unsettled_on(node, name, pin)

    def _list_unsettled_on(self, node: SimNode, name: str, pin: VolumePin) -> Iterator[str]:
        state = pin.replication or VolumeReplication()
        stored, holders = node.pool.snapshots[name], state.holders
        snapshots = [item for key, item in stored.items() if not key.startswith("release")]
        is_home, is_holder = node is self.home, node.node_id in holders
        ages_s = [node.now_s() - s.dated_s for s in snapshots if s.lineage == lineage_of(pin)]
        if is_holder and min(ages_s, default=1e9) > self._world.interval_s + 10.0:
            yield f"{node.name} has no recent replica"
        # Once the volume is plain again, a replaced copy stays as a stale one for a user to remove.
        is_listed = any(copy.node_id == node.node_id for copy in pin.stale_copies)
        # So does one that a failed move or restore could not remove.
        is_plain = not node.pool.volumes.get(name, Volume()).is_pooled
        has_failed = any(item.error for item in self.operations.values())
        is_set_aside = state.is_pooled and state.promotions and not is_plain  # by the clean-up
        may_stay = (is_listed and not is_set_aside) or (is_plain and has_failed)
        if not is_home and name in node.pool.volumes and not may_stay:
            yield f"{node.name} has a replaced copy"
        if not is_home and name in node.pool.volumes and may_stay:
            snapshots = []  # they go with that copy
        if len(snapshots) > (2 * len(holders) + bool(holders) if is_home else 3 * is_holder):
            yield f"{node.name} has {len(snapshots)} snapshots"
        if len(node.keeper.report(0.0)) > len(self.pins):
            yield f"{node.name} has obsolete leases"
