"""Decides which gaps leave written data unprotected, and says how a user closes or accepts each.

Each function is called for data that has a gap, and returns "" if that gap is no failure.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.data.backups import format_adoption_hint
from dray.data.kinds import DataKind, classify_volume
from dray.data.replication import find_replication_obstacle
from dray.model import GLOBAL_KINDS, BackupPolicy, ServiceKey, VolumeLoss
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.places import explain_shared_place
from dray.scheduler.planning.reconcile.data.protection import DataSource
from dray.scheduler.planning.reconcile.data.users import list_mounts
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.store.core.snapshot import Snapshot

_SERVICES_SHOWN_MAX: Final = 5


def is_own_written_data(snapshot: Snapshot, data: DataSource) -> bool:
    """Return whether lasting data is written there, and it is not judged in another project."""
    kind = _classify(data)
    if kind is DataKind.TMPFS_VOLUME:
        return False
    others = [
        item
        for item in (list_mounts(snapshot, data.key) if data.volume else ())
        if item.record.project != data.project and item.record.spec.dray.run is None
        if item.record == snapshot.services.get(item.service)
    ]
    if kind is not DataKind.EXTERNAL_VOLUME:
        return any(not item.mount.read_only for item in (*data.mounts, *others))
    # The defaults reach a volume through its owner only while a service of the owner mounts it.
    has_owner = any(item.volume is not None and not item.volume.external for item in others)
    return not has_owner and any(not item.mount.read_only for item in data.mounts)


def advise_on_replica(snapshot: Snapshot, data: DataSource) -> str:
    """Return what to do about a missing replica."""
    volume, pin, kind = data.volume, snapshot.volume_pins.get(data.key), _classify(data)
    writers = [item for item in data.mounts if not item.mount.read_only]
    if volume is not None and volume.copies > 1:
        return "to accept that, set `x-dray: {copies: 1}` on the volume"
    is_off_nodes = bool(pin.export) if pin else kind.is_remote
    if is_off_nodes or (volume is not None and volume.has_explicit_single_copy):
        return ""
    undecided = [
        item
        for item in writers
        if item.record.spec.dray.volume_loss is not VolumeLoss.ACCEPT
        and not _are_members(snapshot, [item.service])
    ]
    if writers and not undecided:
        return ""
    if volume is None or volume.local or data.mounts[0].owner_slot:  # it cannot have `copies`
        if not _is_tied_to_node(snapshot, data):
            return f"to accept that, run `dray cluster protect -p {data.project} --copies 1`"
        # Its services cannot fail over anyway, so this key takes nothing from their other data.
        names = {i.service.service for i in undecided if not i.record.spec.dray.has_explicit_wait}
        advice = "to accept that, set `x-dray: {volume_loss: wait}` on "
        return advice + ", ".join(sorted(names)[:_SERVICES_SHOWN_MAX]) if names else ""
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


def _is_tied_to_node(snapshot: Snapshot, data: DataSource) -> bool:
    """Return whether data can have no replica, whatever the nodes and the defaults are."""
    return (
        data.volume is None
        or find_replication_obstacle(data.volume) is not None
        or bool(explain_shared_place(snapshot, data.key))
        or any(item.record.spec.mode.kind in GLOBAL_KINDS for item in data.mounts)
    )


def _classify(data: DataSource) -> DataKind:
    return classify_volume(data.volume) if data.volume else DataKind.HOST_PATH


def _are_members(snapshot: Snapshot, services: Iterable[ServiceKey]) -> bool:
    """Return whether all of some services replicate their data themselves."""
    sets = (find_set(snapshot, service) for service in services)
    return all(member_set is not None and not member_set.is_presumed for member_set in sets)
