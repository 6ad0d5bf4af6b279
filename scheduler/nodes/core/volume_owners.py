"""Decides for which project a node adopts a volume that several may name."""

from __future__ import annotations

from dray.names import NodeId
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
        and (newest := snapshot.services.get(mount.service))
        and newest.revision == mount.record.revision
        and (pin := snapshot.volume_pins.get(VolumeKey(newest.project, key.volume)))
        and pin.node_id == node_id
    ]
    if not users or any(record.confinement is not None for record in users):
        return False

    def find_lender(project: str) -> str:
        borrowed = snapshot.projects[project].borrowed
        return next((b.owner for b in borrowed if (b.kind, b.name) == ("volume", key.volume)), "")

    def rank(project: str) -> tuple[bool, bool, float, str]:
        has_prefix = key.volume.startswith(f"{project}_")
        created_unix_s = snapshot.projects[project].created_unix_s
        return bool(find_lender(project)), not has_prefix, created_unix_s, project

    if min((record.project for record in users), key=rank) != key.project:
        return False
    lender = snapshot.projects.get(find_lender(key.project))
    declared = lender.spec.volumes if lender else ()
    return not any(volume.name == key.volume and volume.shared_with for volume in declared)
