"""Waits until a project is gone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

from dray.errors import FailedPrecondition, NotFound

if TYPE_CHECKING:
    from dray.cli.context import Context
    from dray.client import Client

__all__ = ["after_removal", "until_ended", "until_gone"]

_LOOK_AGAIN_S: Final = 0.5

T = TypeVar("T")


async def after_removal(
    client: Client,
    context: Context,
    project: str,
    timeout_s: float,
    call: Callable[[], Awaitable[T]],
) -> T:
    """Return what a call answers; one that comes while the project is being removed waits.

    Args:
        client: A client of the cluster.
        context: Told that there is something to wait for.
        project: The project.
        timeout_s: How long its removal is waited for.
        call: Asks for the project again; called again when the last one is gone.

    Raises:
        FailedPrecondition: The call was refused for another reason, or the project is still there.
    """
    try:
        return await call()
    except FailedPrecondition as refused:
        if not await _is_going(client, project):
            raise
        context.warn(f"project {project} is being removed: waiting for that")
        try:
            async with asyncio.timeout(timeout_s):
                await until_gone(client, project)
        except TimeoutError:
            raise refused from None
    return await call()


async def _is_going(client: Client, project: str) -> bool:
    """Return whether a project is being removed, or has gone just now."""
    try:
        found = (await client.get_project(project)).project
    except NotFound:
        return True
    return found is not None and found.is_removing


async def until_gone(
    client: Client, project: str, say: Callable[[str], None] = lambda _: None
) -> None:
    """Wait for the project's end: a watch tells it, or that it was gone before.

    Args:
        client: The cluster.
        project: The project.
        say: Gets what is waited for.
    """
    from dray.cli.views.text import counted
    from dray.views import WatchKind

    is_there = False
    async for reply in client.watch([WatchKind.PROJECT], project, is_patient=True):
        if reply.is_reset:
            is_there = False
        for change in reply.changes:
            if change.project is not None and change.is_deleted:
                return
            if change.project is not None:
                is_there = True
                left = sum(each.count for each in change.project.slots)
                what = f"{counted(left, 'container')} still stopping" if left else "cleaning up"
                say(f"project {project}: {what}")
        if reply.is_complete and not is_there:
            return


async def until_ended(
    client: Client, project: str, services: list[str], say: Callable[[str], None]
) -> None:
    """Wait until no task of removed services is left; the arguments are those of `until_gone`."""
    from dray.cli.views.text import counted
    from dray.clock import SystemClock

    while True:
        tasks = (await client.list_tasks(project)).tasks
        left = sum(task.slot.service in services for task in tasks if task.task_id is not None)
        if not left:
            return
        say(f"{', '.join(services)}: {counted(left, 'container')} still stopping")
        await SystemClock().sleep(_LOOK_AGAIN_S)
