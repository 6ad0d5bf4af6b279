"""Mounts the secrets and configs that a project's own containers generate. Pure.

An empty `file:` inside a writable local mount is a placeholder, which a set-up service fills. With
Compose its users then read the new content, while a stored secret would stay empty.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from dray.compose.mounts.directory_plan import plan_directories
from dray.compose.mounts.local_mounts import LocalMountSources, MountSourceKind
from dray.compose.mounts.mount_plan import (
    ClusterFacts,
    list_parent_directories,
)
from dray.model import Mount, MountKind, ProjectSpec, ServiceSpec


def mount_generated_files(
    project: ProjectSpec,
    config: Mapping[str, Any],
    files: LocalMountSources,
    cluster: ClusterFacts,
    excluded: Collection[str] = (),
) -> ProjectSpec:
    """Return the project with read-only bind mounts in place of such secrets and configs.

    `plan_directories`, with the same arguments, then makes them parts of their volumes. One that is
    deployed stays as it is, so that no container is replaced.
    """
    paths = {
        (section, spec.key): posixpath.normpath(path)
        for section in ("configs", "secrets")
        for spec in getattr(project, section)
        if not spec.content
        and (path := config.get(section, {}).get(spec.key, {}).get("file"))
        and files.is_in_project_directory(path)
        and files.read_source(path).kind is MountSourceKind.FILE
    }
    if not paths:
        return project
    shipped = plan_directories(project, files, cluster, excluded).paths
    volumes = {root.path for root in shipped if root.key}
    paths = {
        key: path
        for key, path in paths.items()
        if not volumes.isdisjoint((*list_parent_directories(path), path))
    }
    deployed = {
        (old.name, file.target)
        for old in (cluster.deployed_project.services if cluster.deployed_project else ())
        for file in (*old.task.container.configs, *old.task.container.secrets)
    }

    def convert(service: ServiceSpec) -> ServiceSpec:
        container = service.task.container
        mounts = list(container.mounts)
        kept: dict[str, Any] = {"configs": (), "secrets": ()}
        for section in kept:
            for file in getattr(container, section):
                path = paths.get((section, file.source))
                if path is None or (service.name, file.target) in deployed:
                    kept[section] += (file,)
                else:
                    mounts.append(Mount(MountKind.BIND, path, file.target, read_only=True))
        container = replace(container, mounts=tuple(mounts), **kept)
        return replace(service, task=replace(service.task, container=container))

    return replace(project, services=tuple(map(convert, project.services)))
