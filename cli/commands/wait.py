"""Wait until the containers of services exit, and exit with their code.

If several fail, the last one's code counts. A stopped service counts as 143, a lost container as 1.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.context import Context
from dray.cli.base.targets import add_project_flags, parse_services
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Service

EXAMPLES = {"dray wait --down-project tests": "wait for the tests, then remove the project"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services", nargs="+", metavar="[PROJECT/]SERVICE", help="the services to wait for"
    )
    add_project_flags(parser)
    parser.add_argument(
        "--down-project",
        action="store_true",
        help="remove the project afterwards, but keep its volumes",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Wait for the containers, and remove the project if that is asked for."""
    project, names = parse_services(args.services, args, context)
    status = context.call(lambda client: _wait_for_exits(client, context, project, names))
    if not args.down_project:
        return status
    from dray.cli.commands import down

    parser = argparse.ArgumentParser()
    down.add_arguments(parser)
    flags = parser.parse_args(["-p", project, "--remove-orphans"])
    down_status = down.run(flags, Context(context.settings, context.err, context.err))
    return status or down_status


async def _wait_for_exits(client: Client, context: Context, project: str, names: list[str]) -> int:
    """Wait for one exit of each replica that runs or is about to."""
    from dray.cli.workflows.services.selection import fetch_services, select_services
    from dray.cli.workflows.wait.exited import ExitPoller, fetch_tasks
    from dray.cluster.exits import STOPPED_EXIT_CODE, ExitTracker, find_exit, has_ended

    services = select_services(project, await fetch_services(client, project), names)
    revisions = {name: _select_revision(service) for name, service in services.items()}
    earlier = await fetch_tasks(client, project)
    tasks = [task for task in earlier if task.slot.service in names and not task.is_replaced]
    is_awaited = ExitTracker(revisions, ()).is_awaited
    slots = {task.slot for task in tasks if not (has_ended(task) and is_awaited(task))}
    if not slots:
        results = "".join(f"; {find_exit(task)}" for task in tasks[:1])
        raise FailedPrecondition(
            f"no container of {', '.join(names)} is running{results}",
            hint=f"`dray up --exit-code-from {names[0]}` runs it and returns its exit code",
        )
    poller, status = ExitPoller(client, project, revisions, earlier), 0
    while slots:
        for ended in await poller.poll():
            if ended.slot in slots:
                slots.remove(ended.slot)
                print(ended, file=context.out, flush=True)
                status = ended.status or status
                name = ended.slot.service
                service = poller.services.get(name)
                if ended.code is None and (service is None or service.record.spec.is_stopped):
                    status = STOPPED_EXIT_CODE
                    context.warn(f"{name} was stopped, which counts as exit code {status}")
        if removed := slots - {task.slot for task in poller.tasks}:
            name = min(slot.service for slot in removed)
            slots, status = slots - removed, STOPPED_EXIT_CODE
            context.warn(f"{name} was stopped, which counts as exit code {status}")
        if slots:
            poller.check_updates()
            poller.check_startable()
    return status


def _select_revision(service: Service) -> int:
    """Return the newest revision; refuse it if it failed, since its result would be an old one."""
    from dray.cli.workflows.wait.exited import FAILED_ROLLOUT_STATES

    record, rollout = service.record, service.rollout
    is_newest = rollout is not None and rollout.to_revision == record.revision
    if rollout is not None and is_newest and rollout.state in FAILED_ROLLOUT_STATES:
        raise FailedPrecondition(
            f"{record.spec.name} was not updated: {rollout.message}", hint="`dray up` retries it"
        )
    return record.revision
