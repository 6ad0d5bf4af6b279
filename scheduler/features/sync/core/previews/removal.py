"""Finds what a preview has left in the store and on the nodes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.images import PROJECT_IMAGE_HOST, full_name
from dray.model import ProjectSpec, VolumeSpec
from dray.names import dns_label
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.projects import remove_project
from dray.scheduler.commands.core.rules.kept_secrets import list_kept_secrets
from dray.scheduler.features.images.core.removal import read_image_use
from dray.scheduler.state.core.ingress.routes import required_certificates
from dray.scheduler.store.core.keys import (
    KeyKind,
    build_log_key,
    ingress_key,
    prefix_of,
    preview_key,
    tag_pins_key,
)
from dray.scheduler.store.core.preview_records import PREVIEW_LABEL
from dray.scheduler.store.core.records import IngressKey, ProjectRecord, SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField
from dray.views import RemoveProjectResponse, StoredImage

# The kinds that outlive a project, or are written before a deployment that may then fail.
_LASTING_KINDS: Final = (KeyKind.CONTENT, KeyKind.ENVIRONMENT, KeyKind.BACKUP_STATUS)


def list_volumes(snapshot: Snapshot, project: str) -> set[str]:
    """Return the volumes that a preview has created, also for earlier commits."""
    return {
        pin.volume
        for pin in snapshot.volume_pins.values()
        if pin.project == project and not (pin.is_removed or pin.is_adopted or pin.is_external)
    }


def draft_removal(snapshot: Snapshot, project: str, fence: Compare, call: WriteContext) -> Draft:
    """Draft the removal of a preview's project with all its volumes, even after `dray down`."""
    if not snapshot.is_preview(project):
        return Draft((), (), snapshot, RemoveProjectResponse())
    record = snapshot.projects.get(project) or ProjectRecord(
        ProjectSpec(project, labels=(PREVIEW_LABEL,))
    )
    declared = [replace(volume, local=None) for volume in record.spec.volumes]
    earlier = list_volumes(snapshot, project) - {volume.name for volume in declared}
    volumes = (*declared, *(VolumeSpec(name, name) for name in sorted(earlier)))
    record = replace(record, spec=replace(record.spec, volumes=volumes))
    # Without the sync, so that the tenant policy cannot refuse the removal.
    view = replace(snapshot, projects={**snapshot.projects, project: record}, syncs={})
    draft = remove_project(view, project, call, remove_volumes=True)
    key = preview_key(project)
    unchanged = Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key])
    return replace(draft, compares=(*draft.compares, fence, unchanged))


def list_image_names(snapshot: Snapshot, project: str, images: Iterable[StoredImage]) -> list[str]:
    """Return the names that a node keeps for a removed preview; an image goes with its last one."""
    prefix = f"{PROJECT_IMAGE_HOST}/{dns_label(project)}/"
    names = [tag for image in images for tag in image.tags if tag.startswith(prefix)]
    if not names:
        return []
    needed = read_image_use(snapshot).needed  # `a_b` and `a-b` have the same prefix
    return [name for name in names if full_name(name) not in needed]


def list_leftover_keys(snapshot: Snapshot, sync: SyncRecord) -> list[str]:
    """Return the keys to delete once a preview's project is gone, before its own record."""
    assert sync.preview is not None
    project, keys = sync.project, [build_log_key(sync.project)]
    if snapshot.is_preview(project):
        prefixes = tuple(prefix_of(kind, project) for kind in _LASTING_KINDS)
        keys += (key for key in snapshot.mod_revisions if key.startswith(prefixes))
        keys += (secret.store_key for secret in list_kept_secrets(snapshot, project, ""))
        keys.append(tag_pins_key(project))
    for host in set(sync.preview.hosts) - required_certificates(snapshot).keys():
        keys += (ingress_key(host), ingress_key(IngressKey.ORDER + host))
    return [key for key in keys if key in snapshot.mod_revisions]
