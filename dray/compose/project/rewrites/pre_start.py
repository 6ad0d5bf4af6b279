"""Converts a service's `pre_start` steps into jobs that the service depends on.

Docker Compose runs each step once for all replicas, in order, before the service starts, and again
when it changes. Jobs behave the same way.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.compose.project.containers.container import convert_environment
from dray.compose.project.containers.mounts import convert_mounts
from dray.compose.project.reader import ConfigCursor
from dray.model import (
    GLOBAL_KINDS,
    ContainerSpec,
    Dependency,
    DependencyCondition,
    Healthcheck,
    HealthcheckKind,
    ImageOptions,
    MountKind,
    NetworkAttachment,
    ResourceReservations,
    RestartCondition,
    RestartPolicy,
    Security,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
    TaskTemplate,
)
from dray.names import pre_start_name

_PRE_START_KEY: Final = "pre_start"


def with_pre_start_jobs(cursor: ConfigCursor, service: ServiceSpec) -> tuple[ServiceSpec, ...]:
    """Return the jobs for a service's `pre_start` steps, followed by the service.

    Args:
        service: Its converted spec.
    """
    steps = cursor.child(_PRE_START_KEY)
    if steps.value and service.mode.kind in GLOBAL_KINDS and _has_writable_mount(service):
        steps.mark_as_read()
        hint = f"write it as a service with mode: global-job, which {service.name} depends on"
        steps.report_deploy_error(
            "runs only once, but this global service has separate data on each node", hint
        )
        return (service,)
    jobs: list[ServiceSpec] = []
    for number, step in enumerate(steps.items(), start=1):
        step.child("per_replica").mark_as_read()
        dependencies = [replace(dependency, restart=False) for dependency in service.depends_on]
        dependencies += [_completion_dependency(job) for job in jobs]
        jobs.append(_build_job(step, service, number, dependencies))
    if not jobs:
        return (service,)
    waits_for = (*service.depends_on, *map(_completion_dependency, jobs))
    return (*jobs, replace(service, depends_on=_sort_dependencies(waits_for)))


def _has_writable_mount(service: ServiceSpec) -> bool:
    """Return whether a service writes to its node."""
    kinds = (MountKind.BIND, MountKind.VOLUME)
    return any(m.kind in kinds and not m.read_only for m in service.task.container.mounts)


def _completion_dependency(job: ServiceSpec) -> Dependency:
    return Dependency(job.name, DependencyCondition.COMPLETED)


def _sort_dependencies(dependencies: tuple[Dependency, ...]) -> tuple[Dependency, ...]:
    return tuple(sorted(dependencies, key=lambda dependency: dependency.service))


def _build_job(
    step: ConfigCursor, service: ServiceSpec, number: int, dependencies: list[Dependency]
) -> ServiceSpec:
    """Return the job of one step.

    It has none of the service's DNS names and reserves nothing: while a new version waits for it,
    the old one still holds its GPUs.
    """
    task, extensions = service.task, service.dray
    return ServiceSpec(
        name=pre_start_name(service.name, number),
        task=TaskTemplate(
            _build_container(step, task.container),
            ResourceReservations(),
            RestartPolicy(RestartCondition.NONE),  # as in Compose, a failure ends the deployment
            networks=tuple(NetworkAttachment(network.network) for network in task.networks),
            network_mode=task.network_mode,
            network_mode_target=task.network_mode_target,
            links=task.links,
        ),
        mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1),
        placement=replace(service.placement, replicas_per_node_max=0),
        depends_on=_sort_dependencies(tuple(dependencies)),
        dray=ServiceExtensions(
            priority=extensions.priority,
            affinities=extensions.affinities,
            tolerations=extensions.tolerations,
            volume_loss=extensions.volume_loss,
        ),
    )


def _build_container(step: ConfigCursor, base: ContainerSpec) -> ContainerSpec:
    """Return a container that has the service's files, variables and names, as in Docker Compose.

    The user and working directory are inherited only with the same image. Capabilities, limits and
    a read-only root are not inherited: a typical step chowns a directory, which needs more
    privileges than the service has.
    """
    reference = step.child("image").as_str()
    is_same_image = reference in ("", base.image.reference)
    variables = {
        variable.name: variable
        for variable in (*base.environment, *convert_environment(step.child("environment")))
    }
    mounts = {mount.target: mount for mount in (*base.mounts, *convert_mounts(step))}
    return ContainerSpec(
        base.image if is_same_image else ImageOptions(reference, base.image.platform),
        command=step.child("command").as_optional_strings(),
        environment=tuple(variables[name] for name in sorted(variables)),
        user=step.child("user").as_str() or (base.user if is_same_image else ""),
        working_dir=step.child("working_dir").as_str()
        or (base.working_dir if is_same_image else ""),
        mounts=tuple(mounts.values()),
        configs=base.configs,
        secrets=base.secrets,
        healthcheck=Healthcheck(HealthcheckKind.DISABLED),
        logging=base.logging,
        dns=base.dns,
        dns_search=base.dns_search,
        dns_opt=base.dns_opt,
        extra_hosts=base.extra_hosts,
        security=Security(
            privileged=step.child("privileged").as_bool(),
            security_opt=base.security.security_opt,
            userns_mode=base.security.userns_mode,
        ),
    )
