"""Waits until a removed project or the tasks of removed services are gone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from dray.errors import FailedPrecondition, NotFound

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.options import DeployOutput


_POLL_INTERVAL_S: Final = 0.5


async def retry_after_removal[T](
    client: Client,
    output: DeployOutput,
    project: str,
    timeout_s: float,
    call: Callable[[], Awaitable[T]],
) -> T:
    """Make a call; if it fails because the project is being removed, wait and retry once.

    Args:
        timeout_s: How long to wait for the removal.
        call: The call that creates or changes the project.

    Raises:
        FailedPrecondition: The call was refused for another reason, or the project still exists.
    """
    try:
        return await call()
    except FailedPrecondition as refused:
        try:
            summary = (await client.get_project(project)).project
        except NotFound:  # it has gone just now, or has never existed
            return await call()
        if summary is None or not summary.is_removing:
            raise
        output.warn(f"project {project} is being removed: waiting for that")
        try:
            async with asyncio.timeout(timeout_s):
                await wait_until_project_gone(client, project)
        except TimeoutError:
            raise refused from None
    return await call()


async def wait_until_project_gone(
    client: Client, project: str, report: Callable[[str], None] = lambda _: None
) -> None:
    """Watch a project until it no longer exists."""
    from dray.views import WatchKind
    from dray.views.text import pluralize

    exists = False
    async for reply in client.watch([WatchKind.PROJECT], project, is_patient=True):
        if reply.is_reset:
            exists = False
        for change in reply.changes:
            if change.project is not None and change.is_deleted:
                return
            if change.project is not None:
                exists = True
                left = sum(slot.count for slot in change.project.slots)
                what = f"{pluralize(left, 'container')} still stopping" if left else "cleaning up"
                report(f"project {project}: {what}")
        if reply.is_complete and not exists:
            return


async def wait_until_tasks_gone(
    client: Client, project: str, services: list[str], report: Callable[[str], None]
) -> None:
    """Wait until no task of removed services is left; see `wait_until_project_gone`."""
    from dray.clock import SystemClock
    from dray.views.text import pluralize

    while True:
        # An ended task counts as a user of its volumes until the leader has forgotten it.
        tasks = (await client.list_tasks(project, with_ended=True)).tasks
        left = sum(task.slot.service in services for task in tasks if task.task_id is not None)
        if not left:
            return
        report(f"{', '.join(services)}: {pluralize(left, 'container')} still stopping")
        await SystemClock().sleep(_POLL_INTERVAL_S)
