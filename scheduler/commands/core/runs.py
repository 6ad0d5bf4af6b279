"""Drafts the writes that start a job run on demand, or stop one."""

from __future__ import annotations

import dataclasses
from typing import Final

from dray.convert.wire import SERVICE_SPEC_BYTES_MAX
from dray.errors import FailedPrecondition, InvalidRequest, NotFound, ResourceExhausted
from dray.model import (
    JobRun,
    ProjectSpec,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    StoreRevision,
)
from dray.names import check_label, check_service_name
from dray.scheduler.access.core.policy.enforcement import TenantPolicy, find_tenant
from dray.scheduler.access.core.policy.limits import (
    check_max_limits,
    decide_confinement,
    list_tenants,
)
from dray.scheduler.access.core.task_rights import assign_socket_users
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project
from dray.scheduler.commands.core.rules.image_pins import with_image_pins
from dray.scheduler.commands.core.rules.quotas import check_quota
from dray.scheduler.commands.core.rules.revision_files import choose_files
from dray.scheduler.commands.core.rules.writers import check_database_servers
from dray.scheduler.commands.core.tag_pins import follow_service_changes
from dray.scheduler.planning.jobs.runs import (
    apply_run_options,
    build_run_service,
    expose_run,
    next_run_number,
)
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.state.core.lookup import (
    find_project,
    find_service,
    refuse_if_unreadable,
)
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import (
    PUBLISHED_PORTS_GUARD_KEY,
    project_key,
    service_key,
    user_key,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Operation, Put
from dray.views import RunOptions, RunServiceResponse, StopRunResponse

CONCURRENT_RUNS_MAX: Final = 100  # of one service at a time
COMMAND_BYTES_MAX: Final = 131_072  # Linux's limit for one argument, applied to all words


def run_service(
    snapshot: Snapshot, project: str, service: str, options: RunOptions, call: WriteContext
) -> Draft:
    """Start a run of a job, or a one-off run of a service.

    Raises:
        DrayError: The service does not exist, or the run is refused.
    """
    refuse_if_unreadable(snapshot, project=project)
    if find_project(snapshot, project).is_removing:
        raise FailedPrecondition(f"project {project} is being removed", hint="deploy it again")
    record = _choose_record(snapshot, ServiceKey(project, service), options, call)
    revision = snapshot.mod_revisions.get(project_key(project), StoreRevision(0))
    check_revision(f"project {project}", call.if_revision, revision)
    _check_options(snapshot, project, options)
    job = ServiceKey(project, service)
    _check_concurrent_runs(snapshot, job)
    number, is_standalone = next_run_number(snapshot, job), job not in snapshot.services
    run = JobRun(service, number, is_attached=options.attach, is_standalone=is_standalone)
    run_record = build_run_service(record, run, call.now_unix_s)
    spec = expose_run(run_record.spec, record.spec, options)
    if options.spec or options.with_ports or options.with_aliases or options.labels:
        spec = _check_as_deployment(snapshot, project, spec, call)
    run_record = dataclasses.replace(run_record, spec=spec, request_id=call.request_id)
    key = ServiceKey(project, spec.name)
    after = dataclasses.replace(snapshot, services={**snapshot.services, key: run_record})
    check_database_servers(snapshot, after, project)
    compares = [Compare(project_key(project), CompareField.MOD_REVISION, revision)]
    operations: list[Operation] = [_put_run_record(key, run_record)]
    user = snapshot.users.get(call.user)
    if check_quota(snapshot, after, project, user) and user is not None:
        operations.append(Put(user_key(user.name), encode(user)))
        compares.append(_compare_unchanged(snapshot, user_key(user.name)))
    if spec.ports:
        operations.append(Put(PUBLISHED_PORTS_GUARD_KEY, project.encode()))
        compares.append(_compare_unchanged(snapshot, PUBLISHED_PORTS_GUARD_KEY))
    compares.append(_compare_unchanged(snapshot, service_key(key)))
    tags = follow_service_changes(snapshot, project, {key: run_record}, call)
    compares += tags.compares
    operations += tags.operations
    reply = RunServiceResponse(run=run_record.spec.name, number=run.number)
    return Draft(tuple(compares), tuple(operations), after, reply, project)


def _choose_record(
    snapshot: Snapshot, job: ServiceKey, options: RunOptions, call: WriteContext
) -> ServiceRecord:
    """Return what to run, with the options applied and with the caller's confinement."""
    deployed = snapshot.services.get(job)
    if options.spec is None:
        newest = find_service(snapshot, job.project, job.service)
        serving = target_revision(newest, snapshot.rollouts.get(job))  # as after a rollback
        record = snapshot.service_revision(job, serving) or newest
    elif check_service_name(options.spec.name) != job.service:
        text = f"the spec is that of {options.spec.name}, not of {job.service[:100]}"
        raise InvalidRequest(text, context={"field": "options.spec.name"})
    else:
        wanted = ProjectSpec(job.project, services=(options.spec,))
        (spec,) = with_image_pins(snapshot, wanted).services
        files = choose_files(snapshot, job.project, spec, snapshot.projects[job.project].contents)
        record = ServiceRecord(
            job.project, spec, ServiceRevision(1), call.now_unix_s, call.request_id, files=files
        )
    if run := (deployed or record).spec.dray.run:
        raise InvalidRequest(f"{job.service} is itself a run", hint=f"run {run.job}")
    spec, confinement = apply_run_options(record.spec, options), record.confinement
    if tenant := find_tenant(snapshot, call.user, job.project):
        TenantPolicy(snapshot, tenant, job.project, call.revisions_in_use).check_service(
            spec, "run"
        )
        check_max_limits(tenant, spec)
    if tenant or options.spec:
        tenants = list_tenants(snapshot, job.project)
        confinement = decide_confinement(record.spec, deployed, tenant, tenants)
    sources = (deployed,) if options.spec else (record,)
    record = dataclasses.replace(record, spec=spec, by=call.user, confinement=confinement)
    return assign_socket_users(snapshot, record, sources, call.task_id)


def _check_as_deployment(
    snapshot: Snapshot, project: str, run: ServiceSpec, call: WriteContext
) -> ServiceSpec:
    """Refuse a run that could not be deployed as a job; return it with its ports assigned."""
    job = dataclasses.replace(run, dray=dataclasses.replace(run.dray, run=None))
    wanted = ApplyRequest(ProjectSpec(project, services=(job,)), is_partial=True)
    after = apply_project(snapshot, wanted, call).snapshot_after
    return dataclasses.replace(run, ports=after.services[ServiceKey(project, run.name)].spec.ports)


def stop_run(snapshot: Snapshot, project: str, name: str, call: WriteContext) -> Draft:
    """End a run early.

    Raises:
        DrayError: There is no such run, or it is over.
    """
    find_project(snapshot, project)
    refuse_if_unreadable(snapshot, project=project)
    key = ServiceKey(project, name)
    record = snapshot.services.get(key)
    run = record.spec.dray.run if record is not None else None
    if record is None or run is None:
        raise NotFound(f"run {name!r:.100} of project {project} is not running", hint="`dray jobs`")
    if tenant := find_tenant(snapshot, call.user):
        TenantPolicy(snapshot, tenant, project).check_removal(record)
    compares = (_compare_unchanged(snapshot, service_key(key)),)
    if run.stopped:
        return Draft(compares, (), snapshot, StopRunResponse(), project)
    stopped = dataclasses.replace(run, stopped=f"{call.user or 'a user'} stopped it")
    dray = dataclasses.replace(record.spec.dray, run=stopped)
    stopped_record = dataclasses.replace(record, spec=dataclasses.replace(record.spec, dray=dray))
    after = dataclasses.replace(snapshot, services={**snapshot.services, key: stopped_record})
    return Draft(
        compares, (_put_run_record(key, stopped_record),), after, StopRunResponse(), project
    )


def _put_run_record(key: ServiceKey, record: ServiceRecord) -> Put:
    value = encode(record)
    if len(value) > 2 * SERVICE_SPEC_BYTES_MAX:
        raise InvalidRequest(f"the run is too large: {len(value)} bytes")
    return Put(service_key(key), value)


def _compare_unchanged(snapshot: Snapshot, key: str) -> Compare:
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    return Compare(key, CompareField.MOD_REVISION, revision)


def _check_options(snapshot: Snapshot, project: str, options: RunOptions) -> None:
    words = (*options.command, *options.entrypoint, *options.environment)
    size_bytes = sum(len(word.encode()) for word in words)
    if size_bytes > COMMAND_BYTES_MAX:
        raise InvalidRequest(
            f"the command and its variables have {size_bytes} bytes; "
            f"the limit is {COMMAND_BYTES_MAX}",
            context={"field": "options"},
        )
    for variable in options.environment:
        if variable.startswith("=") or "=" not in variable:
            raise InvalidRequest(
                f"{variable[:100]!r} is not a variable with a value",
                hint="write it as NAME=value",
                context={"field": "options.environment"},
            )
    if options.name:
        check_label(options.name, "run")
        for key, record in snapshot.services.items():
            names = (key.service, record.spec.task.container_name)
            if key.project == project and options.name in names:
                text = f"{options.name} is already the name of {key.service}"
                raise InvalidRequest(text, context={"field": "options.name"})


def _check_concurrent_runs(snapshot: Snapshot, job: ServiceKey) -> None:
    runs = (
        record.spec.dray.run
        for record in snapshot.services.values()
        if record.project == job.project
    )
    count = sum(run is not None and run.job == job.service for run in runs)
    if count >= CONCURRENT_RUNS_MAX:
        raise ResourceExhausted(
            f"{count} runs of {job.project}/{job.service} are in progress; "
            f"the limit is {CONCURRENT_RUNS_MAX}",
            hint="see `dray jobs`",
        )
