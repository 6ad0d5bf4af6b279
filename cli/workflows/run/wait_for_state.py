"""Watches a run until its container is created or started, or until the run is over."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.status_line import StatusLine
from dray.errors import FailedPrecondition
from dray.model import AttemptState, DependencyCondition, Health
from dray.utils.timeouts import cancel_and_wait
from dray.views import SlotState, Task, WatchKind

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.workflows.run.preparation import AwaitedDependency, PreparedRun
    from dray.client import Client

ATTEMPTS_MAX: Final = 3  # of a dependency that is retried
PATIENCE_S: Final = 3.0  # a reason that passes sooner is neither shown nor acted on


async def _watch_tasks(client: Client, project: str, name: str) -> AsyncGenerator[Task]:
    """Yield the changes of a project's tasks until a run is over."""
    kinds, exists = (WatchKind.SERVICE, WatchKind.TASK), False
    replies = client.watch(kinds, project, is_patient=True, with_environment=False)
    async with contextlib.aclosing(replies):
        async for reply in replies:
            exists = exists and not reply.is_reset
            for change in reply.changes:
                if change.service is not None and change.service.record.spec.name == name:
                    if change.is_deleted:
                        return
                    exists = True
                if change.task and not change.is_deleted:
                    yield change.task
            if reply.is_complete and not exists:
                return


async def wait_for_end(client: Client, project: str, name: str) -> None:
    """Wait until a run is over."""
    async for _ in _watch_tasks(client, project, name):
        pass


async def wait_for_state(
    client: Client, context: Context, run: PreparedRun, name: str, state: AttemptState
) -> Task | None:
    """Return a run's task once it has reached or passed a state; None: the run is over.

    Raises:
        FailedPrecondition: It waits for something that will not happen.
    """
    latest: Task | None = None
    previous = failure = ""

    async def watch() -> Task | None:
        nonlocal latest, failure
        async with contextlib.aclosing(_watch_tasks(client, run.project, name)) as tasks:
            async for task in tasks:
                if task.slot.service == name:
                    latest = task
                    if task.observed is not None and task.observed.state >= state:
                        return task
                elif any(_has_failed(task, dependency) for dependency in run.dependencies):
                    failure = f"{task.slot.service}: {task.reason or 'it does not become healthy'}"
        return None

    watching = asyncio.create_task(watch(), name="start of the run")
    try:
        with StatusLine(context.err) as status:
            while not (await asyncio.wait({watching}, timeout=PATIENCE_S))[0]:
                if latest is None or not latest.reason:
                    continue
                if latest.node_id is None and latest.reason == previous:
                    _check_may_start(run, latest, failure)
                if latest.state in (SlotState.PENDING, SlotState.STARTING):
                    status.show(f"{name}: {latest.reason}")
                previous = latest.reason
        return watching.result()
    finally:
        await cancel_and_wait(watching)


def _check_may_start(run: PreparedRun, task: Task, failure: str) -> None:
    if failure and task.is_queued:
        raise FailedPrecondition(
            f"a dependency has failed: {failure}", hint="see `dray logs`, or add --no-deps"
        )
    if run.is_tied_here and not task.is_queued:
        raise FailedPrecondition(
            f"the run mounts a path of this host, where it cannot start: {task.reason}",
            hint="add `:ro` to send a copy, or use standard input and output",
        )


def _has_failed(task: Task, dependency: AwaitedDependency) -> bool:
    """Return whether a task shows that a dependency will not meet its condition."""
    if task.slot.service != dependency.service or task.is_stopping:
        return False
    if 0 < (task.runs_revision or task.service_revision) < dependency.revision:
        return False
    attempt = task.observed
    if attempt is None:
        return task.state is SlotState.FAILED
    if attempt.state in (AttemptState.FAILED, AttemptState.REJECTED):
        if not attempt.next_attempt_unix_s:
            return True
        is_met = dependency.condition is DependencyCondition.STARTED and attempt.started_unix_s
        return not is_met and attempt.attempt >= ATTEMPTS_MAX
    return dependency.condition is DependencyCondition.HEALTHY and (
        attempt.health is Health.UNHEALTHY
        or (attempt.state is AttemptState.COMPLETED and not attempt.next_attempt_unix_s)
        or (attempt.state is AttemptState.RUNNING and attempt.health is Health.NONE)
    )
