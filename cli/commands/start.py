"""Start stopped services again, with as many replicas as they had before."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from dray.cli.base.arguments import (
    WAIT_TIMEOUT_S_MAX,
    add_format_flag,
    add_wait_flags,
    parse_duration_s,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments, parse_services
from dray.cli.workflows.compose.deployed_comparison import (
    drop_unselected,
    load_if_different,
)
from dray.cli.workflows.services.selection import (
    fetch_services,
    find_dependencies,
    list_stopped_replicas,
    select_services,
)
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from dray.cli.views.changes import ChangesView
    from dray.client import Client
    from dray.views import Service


EXAMPLES = {"dray start -p shop": "start all stopped services of shop"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    add_wait_flags(parser)
    parser.add_argument(
        "--wait", action="store_true", help="wait until the services run, even with -d"
    )
    parser.add_argument(
        "--wait-timeout",
        dest="timeout",
        type=lambda text: parse_duration_s(text) or WAIT_TIMEOUT_S_MAX,
        default=argparse.SUPPRESS,
        metavar="DURATION",
        help="as --timeout, but 0 is a week",
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Start the services and their dependencies, and wait until they run."""
    import asyncio

    args.detach &= not args.wait
    project, names = parse_services(args.services, args, context)
    return asyncio.run(_start_services(args, context, project, names))


async def _start_services(
    args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.wait.converged import (
        report_changes_and_wait,
        track_starts,
        wait_and_report_outcome,
    )
    from dray.deploy.rollout.progress import RolloutTracker
    from dray.model import JOB_KINDS

    async with open_client(context) as client:
        deployed = await fetch_services(client, project)
        local = None if names else await load_if_different(args, context, project, deployed)
        services = drop_unselected(args, local, select_services(project, deployed, names))
        replicas = await _choose_replicas(client, context, services, is_named=bool(names))
        dependencies = find_dependencies(deployed, names)
        replicas |= list_stopped_replicas(dependencies.values())
        exited = [name for name, item in (services | dependencies).items() if _has_exited(item)]
        for name, item in (services | dependencies).items():
            if _has_stopped_replicas(item):  # scaling to the same number starts them
                replicas[name] = item.record.spec.mode.replicas
        started = [*replicas, *exited]
        _check_dependencies(deployed, started)
        for name in dict.fromkeys((*names, *find_dependencies(deployed, started))):
            _warn_if_not_startable(context, deployed[name])
        status = ExitCode.CONVERGED
        view = await _write_starts(client, context, project, replicas, exited)
        if view.changes:
            status = await report_changes_and_wait(
                client, context, args, project, view, is_scaling=not exited, action="starting"
            )
        else:
            context.warn("nothing to start")
        # Exit code 0 says that they run, also of services that were not stopped.
        active = {
            name: service.record.revision
            for name, service in services.items()
            if service.record.spec.mode.kind not in JOB_KINDS
            and not (service.record.spec.is_stopped or service.is_converged or name in started)
        }
        if status or args.detach or not active:
            return status
        context.warn(f"started earlier, but not ready: {', '.join(active)}; waiting")
        progress = RolloutTracker(active, is_scaling=True, starts=track_starts(args))
        return await wait_and_report_outcome(client, context, project, progress, args.timeout)


def _check_dependencies(deployed: Mapping[str, Service], started: Iterable[str]) -> None:
    """Refuse to start a service without a job that it waits for."""
    from dray.model import DependencyCondition

    for name in started:
        for other in deployed[name].record.spec.depends_on:
            is_awaited = other.required and other.condition is DependencyCondition.COMPLETED
            if is_awaited and other.service not in deployed:
                raise FailedPrecondition(
                    f"{name} waits for {other.service}, which is not deployed",
                    hint="`dray up` deploys and starts both",
                )


async def _choose_replicas(
    client: Client, context: Context, services: Mapping[str, Service], *, is_named: bool
) -> dict[str, int]:
    """Return the replica counts of the services to start.

    One that `dray scale` or its file set to 0 starts only if it is named. A revision that an
    earlier release stored has no cause, so of those the ones that went to 0 last count as stopped.
    """
    replicas = list_stopped_replicas(services.values())
    records = [service.record for service in services.values() if service.record.spec.is_stopped]
    last_request_id = None
    for record in sorted(records, key=lambda record: -record.created_unix_s):
        project, name = record.project, record.spec.name
        count = replicas.get(name) or await _fetch_previous_replicas(client, project, name)
        if count and not record.stays_stopped:
            last_request_id = last_request_id or record.request_id
        if is_named or (count and record.request_id == last_request_id):
            replicas[name] = count or 1
        elif count and name not in replicas:
            hint = f"`dray start {project}/{name}` starts it"
            context.warn(f"{name} stays stopped: it was scaled to 0; {hint}")
    return replicas


async def _fetch_previous_replicas(client: Client, project: str, service: str) -> int:
    """Return how many replicas a service had when it last had any; 0: never."""
    revisions = (await client.list_revisions(project, service)).revisions
    return next(filter(None, (revision.spec.scale for revision in revisions)), 0)


def _count_exited(service: Service) -> int:
    """Return how many replicas have exited, and are not restarted by their policy."""
    from dray.model import RestartCondition
    from dray.views import SlotState

    spec = service.record.spec
    is_final = spec.task.restart.condition in (RestartCondition.NONE, RestartCondition.ON_FAILURE)
    completed = sum(slot.count for slot in service.slots if slot.state is SlotState.COMPLETED)
    return service.failed + (completed if is_final else 0)


def _has_exited(service: Service) -> bool:
    from dray.model import JOB_KINDS

    is_job = service.record.spec.mode.kind in JOB_KINDS
    return not is_job and 0 < service.desired <= _count_exited(service)


def _has_stopped_replicas(service: Service) -> bool:
    """Return whether a user has stopped some replicas with Docker, while others run."""
    spec, is_any = service.record.spec, any(slot.stopped for slot in service.slots)
    return is_any and spec.is_scalable and not (spec.is_stopped or _has_exited(service))


def _warn_if_not_startable(context: Context, service: Service) -> None:
    from dray.model import JOB_KINDS

    spec = service.record.spec
    target = f"{service.record.project}/{spec.name}"
    if spec.is_stopped or _has_exited(service) or _has_stopped_replicas(service):
        return
    if spec.mode.kind in JOB_KINDS:
        verb = "run" if spec.dray.schedule else "restart"
        context.warn(f"{spec.name} is not changed: it is a job; `dray {verb} {target}` starts it")
    elif _count_exited(service):
        hint = f"`dray restart {target}` restarts all"
        context.warn(f"{spec.name} is not changed: only some replicas have exited; {hint}")


async def _write_starts(
    client: Client, context: Context, project: str, replicas: Mapping[str, int], exited: list[str]
) -> ChangesView:
    """Scale stopped services up, and restart those that have exited."""
    from dray.cli.views.changes import ChangesView

    view = ChangesView(project, 0, ())
    if replicas:
        scaled = await client.scale_services(project, replicas)
        view = ChangesView(project, scaled.revision, scaled.services)
    if exited:
        restarted = await client.restart_services(project, exited, skip_dependents=True)
        view = ChangesView(project, restarted.revision, (*view.changes, *restarted.services))
    return view
