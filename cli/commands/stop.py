"""Stop services without removing them: `dray start` starts them again."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from dray.cli.command_line.targets import parse_services
from dray.cli.commands import restart
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode
from dray.errors import DrayError, ErrorCode, FailedPrecondition, NotFound

if TYPE_CHECKING:
    from dray.cli.views.changes import ChangesView
    from dray.client import Client
    from dray.model import ServiceSpec
    from dray.views import Job, Run, Service

EXAMPLES = {"dray stop shop/worker": "stop one service"}

add_arguments = restart.add_arguments


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Stop the services, and wait until their containers have ended."""
    import asyncio

    project, names = parse_services(args.services, args, context)
    return asyncio.run(_stop_services(args, context, project, names))


async def _stop_services(
    args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.connection import open_client
    from dray.cli.wait.converged import report_changes_and_wait
    from dray.cli.wait.stopped import check_tasks_stopped, list_tasks_to_stop

    async with open_client(context) as client:
        runs, others = await _split_run_and_service_names(client, context, project, names)
        services = await fetch_services(client, project, others) if others or not names else {}
        stoppable, is_partial = _select_stoppable(context, project, services)
        tasks = [] if args.detach else await list_tasks_to_stop(client, project)
        view = await _scale_to_zero(client, context, project, stoppable)
        if not names:  # listed only now, when no schedule can start another one
            runs = await _list_scheduled_runs(client, project, stoppable)
        await _stop_runs(client, context, project, runs)
        status = ExitCode.CONVERGED
        if view is not None:
            status = await report_changes_and_wait(client, context, args, project, view)
        elif not runs:
            context.warn("nothing to stop")
        if not args.detach:
            stopped = {*stoppable, *runs}
            tasks = [task for task in tasks if task.slot.service in stopped]
            status = status or await _wait_for_runs_to_stop(
                client, context, project, runs, args.timeout
            )
            status = status or await check_tasks_stopped(client, context, tasks)
    return status or (ExitCode.REFUSED if names and is_partial else ExitCode.CONVERGED)


def _select_stoppable(
    context: Context, project: str, services: Mapping[str, Service]
) -> tuple[dict[str, ServiceSpec], bool]:
    """Return the services that can be stopped, and whether another one keeps running."""
    from dray.deploy.rollout.progress import is_job_finished
    from dray.model import JOB_KINDS, ONLY_BY_HAND

    stoppable, reasons = {}, {}
    for name, service in services.items():
        spec = service.record.spec
        if spec.dray.run is not None:
            if not spec.dray.run.due_unix_s:
                context.warn(f"{name} keeps running: `dray stop {project}/{name}` stops it")
        elif spec.is_scalable:
            stoppable[name] = spec
        elif spec.mode.kind not in JOB_KINDS:
            reasons[name] = "it runs on every node"
        elif spec.dray.schedule not in ("", ONLY_BY_HAND):
            reasons[name] = "it runs on every node, by its schedule"
        elif not is_job_finished(service):
            reasons[name] = "it is a job that is still running"
    for name, reason in reasons.items():
        context.warn(f"{name} is not changed: {reason}; `dray down {project}/{name}` removes it")
    return stoppable, bool(reasons)


async def _scale_to_zero(
    client: Client, context: Context, project: str, specs: Mapping[str, ServiceSpec]
) -> ChangesView | None:
    """Stop services and suspend schedules in one write; None: all are stopped already."""
    from dray.cli.views.changes import ChangesView

    replicas = {name: 0 for name, spec in specs.items() if not spec.is_stopped}
    if not replicas:
        return None
    try:
        reply = await client.scale_services(project, replicas)
    except FailedPrecondition as error:
        others = {name: specs[name] for name in replicas if not specs[name].dray.schedule}
        if len(others) == len(replicas) or "only replicated services" not in error.message:
            raise
        for name in sorted(replicas.keys() - others.keys()):
            context.warn(f"{name} keeps its schedule: upgrade the managers to suspend it")
        return await _scale_to_zero(client, context, project, others)
    return ChangesView(project, reply.revision, reply.services)


async def _split_run_and_service_names(
    client: Client, context: Context, project: str, names: list[str]
) -> tuple[list[str], list[str]]:
    """Return the active runs that `names` mean, and the remaining names.

    The name of a scheduled job means its runs. That of a service does not: a `dray run` of it
    continues.
    """
    from dray.names import run_name

    runs: list[str] = []
    matched: set[str] = set()
    for job in await _list_jobs(client, project) if names else ():
        is_named = bool(job.schedule) and job.service in names
        active = (run_name(job.service, run.number) for run in _active_runs(job))
        runs += [name for name in active if is_named or name in names]
        if is_named:
            matched.add(job.service)
        if is_named and job.next_unix_s:
            command = f"dray scale {project}/{job.service}=0"
            context.warn(f"{job.service} keeps its schedule: `{command}` suspends it")
    return runs, [name for name in names if name not in matched and name not in runs]


async def _list_scheduled_runs(
    client: Client, project: str, specs: Mapping[str, ServiceSpec]
) -> list[str]:
    """Return the active runs that the schedules of these services have started."""
    from dray.names import run_name

    if not any(spec.dray.schedule for spec in specs.values()):
        return []
    jobs = (job for job in await _list_jobs(client, project) if job.service in specs)
    return [
        run_name(job.service, run.number)
        for job in jobs
        for run in _active_runs(job)
        if run.due_unix_s
    ]


async def _list_jobs(client: Client, project: str) -> tuple[Job, ...]:

    try:
        return (await client.list_jobs(project)).jobs
    except DrayError as error:
        if error.code is ErrorCode.UNIMPLEMENTED:  # the scheduler is of an older release
            return ()
        raise


def _active_runs(job: Job) -> list[Run]:
    return [run for run in job.runs if run.number and run.exit_code is None]


async def _stop_runs(client: Client, context: Context, project: str, runs: list[str]) -> None:

    for name in runs:
        with contextlib.suppress(NotFound):  # it has just ended
            await client.stop_run(project, name)
        context.warn(f"stopping {name}")


async def _wait_for_runs_to_stop(
    client: Client, context: Context, project: str, runs: list[str], timeout_s: float
) -> ExitCode:
    import asyncio

    from dray.cli.console.status_line import StatusLine
    from dray.deploy.removed import wait_until_tasks_gone

    if not runs:
        return ExitCode.CONVERGED
    try:
        async with asyncio.timeout(timeout_s):
            with StatusLine(context.err) as line:
                await wait_until_tasks_gone(client, project, runs, line.show)
    except TimeoutError:
        context.warn(f"{', '.join(runs)}: still stopping after {timeout_s:g} s")
        return ExitCode.TIMED_OUT
    return ExitCode.CONVERGED


async def fetch_services(client: Client, project: str, names: list[str]) -> dict[str, Service]:
    """Return services of a project by name.

    Args:
        names: Only these; empty: all.

    Raises:
        NotFound: There is no such service.
    """
    listed = (await client.list_services(project)).services
    services = {service.record.spec.name: service for service in listed}
    if missing := [name for name in names if name not in services]:
        raise NotFound(f"there is no service {project}/{missing[0]}", hint="see `dray ps`")
    if not services:
        raise NotFound(f"there is no project {project} with services", hint="see `dray ls`")
    return {name: services[name] for name in names or sorted(services)}
