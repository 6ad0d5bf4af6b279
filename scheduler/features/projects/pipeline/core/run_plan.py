"""Decides what a run from Compose files deploys: its dependencies, and what they and it mount."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from dray.errors import FailedPrecondition
from dray.model import MountKind, ProjectSpec, ServiceModeKind, ServiceSpec
from dray.names import pre_start_name

_COPY_SUFFIX: Final = ".dray-run"
_FILE_SECTIONS: Final = ("configs", "secrets")


@dataclass(frozen=True, slots=True)
class RunPlan:
    """A partial apply, and the service to run after it."""

    project: ProjectSpec
    service: ServiceSpec


def plan_run(
    project: ProjectSpec,
    name: str,
    deployed: ProjectSpec | None,
    *,
    may_update: bool,
    held: Iterable[str] = (),
) -> RunPlan:
    """Plan a run so that its deployed service stays unchanged, with all that this mounts.

    The run gets copies of such configs and secrets, which the next `dray up` removes.

    Args:
        project: The service and its dependencies.
        may_update: Deployed dependencies are updated if they have changed.
        held: Dependencies that stay as deployed even so.

    Raises:
        FailedPrecondition: The run would use another volume than its file names.
    """
    deployed = deployed or ProjectSpec(project.name)
    run = next(service for service in project.services if service.name == name)
    running = {service.name: service for service in deployed.services if not service.is_stopped}
    omitted = {name, *held, *(pre_start_name(name, n + 1) for n in range(len(run.depends_on)))}
    if not may_update:
        omitted |= {service.name for service in deployed.services}
    services = tuple(
        _keep_replicas(service, running.get(service.name))
        for service in project.services
        if service.name not in omitted
    )
    names = {service.name for service in services}
    kept = [service for service in deployed.services if service.name not in names]
    sections: dict[str, Any] = {}
    for section in ("networks", "volumes", *_FILE_SECTIONS):
        needed, own = _list_used(services, section), _list_used([run], section)
        frozen = _list_used(kept, section)
        entries, applied = getattr(project, section), (needed | own) - frozen
        if section == "volumes":  # as in Compose, a run sees the edits of a local directory
            applied |= {entry.key for entry in entries if entry.local and entry.key in own}
        shared = {entry.key: entry for entry in entries if entry.key in own & frozen}
        sections[section] = tuple(entry for entry in entries if entry.key in applied)
        if section in _FILE_SECTIONS:
            run = _mount_copies(run, section, set(shared))
            sections[section] += tuple(map(_copy_entry, shared.values()))
        for old in deployed.volumes if section == "volumes" else ():
            # The cluster appends a suffix to the name of a volume that it has recreated.
            if old.key in shared and shared[old.key].name not in (
                old.name,
                old.name.rpartition(".anew")[0],
            ):
                raise FailedPrecondition(
                    f"volume {old.key} is {shared[old.key].name} in the file, but {old.name} "
                    "in the cluster",
                    hint="`dray up` deploys that change",
                )
    volumes = {volume.key for volume in sections["volumes"]}
    backups = tuple(
        policy
        for policy in project.backups
        if any(map(policy.is_mounted_by, services)) and (policy.is_bind or policy.volume in volumes)
    )
    return RunPlan(replace(project, services=services, backups=backups, **sections), run)


def _keep_replicas(service: ServiceSpec, running: ServiceSpec | None) -> ServiceSpec:
    if running and running.mode.kind is service.mode.kind is ServiceModeKind.REPLICATED:
        return service.scaled(running.mode.replicas)
    return service


def _list_used(services: Iterable[ServiceSpec], section: str) -> set[str]:
    tasks = [service.task for service in services]
    if section == "networks":
        return {attachment.network for task in tasks for attachment in task.networks}
    if section == "volumes":
        mounts = (mount for task in tasks for mount in task.container.mounts)
        return {mount.source for mount in mounts if mount.kind is MountKind.VOLUME}
    return {file.source for task in tasks for file in getattr(task.container, section)}


def _copy_entry(entry: Any) -> Any:
    name = entry.name if entry.external else entry.name + _COPY_SUFFIX
    return replace(entry, key=entry.key + _COPY_SUFFIX, name=name, shared_with=())


def _mount_copies(run: ServiceSpec, section: str, keys: set[str]) -> ServiceSpec:
    files: Any = tuple(
        replace(file, source=file.source + _COPY_SUFFIX) if file.source in keys else file
        for file in getattr(run.task.container, section)
    )
    container = replace(run.task.container, **{section: files})
    return replace(run, task=replace(run.task, container=container))
