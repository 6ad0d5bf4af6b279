"""Retries a call that has met the removal of its project."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from dray.deploy.waiting import wait_for_result
from dray.errors import FailedPrecondition, NotFound
from dray.views import WaitGoal, WaitOutcome, WaitQuery

if TYPE_CHECKING:
    from dray.client import Client
    from dray.deploy.options import DeployOutput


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
        query = WaitQuery(project, (), summary.revision, WaitGoal.REMOVED, timeout_s=timeout_s)
        if (await wait_for_result(client, query)).outcome is WaitOutcome.TIMED_OUT:
            raise refused from None
    return await call()
