"""Keeps the writable files that `dray import compose` has left as bind mounts of their node.

A file on another file system than Docker's volumes cannot be linked into one, and a copy would
lack what containers write. The import marks its mount with `create_host_path: false`, by which
later deployments from any checkout recognize it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from dray.compose.mounts.local_mounts import LocalMountSources
from dray.compose.mounts.mount_plan import find_deployed_source_path, iter_bind_mounts
from dray.model import BindOptions, Mount, ProjectSpec


def mark_as_imported(mount: Mount) -> Mount:
    """Return a mount whose source must exist; Docker cannot relabel such a source for SELinux."""
    bind = mount.bind or BindOptions()
    return mount if bind.selinux else replace(mount, bind=replace(bind, create_host_path=False))


def find_imported_mounts(
    project: ProjectSpec, files: LocalMountSources, deployed: ProjectSpec | None
) -> dict[tuple[str, str], Mount]:
    """Return the mounts that stand for a project's writable local paths, by service and target."""
    old_binds = iter_bind_mounts(deployed) if deployed else ()
    old_mounts = {(bind.service.name, bind.mount.target): bind.mount for bind in old_binds}
    imported = {}
    for bind in iter_bind_mounts(project):
        key, marked = (bind.service.name, bind.mount.target), mark_as_imported(bind.mount)
        if marked == bind.mount or not files.is_local_bind_mount(bind.mount):
            continue
        old = old_mounts.get(key)
        if (
            old is not None
            and old == replace(marked, source=old.source)
            and find_deployed_source_path(bind, old, files.project_directory)
        ):
            imported[key] = old
    return imported


def replace_bind_mounts(
    project: ProjectSpec, mounts: Mapping[tuple[str, str], Mount]
) -> ProjectSpec:
    """Return a project with other bind mounts, by service and target; their backups follow."""
    sources = {
        bind.mount.source: mounts[key].source
        for bind in iter_bind_mounts(project)
        if (key := (bind.service.name, bind.mount.target)) in mounts
    }
    services = []
    for service in project.services:
        container = service.task.container
        replaced = tuple(mounts.get((service.name, old.target), old) for old in container.mounts)
        task = replace(service.task, container=replace(container, mounts=replaced))
        services.append(replace(service, task=task))
    backups = (replace(p, volume=sources.get(p.volume, p.volume)) for p in project.backups)
    return replace(project, services=tuple(services), backups=tuple(backups))
