"""Turns the files of `sync+restart` rules into configs and secrets of their services.

Their restart creates a new container, which would lack files copied into the old one.
"""

from __future__ import annotations

import dataclasses
import os.path
from collections.abc import Sequence
from typing import TYPE_CHECKING

from dray.compose.mounts.local_mounts import (
    COPIED_DIRECTORY_FILES_MAX,
    LocalMountSources,
    replace_mounts_with_copies,
)
from dray.deploy.local_files import list_copyable_files, read_mount_source
from dray.errors import FailedPrecondition
from dray.model import Mount, MountKind, ProjectSpec, ServiceSpec

if TYPE_CHECKING:
    from dray.cli.workflows.file_sync.core import WatchRule


def with_sync_restart_files(
    project: ProjectSpec, rules: Sequence[WatchRule], directory: str
) -> ProjectSpec:
    """Return the project with these files among the configs and secrets of their services.

    Args:
        rules: All rules; those of other actions say nothing.
        directory: The project's directory on this host.

    Raises:
        FailedPrecondition: They are too many, or outside of the directory.
    """
    restart_rules = [rule for rule in rules if rule.action == "sync+restart"]
    if not restart_rules:
        return project
    files = LocalMountSources(directory, read_mount_source)

    def bare(service: ServiceSpec) -> ServiceSpec:
        taken = {mount.target for mount in service.task.container.mounts}
        mounts = [
            mount
            for rule in restart_rules
            if rule.service == service.name
            for mount in _bind_mounts_for_rule(rule, files)
            if mount.target not in taken
        ]
        return _with_mounts(service, tuple(mounts))

    only_these = tuple(map(bare, project.services))
    copied = {
        (service.name, mount.target)
        for service in only_these
        for mount in service.task.container.mounts
    }
    converted = replace_mounts_with_copies(
        dataclasses.replace(project, services=only_these), files, copied
    )
    services = (
        _with_mounts(new, old.task.container.mounts)
        for new, old in zip(converted.services, project.services, strict=True)
    )
    return dataclasses.replace(converted, services=tuple(services))


def _bind_mounts_for_rule(rule: WatchRule, files: LocalMountSources) -> list[Mount]:
    if os.path.isfile(rule.path):
        names: Sequence[str] | None = ("",)
    else:
        names = list_copyable_files(rule.path)
    if names is None or not files.is_in_project_directory(rule.path):
        raise FailedPrecondition(
            f"services.{rule.service}.develop.watch: {rule.path} cannot be copied at the start of "
            "a container",
            hint=f"it must be a file, or a directory with up to {COPIED_DIRECTORY_FILES_MAX} "
            "files, beside the Compose file; use `action: rebuild` for anything else",
        )
    paths = [os.path.join(rule.path, name) if name else rule.path for name in names]
    paths = [path for path in paths if rule.applies_to(path)]
    for path in paths:
        if obstacle := files.read_source(path).not_copyable_reason:
            raise FailedPrecondition(
                f"services.{rule.service}.develop.watch: {path} {obstacle}, so it cannot be copied "
                "at the start of a container",
                hint="list it under `ignore`, or use `action: rebuild`",
            )
    return [
        Mount(MountKind.BIND, path, rule.container_path(path), read_only=True) for path in paths
    ]


def _with_mounts(service: ServiceSpec, mounts: tuple[Mount, ...]) -> ServiceSpec:
    container = dataclasses.replace(service.task.container, mounts=mounts)
    return dataclasses.replace(service, task=dataclasses.replace(service.task, container=container))
