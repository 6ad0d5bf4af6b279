"""Checks that the containers of stopped or removed services have really ended.

The leader gives up the tasks of a node that is down, so a service converges without them. If the
node is only cut off, their containers run until it reconnects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.errors import NotFound
from dray.model import TERMINAL_ATTEMPT_STATES, NodeCondition
from dray.views.text import join_truncated

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import Node, Task


NAMES_SHOWN_MAX: Final = 5  # tasks of one node


async def list_tasks_to_stop(
    client: Client, project: str, services: Collection[str] | None = None
) -> list[Task]:
    """Return the current and replaced tasks of services (None: all), before they are stopped.

    Singletons are left out: a node that is cut off stops them itself.
    """
    if services is not None and not services:
        return []
    try:
        listed, tasks = await asyncio.gather(
            client.list_services(project),
            client.list_tasks(project, with_ended=True, with_history=True),
        )
    except NotFound:  # the write that follows reports it
        return []
    specs = (service.record.spec for service in listed.services)
    singletons = {spec.name for spec in specs if spec.dray.singleton}
    return [
        task
        for task in tasks.tasks
        if task.node_id is not None and task.slot.service not in singletons
        if services is None or task.slot.service in services
    ]


async def check_tasks_stopped(client: Client, context: Context, tasks: Sequence[Task]) -> ExitCode:
    """Warn of those of `tasks` that may still run on a node that is down; return the status."""
    status = ExitCode.CONVERGED
    for node in (await client.list_nodes()).nodes if tasks else ():
        if node.condition is not NodeCondition.DOWN:
            continue
        if names := _format_slot_names(task for task in tasks if _may_still_run_on(node, task)):
            name = node.record.name
            context.warn(
                f"{names} may still run on node {name}, which is down, until it reconnects; "
                f"if it is gone for good, run `dray node rm {name}`"
            )
            status = ExitCode.TIMED_OUT
    return status


def _may_still_run_on(node: Node, task: Task) -> bool:
    """Return whether a task was on a node that is down, which never reported its end."""
    if task.node_id != node.record.node_id:
        return False
    report = task.observed
    if report is None or report.state not in TERMINAL_ATTEMPT_STATES:
        return True
    if task.is_replaced:  # without a reported end, this is when the leader gave it up
        return report.since_unix_s >= node.condition_since_unix_s
    return report.next_attempt_unix_s > 0


def _format_slot_names(tasks: Iterable[Task]) -> str:
    names = sorted({f"{task.slot.service}.{task.slot.slot}" for task in tasks})
    return join_truncated(names, NAMES_SHOWN_MAX)
