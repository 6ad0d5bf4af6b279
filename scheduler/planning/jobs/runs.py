"""Makes the service that is one run of a job."""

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
)
from dray.names import run_name
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RunOptions

__all__ = ["asked_of", "free_number", "run_of"]

TICK: Final = "DRAY_TICK"  # the variable that tells a container for which tick it runs


def free_number(snapshot: Snapshot, job: ServiceKey) -> int:
    """Return the number of a job's next run. Two that take the same one write the same key."""
    numbers = [number for owner, number in snapshot.run_verdicts if owner == job]
    for key, record in snapshot.services.items():
        run = record.spec.dray.run
        if run is not None and key.project == job.project and run.job == job.service:
            numbers.append(run.number)
    number = 1 + max(numbers, default=0)
    while ServiceKey(job.project, run_name(job.service, number)) in snapshot.services:
        number += 1  # of a file, or of a job whose long name begins like this one's
    return number


def run_of(record: ServiceRecord, run: JobRun, now_unix_s: float) -> ServiceRecord:
    """Return a job's run as a service.

    It has the job's networks, volumes and variables, and none of its names and addresses: nobody
    who looks for the job, or for the service that it is like, is sent there.

    Args:
        record: The revision that it runs.
        run: Which run it is.
        now_unix_s: When it is made.
    """
    spec = record.spec
    networks = tuple(
        replace(each, aliases=(), ipv4_address="", ipv6_address="", mac_address="")
        for each in spec.task.networks
    )
    return ServiceRecord(
        record.project,
        ServiceSpec(
            run_name(spec.name, run.number),
            replace(
                spec.task,
                container=_told_tick(spec.task.container, run),
                networks=networks,
                container_name="",
                force=0,
            ),
            spec.mode,
            spec.placement,
            depends_on=tuple(replace(each, restart=False) for each in spec.depends_on),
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
            ),
            image_pin=spec.image_pin,
        ),
        ServiceRevision(1),
        now_unix_s,
        record.request_id,
        by=record.by,
    )


def _told_tick(container: ContainerSpec, run: JobRun) -> ContainerSpec:
    """Return a container that knows its tick, unless the file or a user says another one."""
    is_named = any(each.name == TICK for each in container.environment)
    if is_named or not run.due_unix_s:
        return container
    tick = datetime.fromtimestamp(run.due_unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    variables = (*container.environment, EnvVar(TICK, tick))
    return replace(
        container, environment=tuple(sorted(variables, key=lambda variable: variable.name))
    )


def asked_of(spec: ServiceSpec, options: RunOptions) -> ServiceSpec:
    """Return what a service runs when somebody asks for a run of it.

    Its container ends for good the first time, since its exit code is waited for. With a command of
    its own, or made from a service that is no job, it has neither the service's health check, which
    would end it, nor the labels by which proxies find the service.
    """
    container = spec.task.container
    variables = {each.name: each for each in container.environment}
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
    is_off = kind is ServiceModeKind.REPLICATED_JOB and not spec.mode.replicas
    if kind not in JOB_KINDS or is_off or options.command or options.entrypoint:
        no_check = Healthcheck(HealthcheckKind.DISABLED)
        changed = replace(changed, healthcheck=no_check, post_start=(), pre_stop=(), labels=())
        one = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
        no_copy = replace(spec.dray, singleton=False)
        spec = replace(spec, mode=one, labels=(), dray=no_copy)
    once = RestartPolicy(RestartCondition.NONE)
    return replace(
        spec,
        task=replace(spec.task, container=changed, restart=once),
        depends_on=() if options.without_dependencies else spec.depends_on,
    )
