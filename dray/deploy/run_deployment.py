"""Prepares the cluster for a run of a service as its Compose files describe it now."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from dray.client import Client
from dray.compose import Loaded
from dray.compose.mounts.local_mounts import MountSourceKind
from dray.compose.mounts.mount_plan import iter_bind_mounts
from dray.data.kinds import DataKind, classify_mount
from dray.deploy.deployment import Deployment
from dray.deploy.local_files import fetch_cluster_facts, read_mount_source
from dray.deploy.source import describe_source_change, is_from_elsewhere, read_earlier_files
from dray.files import DiskFiles
from dray.model import (
    ConstraintOp,
    Mount,
    MountKind,
    PlacementConstraint,
    ProjectSource,
    ProjectSpec,
    ServiceSpec,
    VolumeSpec,
)
from dray.views import Submission

if TYPE_CHECKING:
    from dray.deploy.run_overrides import RunOverrides


class RunDeployment(Deployment):
    """A deployment of one service's dependencies and image, but not of the service.

    Call `override`, `prepare`, `tie_to_own_paths` and `apply` in that order. `result` then has the
    service to run.
    """

    def compare_source(self, deployed: ProjectSource | None) -> str:
        """Return a sentence if the project was deployed from other files; else nothing."""
        return describe_source_change(self.loaded.project.name, deployed, self._source)

    def is_foreign_to(self, deployed: ProjectSource | None) -> bool:
        """Return whether the project was deployed from another repository or directory."""
        return deployed is not None and is_from_elsewhere(
            read_earlier_files(deployed, self.directory, DiskFiles()), self._source
        )

    async def override(self, client: Client, overrides: RunOverrides) -> bool:
        """Apply flags to the service; return whether they tie the run to this host's node."""
        project, (name,) = self.loaded.project, self._options.services
        parsed = await asyncio.to_thread(overrides.parse, self._environment)
        services = {service.name: service for service in project.services}
        run = overrides.apply(services[name], parsed)
        mounts = parsed.project.services[0].task.container.mounts
        binds = [mount for mount in mounts if mount.kind is MountKind.BIND]
        declared = {bind.mount.source for bind in iter_bind_mounts(project)}
        self._kept_sources = {mount.source for mount in binds} - declared
        # `-v shop_data:/data` names the project's volume `data`.
        keys = {volume.name: volume.key for volume in project.volumes}
        keys |= {volume.key: volume.key for volume in project.volumes}
        outside = (VolumeSpec.on_demand(v.key) for v in parsed.project.volumes if v.key not in keys)
        volumes = tuple(sorted((*project.volumes, *outside), key=lambda volume: volume.key))
        mounts = tuple(
            replace(mount, source=keys.get(mount.source, mount.source))
            for mount in run.task.container.mounts
        )
        container = replace(run.task.container, mounts=mounts)
        services[name] = replace(run, task=replace(run.task, container=container))
        self.loaded = replace(
            self.loaded,
            project=replace(project, services=tuple(services.values()), volumes=volumes),
            local_sources=self.loaded.local_sources | {mount.source for mount in binds},
        )
        return await self._tie_if_needed(client, binds)

    async def tie_to_own_paths(self, client: Client) -> bool:
        """Keep the run here if it mounts a path that no deployed service has; return whether.

        Nothing else says on which node such a path is, and a backup must be where its job looks.
        """
        (name,), deployed = self._options.services, self._deployed or ProjectSpec("")
        placed = [
            PurePosixPath(mount.source)
            for mount in _list_binds(deployed.services)
            if classify_mount(mount) is DataKind.HOST_PATH
        ]
        run = next(spec for spec in self.loaded.project.services if spec.name == name)

        def is_placed(path: PurePosixPath) -> bool:
            return any(path.is_relative_to(other) or other.is_relative_to(path) for other in placed)

        own = [mount for mount in _list_binds([run]) if not is_placed(PurePosixPath(mount.source))]
        return not run.placement.constraints and await self._tie_if_needed(client, own)

    async def _tie_if_needed(self, client: Client, binds: Iterable[Mount]) -> bool:
        """Constrain the run to this host's node, if it is one and no copy can replace a mount."""
        if not await asyncio.to_thread(any, map(_needs_this_host, binds)):
            return False
        if not (node := (await fetch_cluster_facts(client, None)).local_node_identifiers):
            return False
        here = PlacementConstraint("node.id", ConstraintOp.EQUAL, node[1])

        def constrain(run: ServiceSpec) -> ServiceSpec:
            constraints = (*run.placement.constraints, here)
            return replace(run, placement=replace(run.placement, constraints=constraints))

        def tie(loaded: Loaded) -> Loaded:
            project, (name,) = loaded.project, self._options.services
            services = (constrain(spec) if spec.name == name else spec for spec in project.services)
            return replace(loaded, project=replace(project, services=tuple(services)))

        self.loaded, self._written = tie(self.loaded), tie(self._written)
        return True

    def _build_submission(self, *, shows_details: bool) -> Submission:
        options = self._options
        return replace(
            super()._build_submission(shows_details=shows_details),
            run=next(iter(options.services), ""),
            remove_orphans=options.remove_orphans,
            updates_dependencies=options.build or options.pull == "always",
        )


def _list_binds(services: Iterable[ServiceSpec]) -> list[Mount]:
    mounts = (mount for service in services for mount in service.task.container.mounts)
    return [mount for mount in mounts if mount.kind is MountKind.BIND]


def _needs_this_host(mount: Mount) -> bool:
    """Return whether no read-only copy can stand in for a bind mount."""
    source = read_mount_source(mount.source)
    if source.kind is MountSourceKind.OTHER:  # such as Docker's socket, which every node has
        return False
    return source.files is None or not (mount.read_only or source.files.get("") is not None)
