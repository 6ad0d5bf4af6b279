"""Gives the target of a move its write lease before the services stop.

A node that is lost before it has a lease may still write, so nothing could fail over from it. These
leases are only in the leader's memory; after a change of leader, the node gets one after the move.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from dray.cluster.replication import PoolSnapshot, WitnessAddress, WriteLease
from dray.names import NodeId
from dray.scheduler.features.volumes.core import leases
from dray.scheduler.features.volumes.core.delays import choose_lease_extension_s
from dray.scheduler.features.volumes.core.operations import find_pins
from dray.scheduler.features.volumes.core.promotion import Takeover, promote_volumes
from dray.scheduler.planning.reconcile.data.copies import stale_copy_on
from dray.scheduler.planning.replication.groups import GroupVolume, VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot


@dataclass(slots=True)
class _FirstLease:
    """The lease of one move.

    Attributes:
        volumes: As they will be after the move, but without it.
        made_at_revision: Every assignment of a later store revision includes it.
    """

    volumes: list[GroupVolume]
    lease: WriteLease
    addresses: tuple[WitnessAddress, ...]
    made_at_revision: int

    def add_to(self, volume: GroupVolume) -> VolumePin:
        state = replace(volume.state, leases=(self.lease,), addresses=self.addresses)
        return volume.with_state(state).pin


class FirstLeases:
    """The leases of the running moves, during one term.

    Attributes:
        version: Changes with the result of `list_pins`, as do the stored pins.
    """

    def __init__(self) -> None:
        """Start without any."""
        self.version = 0
        self._by_operation: dict[str, _FirstLease] = {}

    def create(
        self,
        view: ReplicationView,
        group: VolumeGroup,
        operation_id: str,
        node_id: NodeId,
        secret: bytes,
    ) -> None:
        """Choose the lease of a move, unless the group could not fail over from its new node."""
        if operation_id in self._by_operation:
            return
        if any(stale_copy_on(view.snapshot, volume.pin, node_id) for volume in group.volumes):
            return  # the lease of that copy must go on fencing the node
        volumes = promote_volumes(view, group, Takeover(node_id, PoolSnapshot(""), 0.0))
        moved = replace(group, volumes=tuple(volumes))
        if witnesses := leases.choose_witnesses(view, moved, moved.holders, (), ()):
            lease = WriteLease(secret, witnesses, extension_s=choose_lease_extension_s(view, moved))
            addresses = leases.list_addresses(view, [lease], ())
            revision = view.snapshot.revision
            self._by_operation[operation_id] = _FirstLease(volumes, lease, addresses, revision)
            self.version += 1

    def list_pins(self, snapshot: Snapshot) -> Iterator[VolumePin]:
        """Yield the future pins of the running moves, and forget those that have ended."""
        for operation_id, first in list(self._by_operation.items()):
            if not find_pins(snapshot, operation_id):
                del self._by_operation[operation_id]
            else:
                # Its node must not rely on the lease before a witness has responded.
                unconfirmed = replace(first, lease=replace(first.lease, is_acquired=False))
                yield from map(unconfirmed.add_to, first.volumes)

    def note_report(self, node_id: NodeId, acquired: Collection[str], revision: int) -> None:
        """Record the leases that a node enforces since an assignment of this revision or later.

        An earlier command without the lease may still be on its way, and the node refuses that
        only if its revision is lower.
        """
        for first in self._by_operation.values():
            is_own = first.volumes[0].pin.node_id == node_id and first.lease.lease_id in acquired
            if is_own and revision > first.made_at_revision:
                first.lease = replace(first.lease, is_acquired=True)

    def is_pending(self, operation_id: str) -> bool:
        """Return whether a move has a lease that its target has yet to acquire."""
        first = self._by_operation.get(operation_id)
        return first is not None and not first.lease.is_acquired

    def add_to(self, operation_id: str, volume: GroupVolume) -> VolumePin:
        """Return the pin of a promoted volume, with the lease of its operation if there is one."""
        first = self._by_operation.get(operation_id)
        return first.add_to(volume) if first else volume.pin
