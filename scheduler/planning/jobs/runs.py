"""Builds the one-off service that represents one run of a job."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from dray.model import (
    JOB_KINDS,
    ContainerSpec,
    EnvVar,
    Healthcheck,
    HealthcheckKind,
    JobRun,
    RestartCondition,
    RestartPolicy,
    ServiceExtensions,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    string_map,
)
from dray.names import run_name
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RunOptions

SCHEDULED_TIME_ENV_VAR: Final = "DRAY_TICK"  # tells a container the scheduled time that it runs for


def next_run_number(snapshot: Snapshot, job: ServiceKey) -> int:
    """Return the number of a job's next run. Concurrent writers of one number conflict."""
    numbers = [number for owner, number in snapshot.run_verdicts if owner == job]
    for key, record in snapshot.services.items():
        run = record.spec.dray.run
        if run is not None and key.project == job.project and run.job == job.service:
            numbers.append(run.number)
    number = 1 + max(numbers, default=0)
    while ServiceKey(job.project, run_name(job.service, number)) in snapshot.services:
        number += 1  # taken by a Compose service, or by a job whose truncated name is the same
    return number


def build_run_service(record: ServiceRecord, run: JobRun, now_unix_s: float) -> ServiceRecord:
    """Return the service record for one run of a job.

    It has the job's networks, volumes and environment, but none of its aliases or addresses, so
    that traffic for the job or service never reaches the run.

    Args:
        record: The revision to run.
        now_unix_s: The creation time.
    """
    spec = record.spec
    networks = tuple(
        replace(attachment, aliases=(), ipv4_address="", ipv6_address="", mac_address="")
        for attachment in spec.task.networks
    )
    return ServiceRecord(
        record.project,
        ServiceSpec(
            run_name(spec.name, run.number),
            replace(
                spec.task,
                container=_with_scheduled_time_env_var(spec.task.container, run),
                networks=networks,
                container_name="",
                force=0,
            ),
            spec.mode,
            spec.placement,
            depends_on=tuple(replace(dependency, restart=False) for dependency in spec.depends_on),
            labels=spec.labels,
            dray=ServiceExtensions(
                singleton=spec.dray.singleton,
                priority=spec.dray.priority,
                preempt=spec.dray.preempt,
                policy=spec.dray.policy,
                affinities=spec.dray.affinities,
                tolerations=spec.dray.tolerations,
                volume_loss=spec.dray.volume_loss,
                run=run,
                timeout_s=spec.dray.timeout_s,
            ),
            image_pin=spec.image_pin,
            image_content=spec.image_content,
        ),
        ServiceRevision(1),
        now_unix_s,
        record.request_id,
        by=record.by,
        socket_users=record.socket_users,
        confinement=record.confinement,
        files=record.files,
    )


def expose_run(run: ServiceSpec, service: ServiceSpec, options: RunOptions) -> ServiceSpec:
    """Give a run the name that the options ask for, and its service's aliases and ports."""
    networks = run.task.networks
    if options.with_aliases:
        networks = tuple(
            replace(network, aliases=tuple(sorted({service.name, *original.aliases})))
            for network, original in zip(networks, service.task.networks, strict=True)
        )
    task = replace(run.task, container_name=options.name, networks=networks)
    return replace(run, task=task, ports=service.ports if options.with_ports else ())


def _with_scheduled_time_env_var(container: ContainerSpec, run: JobRun) -> ContainerSpec:
    """Add `DRAY_TICK` to a container's environment, unless the file or a user has set it."""
    is_named = any(variable.name == SCHEDULED_TIME_ENV_VAR for variable in container.environment)
    if is_named or not run.due_unix_s:
        return container
    tick = datetime.fromtimestamp(run.due_unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    variables = (*container.environment, EnvVar(SCHEDULED_TIME_ENV_VAR, tick))
    return replace(
        container, environment=tuple(sorted(variables, key=lambda variable: variable.name))
    )


def apply_run_options(spec: ServiceSpec, options: RunOptions) -> ServiceSpec:
    """Return the spec for a run that a user starts, with the run options applied.

    The container is never restarted, because the caller waits for its exit code. A run with its own
    command, or of a service that is not a job, also loses the service's health check, which would
    stop it, and the labels by which proxies discover the service. A job's timeout applies only to
    the job's own command.
    """
    container = spec.task.container
    variables = {variable.name: variable for variable in container.environment}
    for text in options.environment:
        name, _, value = text.partition("=")
        variables[name] = EnvVar(name, value)
    changed = replace(
        container,
        environment=tuple(variables[name] for name in sorted(variables)),
        user=options.user or container.user,
        working_dir=options.working_dir or container.working_dir,
    )
    if options.entrypoint:
        changed = replace(changed, entrypoint=options.entrypoint, command=())
    if options.command:
        changed = replace(changed, command=options.command)
    kind = spec.mode.kind
    if kind not in JOB_KINDS or not spec.scale or options.command or options.entrypoint:
        no_check = Healthcheck(HealthcheckKind.DISABLED)
        changed = replace(changed, healthcheck=no_check, post_start=(), pre_stop=(), labels=())
        single_run = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
        timeout_s = 0.0 if options.command or options.entrypoint else spec.dray.timeout_s
        extensions = replace(spec.dray, singleton=False, timeout_s=timeout_s)
        spec = replace(spec.scaled(1), mode=single_run, labels=(), dray=extensions)
    changed = replace(
        changed,
        labels=string_map(dict(changed.labels) | dict(options.labels)),
        tty=options.tty or (container.tty and not options.attach),
        stdin_open=options.stdin or (container.stdin_open and not options.attach),
    )
    if options.attach:
        spec = replace(spec, mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    never_restart = RestartPolicy(RestartCondition.NONE)
    return replace(
        spec,
        task=replace(spec.task, container=changed, restart=never_restart),
        depends_on=() if options.without_dependencies else spec.depends_on,
    )
