"""Prepares the cluster for a run of a service as its Compose files describe it now."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Final

from dray.client import Client, Write
from dray.compose.mounts.local_mounts import MountSourceKind
from dray.compose.mounts.mount_plan import iter_bind_mounts
from dray.data.kinds import DataKind, classify_mount
from dray.deploy.deployment import Deployment, add_source_position
from dray.deploy.local_files import fetch_cluster_facts, read_mount_source
from dray.deploy.removed import write_when_ready
from dray.deploy.run_plan import plan_run
from dray.deploy.source import describe_source_change, is_from_elsewhere
from dray.errors import DrayError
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
from dray.views import ChangeKind, ServiceChange, SlotState

if TYPE_CHECKING:
    from dray.deploy.run_overrides import RunOverrides


_MAY_BE_HEALTHY: Final = (SlotState.STARTING, SlotState.RUNNING, SlotState.UNKNOWN)


class RunDeployment(Deployment):
    """A deployment of one service's dependencies and image, but not of the service.

    Call `override`, `prepare`, `tie_to_own_paths`, `build_images` and `apply_dependencies` in that
    order.
    """

    def compare_source(self, deployed: ProjectSource | None) -> str:
        """Return a sentence if the project was deployed from other files; else nothing."""
        return describe_source_change(self.loaded.project.name, deployed, self._source)

    def is_foreign_to(self, deployed: ProjectSource | None) -> bool:
        """Return whether the project was deployed from another repository or directory."""
        return is_from_elsewhere(deployed, self._source, self.directory, DiskFiles())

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

        project, (name,) = self.loaded.project, self._options.services
        services = (constrain(spec) if spec.name == name else spec for spec in project.services)
        self.loaded = replace(self.loaded, project=replace(project, services=tuple(services)))
        return True

    def list_orphans(self) -> tuple[str, ...]:
        """Return the deployed services that the files do not have."""
        return self.loaded.list_orphans(self._deployed)

    async def apply_dependencies(
        self, client: Client, *, may_update: bool, remove_orphans: bool
    ) -> tuple[ServiceSpec, tuple[ServiceChange, ...]]:
        """Deploy what the run needs, without waiting; return its spec and what has changed."""
        orphans = self.list_orphans()
        try:
            project, credentials = await self._send_images_and_directories(client)
            held = await self._hold_dependencies(client, project, credentials) if may_update else ()
            plan = plan_run(
                project, self._options.services[0], self._deployed, may_update=may_update, held=held
            )
            if not may_update:
                await self._start_deployed_dependencies(client, project)
            response = await write_when_ready(
                client,
                self._output,
                project.name,
                self._options.timeout_s,
                lambda: client.apply_project(
                    plan.project,
                    is_partial=True,
                    removed=[f"services.{name}" for name in orphans if remove_orphans],
                    registry_credentials=credentials,
                    source=None if self._deployed else self._source,
                    resolves_directories=True,
                    orphans=orphans,
                    reruns_exited=True,
                    spares_migrations=True,
                ),
            )
        except DrayError as error:
            add_source_position(error, self.loaded)
            raise
        await self._store_moved_tags(client)
        for warning in response.header.warnings:
            self._output.warn(f"warning: {warning}")
        written = {spec.name: spec.mode.replicas for spec in project.services}
        del written[self._options.services[0]]
        for spec in self._deployed.services if self._deployed and may_update else ():
            is_scaled = written.get(spec.name) not in (None, spec.mode.replicas)
            if is_scaled and not (spec.is_stopped or spec.dray.autoscale):
                self._output.warn(f"note: {spec.name} keeps its number of replicas as deployed")
        self._report_lifecycle(plan.project)
        await self._update_directories(client, plan.project)
        return plan.service, response.services

    async def _start_deployed_dependencies(self, client: Client, project: ProjectSpec) -> None:
        """Start the stopped dependencies with the definitions that they were deployed with."""
        needed = {service.name for service in project.services} - {self._options.services[0]}
        records = (
            service.record for service in (await client.list_services(project.name)).services
        )
        stopped = {
            record.spec.name: record.stopped_replicas
            for record in records
            if record.spec.name in needed and record.stopped_replicas
        }
        if stopped:
            await client.scale_services(project.name, stopped)

    async def _hold_dependencies(
        self, client: Client, project: ProjectSpec, credentials: Mapping[str, bytes]
    ) -> set[str]:
        """Return the dependencies that run, which only a new image on request may replace."""
        options, (name,) = self._options, self._options.services
        if self._deployed is None or options.build or options.pull == "always":
            return set()
        held = {service.name for service in project.services} - {name}
        held &= {
            service.record.spec.name
            for service in (await client.list_services(project.name)).services
            if any(slots.state in _MAY_BE_HEALTHY for slots in service.slots)
        }
        if held:
            plan = plan_run(project, name, self._deployed, may_update=True)
            preview = await client.apply_project(
                plan.project,
                Write(dry_run=True),
                is_partial=True,
                registry_credentials=credentials,
                resolves_directories=True,
            )
            for change in preview.services:
                if change.service in held and change.kind is not ChangeKind.UNCHANGED:
                    self._output.warn(
                        f"warning: {change.service} differs from the file, and stays as deployed; "
                        f"`dray up {change.service}` updates it"
                    )
        return held


def _list_binds(services: Iterable[ServiceSpec]) -> list[Mount]:
    mounts = (mount for service in services for mount in service.task.container.mounts)
    return [mount for mount in mounts if mount.kind is MountKind.BIND]


def _needs_this_host(mount: Mount) -> bool:
    """Return whether no read-only copy can stand in for a bind mount."""
    source = read_mount_source(mount.source)
    if source.kind is MountSourceKind.OTHER:  # such as Docker's socket, which every node has
        return False
    return source.files is None or not (mount.read_only or source.files.get("") is not None)
