"""Decides which gaps leave written data unprotected, and says how a user closes or accepts each.

Each function is called for data that has a gap, and returns "" if that gap is no failure.
"""

from __future__ import annotations

from collections.abc import Iterable

from dray.data.backups import format_adoption_hint
from dray.data.kinds import DataKind, classify_volume
from dray.model import BackupPolicy, ServiceKey, VolumeLoss
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.protection import DataSource
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.store.core.snapshot import Snapshot


def is_own_written_data(snapshot: Snapshot, data: DataSource) -> bool:
    """Return whether a project writes lasting data there, which no other project owns."""
    kind = _classify(data)
    if kind is DataKind.TMPFS_VOLUME or all(item.mount.read_only for item in data.mounts):
        return False
    return kind is not DataKind.EXTERNAL_VOLUME or not any(
        pin.volume == data.key.volume and not (pin.is_external or pin.is_removed)
        for pin in snapshot.volume_pins.values()
        if pin.project != data.project and pin.project in snapshot.projects
    )


def advise_on_replica(snapshot: Snapshot, data: DataSource) -> str:
    """Return what to do about a missing replica."""
    volume, pin, kind = data.volume, snapshot.volume_pins.get(data.key), _classify(data)
    writers = [item for item in data.mounts if not item.mount.read_only]
    if volume is not None and volume.copies > 1:
        return "to accept that, set `x-dray: {copies: 1}` on the volume"
    is_off_nodes = bool(pin.export) if pin else kind.is_remote
    is_accepted = (volume is not None and volume.has_explicit_single_copy) or all(
        item.record.spec.dray.volume_loss is VolumeLoss.ACCEPT for item in writers
    )
    if is_off_nodes or is_accepted or _are_members(snapshot, (item.service for item in writers)):
        return ""
    if volume is None or volume.local or data.mounts[0].owner_slot:  # it cannot have `copies`
        return f"to accept that, run `dray cluster protect -p {data.project} --copies 1`"
    accept = "to accept that, set `x-dray: {copies: 1}` on the volume"
    return f"{format_adoption_hint(volume)}; {accept}" if volume.external else accept


def advise_on_failover(snapshot: Snapshot, group: VolumeGroup) -> str:
    """Return what to do about a missing failover."""
    is_accepted = any(spec.dray.has_explicit_wait for spec in group.services.values())
    if is_accepted or _are_members(snapshot, group.services):
        return ""
    return "to accept that, set `x-dray: {volume_loss: wait}` on its services"


def advise_on_backup(data: DataSource, policy: BackupPolicy | None) -> str:
    """Return what to do about a missing backup; `policy` is its file's, or the default one."""
    if policy is not None and policy.is_opt_out:
        return ""
    if data.mounts[0].owner_slot:
        return f"to accept that, run `dray cluster protect -p {data.project} --no-backup`"
    entry = "mount" if data.volume is None or data.volume.local else "volume"
    return f"to accept that, set `x-dray: {{backup: false}}` on the {entry}"


def _classify(data: DataSource) -> DataKind:
    return classify_volume(data.volume) if data.volume else DataKind.HOST_PATH


def _are_members(snapshot: Snapshot, services: Iterable[ServiceKey]) -> bool:
    """Return whether all of some services replicate their data themselves."""
    sets = (find_set(snapshot, service) for service in services)
    return all(member_set is not None and not member_set.is_presumed for member_set in sets)
