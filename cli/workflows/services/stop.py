"""Stops services and their runs, and waits until their containers have exited."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from dray.cli.base.arguments import read_stop_grace_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.compose.deployed_comparison import (
    drop_unselected,
    load_if_different,
    note_unselected,
)
from dray.cli.workflows.services.selection import (
    fetch_services,
    note_discarded_files,
    select_services,
)
from dray.errors import DrayError, NotFound

if TYPE_CHECKING:
    from dray.cli.views.changes import ChangesView
    from dray.client import Client, Write
    from dray.model import ServiceSpec
    from dray.views import Job, Run, Service


async def stop_services(
    args: argparse.Namespace,
    context: Context,
    project: str,
    names: list[str],
    *,
    is_command: bool = False,
    kills: bool = False,
) -> ExitCode:
    """Stop some services of a project, or all, and wait as `args` says.

    Args:
        is_command: It is `dray stop` itself, which may ask, and compares with the Compose file.
        kills: Send SIGKILL first, so that no hook runs.
    """
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.compose.other_repository import confirm_repository
    from dray.cli.workflows.services.databases import confirm_deleted_databases
    from dray.cli.workflows.wait.converged import report_changes_and_wait
    from dray.cli.workflows.wait.pre_stop_failures import HookWatch
    from dray.cli.workflows.wait.stopped import check_tasks_stopped, list_tasks_to_stop
    from dray.client import Write

    write = Write(stop_grace_s=read_stop_grace_s(args, context.warn))
    async with open_client(context) as client:
        if is_command:
            await confirm_repository(client, args, context, project)
        runs, others = await _split_run_and_service_names(client, context, project, names)
        deployed = await fetch_services(client, project)
        local = None
        if is_command:
            local = await load_if_different(args, context, project, deployed, others)
        services = select_services(project, deployed, others, local) if others or not names else {}
        selected = drop_unselected(args, local, services)
        spared = (item.record.spec for name, item in services.items() if name not in selected)
        note_unselected(context, project, (spec for spec in spared if not spec.is_stopped))
        stoppable = _select_stoppable(context, project, selected)
        if is_command:
            await confirm_deleted_databases(client, args, context, project, stoppable.values())
        tasks = [] if args.detach else await list_tasks_to_stop(client, project)
        hooks = await HookWatch.begin(client, project)
        if kills:
            await _kill_containers(client, project, stoppable)
        view = await _scale_to_zero(client, project, stoppable, write)
        running = [spec for spec in stoppable.values() if not spec.is_stopped]
        note_discarded_files(context, running)
        if not names:  # listed only now, when no schedule can start another one
            runs = await _list_scheduled_runs(client, project, stoppable)
        await _stop_runs(client, context, project, runs)
        earlier = (name for name, spec in stoppable.items() if spec.is_stopped)
        stopping = [name for name in earlier if not services[name].is_converged]
        status = ExitCode.CONVERGED
        if view is not None:
            status = await report_changes_and_wait(
                client, context, args, project, view, action="stopping"
            )
        elif not runs:
            context.warn("nothing to stop")
            if tasks and write.stop_grace_s is not None:
                context.warn("warning: -t does not apply to containers that are stopping already")
        if not args.detach:
            stopped = {*stoppable, *runs}
            tasks = [task for task in tasks if task.slot.service in stopped]
            status = status or await _wait_until_stopped(
                client, context, project, [*runs, *stopping], args.timeout
            )
            status = status or await check_tasks_stopped(client, context, tasks)
            hook_status = await hooks.report(context, stopped)
            status = status or hook_status
    return status


def _select_stoppable(
    context: Context, project: str, services: Mapping[str, Service]
) -> dict[str, ServiceSpec]:
    """Return the services to stop. A job that has finished keeps its result, which others need."""
    from dray.model import JOB_KINDS

    stoppable = {}
    for name, service in services.items():
        spec = service.record.spec
        runs_once = spec.mode.kind in JOB_KINDS and not (spec.dray.schedule or spec.is_stopped)
        if spec.dray.run is not None and not spec.dray.run.due_unix_s:
            context.warn(f"{name} keeps running: `dray stop {project}/{name}` stops it")
        elif spec.is_stoppable and not (runs_once and _has_finished(service)):
            if runs_once:
                context.warn(
                    f"note: {name} has not finished, so a start runs it anew; "
                    "a job's containers are removed when they end"
                )
            stoppable[name] = spec
    return stoppable


def _has_finished(job: Service) -> bool:
    """Return whether every slot of a job has a result, which is known even without a leader."""
    from dray.views import SlotState

    completed = sum(slots.count for slots in job.slots if slots.state is SlotState.COMPLETED)
    return 0 < job.desired <= completed + job.failed


async def _kill_containers(client: Client, project: str, specs: Mapping[str, ServiceSpec]) -> None:
    """Send SIGKILL to those containers that their nodes then leave stopped."""
    from dray.cli.workflows.services.containers import fetch_containers
    from dray.cli.workflows.services.main_process import ask_container
    from dray.views import ExecStart, TaskTarget

    names = [name for name, s in specs.items() if s.keeps_containers and not s.dray.singleton]
    for container in await fetch_containers(client, project, names) if names else ():
        if container.task and container.state in ("running", "paused") and not container.is_one_off:
            with contextlib.suppress(DrayError):  # the stop that follows reaches it too
                target = TaskTarget(container.task.task_id, project)
                await ask_container(client, ExecStart(target, signal="SIGKILL"))


async def _scale_to_zero(
    client: Client, project: str, specs: Mapping[str, ServiceSpec], write: Write
) -> ChangesView | None:
    """Stop services and suspend schedules in one write; None: all are stopped already."""
    from dray.cli.views.changes import ChangesView

    replicas = {name: 0 for name, spec in specs.items() if not spec.is_stopped}
    if not replicas:
        return None
    reply = await client.scale_services(project, replicas, write, is_stop=True)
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
    except NotFound:  # the project is not deployed
        return ()


def _active_runs(job: Job) -> list[Run]:
    return [run for run in job.runs if run.number and run.exit_code is None]


async def _stop_runs(client: Client, context: Context, project: str, runs: list[str]) -> None:

    for name in runs:
        with contextlib.suppress(NotFound):  # it has just ended
            await client.stop_run(project, name)
        context.warn(f"stopping {name}")


async def _wait_until_stopped(
    client: Client, context: Context, project: str, names: list[str], timeout_s: float
) -> ExitCode:
    import asyncio

    from dray.cli.terminal.status_line import StatusLine
    from dray.deploy.removed import wait_until_tasks_gone

    if not names:
        return ExitCode.CONVERGED
    try:
        async with asyncio.timeout(timeout_s):
            with StatusLine(context.err) as line:
                await wait_until_tasks_gone(client, project, names, line.show)
    except TimeoutError:
        context.warn(f"{', '.join(names)}: still stopping after {timeout_s:g} s")
        return ExitCode.TIMED_OUT
    return ExitCode.CONVERGED
