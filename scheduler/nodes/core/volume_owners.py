"""Decides for which project a node adopts a volume that several may name, and who may mount it."""

from __future__ import annotations

from dray.model import VolumeSpec
from dray.names import NodeId
from dray.scheduler.access.core.policy.limits import has_tenant
from dray.scheduler.planning.reconcile.data.users import list_mounts
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def may_adopt(snapshot: Snapshot, key: VolumeKey, node_id: NodeId) -> bool:
    """Return whether a node's volume becomes the project's, whoever has created it.

    Of the projects whose services mount it there, at most one may. A tenant's never does.
    """
    users = [
        mount.record
        for mount in list_mounts(snapshot, key)
        if mount.volume is not None
        and not mount.volume.external
        and not mount.owner_slot
        and (newest := snapshot.services.get(mount.service))
        and newest.revision == mount.record.revision
        and (pin := snapshot.volume_pins.get(VolumeKey(newest.project, key.volume)))
        and pin.node_id == node_id
    ]
    if not users or any(record.confinement is not None for record in users):
        return False

    def rank(project: str) -> tuple[bool, bool, float, str]:
        has_prefix = key.volume.startswith(f"{project}_")
        created_unix_s = snapshot.projects[project].created_unix_s
        return (
            bool(_find_lender(snapshot, project, key.volume)),
            not has_prefix,
            created_unix_s,
            project,
        )

    if min((record.project for record in users), key=rank) != key.project:
        return False
    return not _is_shared(snapshot, _find_lender(snapshot, key.project, key.volume), key.volume)


def is_lent_by_admin(snapshot: Snapshot, project: str, volume: VolumeSpec) -> bool:
    """Return whether a volume is that of another project, which no tenant can change."""
    lender = _find_lender(snapshot, project, volume.name)
    return bool(lender) and not has_tenant(snapshot, lender)


def _find_lender(snapshot: Snapshot, project: str, volume: str) -> str:
    borrowed = snapshot.projects[project].borrowed
    return next((b.owner for b in borrowed if (b.kind, b.name) == ("volume", volume)), "")


def _is_shared(snapshot: Snapshot, project: str, name: str) -> bool:
    record = snapshot.projects.get(project)
    declared = record.spec.volumes if record else ()
    return any(volume.name == name and volume.shared_with for volume in declared)
