"""Adjusts a project so that only the intended services get new containers. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from dray.cluster.litter import is_copied_litter
from dray.cluster.revisions import list_file_keys
from dray.model import FileMount, ProjectSpec, ServiceSpec
from dray.views import ServiceChange


def force_replacement(
    project: ProjectSpec, deployed: ProjectSpec, names: Collection[str]
) -> ProjectSpec:
    """Return a project in which some deployed services are replaced even if they are unchanged."""
    counters = {old.name: old.task.force + 1 for old in deployed.services if old.name in names}
    services = tuple(
        replace(spec, task=replace(spec.task, force=counters[spec.name]))
        if spec.name in counters
        else spec
        for spec in project.services
    )
    return replace(project, services=services)


def list_scaled_up(deployed: Iterable[ServiceSpec], replicas: Mapping[str, int]) -> set[str]:
    """Return the running services that would get more replicas.

    Under Compose, the added ones have the new definition even with `--no-recreate`, which scripts
    use to deploy a release beside the old one. Keeping the definition would deploy nothing.
    """
    return {spec.name for spec in deployed if 0 < spec.mode.replicas < replicas.get(spec.name, 0)}


def keep_deployed_services(
    project: ProjectSpec, deployed: ProjectSpec, updated: Collection[str] = ()
) -> ProjectSpec:
    """Return a project whose deployed services, except `updated`, change only their replicas."""
    kept = (old for old in deployed.services if old.name not in updated)
    stored = {old.name: _omit_absent_litter(old, project) for old in kept}
    services = []
    for spec in project.services:
        old = stored.get(spec.name, spec)
        services.append(old.scaled(spec.scale) if old.mode.kind is spec.mode.kind else old)
    return replace(project, services=tuple(services))


def _omit_absent_litter(service: ServiceSpec, project: ProjectSpec) -> ServiceSpec:
    """Leave out the litter whose content is no longer sent; the scheduler keeps it mounted."""
    container = service.task.container
    sent = {file.key for file in project.configs} | {file.key for file in project.secrets}

    def is_kept(file: FileMount) -> bool:
        return file.source in sent or not is_copied_litter(container, file.target)

    configs, secrets = filter(is_kept, container.configs), filter(is_kept, container.secrets)
    kept = replace(container, configs=tuple(configs), secrets=tuple(secrets))
    return replace(service, task=replace(service.task, container=kept))


def omit_files_of_others(project: ProjectSpec, others: Iterable[ServiceSpec]) -> ProjectSpec:
    """Leave out the configs and secrets that only services outside the deployment mount.

    If a secret's new value were stored now, their own deployment would see no change.
    """
    omitted = _list_mounted_files(others) - _list_mounted_files(project.services)
    return replace(
        project,
        configs=tuple(file for file in project.configs if f"configs.{file.key}" not in omitted),
        secrets=tuple(file for file in project.secrets if f"secrets.{file.key}" not in omitted),
    )


def list_stale_file_warnings(
    project: str, others: Iterable[ServiceSpec], changes: Sequence[ServiceChange]
) -> list[str]:
    """Return a warning for each service outside the deployment whose config or secret changed."""
    paths = {difference.path for change in changes for difference in change.changes}
    warnings = []
    for spec in others:
        named = {f"{kind.name.lower()}s.{key}" for kind, key in list_file_keys(spec)}
        stale = sorted(file for file in _list_mounted_files([spec]) if f"{file}.content" in paths)
        # A restart keeps the files that its revision names, and reads secrets again.
        command = f"restart {project}/{spec.name}" if named.isdisjoint(stale) else f"up {spec.name}"
        if stale:
            files = ", ".join(stale)
            warnings.append(f"{spec.name} still runs with the old {files}; run `dray {command}`")
    return warnings


def _list_mounted_files(services: Iterable[ServiceSpec]) -> set[str]:
    containers = [spec.task.container for spec in services]
    configs = {f"configs.{mount.source}" for one in containers for mount in one.configs}
    return configs | {f"secrets.{mount.source}" for one in containers for mount in one.secrets}


def hold_idle_services(
    project: ProjectSpec, deployed: ProjectSpec | None
) -> tuple[ProjectSpec, dict[str, int]]:
    """Return a project that starts no new or stopped service, and the replicas that those lack."""
    active = {spec.name for spec in deployed.services if not spec.is_stopped} if deployed else ()
    services, replicas = [], {}
    for spec in project.services:
        if spec.name in active or spec.is_stopped or not spec.is_stoppable:
            services.append(spec)
        else:
            services.append(spec.scaled(0))
            replicas[spec.name] = spec.scale
    return replace(project, services=tuple(services)), replicas
