"""Watches a run until its container is created or started, or until the run is over."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from dray.cli.console.status_line import StatusLine
from dray.errors import FailedPrecondition
from dray.model import AttemptState
from dray.utils.timeouts import cancel_and_wait
from dray.views import SlotState, Task, WatchKind

if TYPE_CHECKING:
    from dray.cli.context import Context
    from dray.cli.running.preparation import PreparedRun
    from dray.client import Client

PATIENCE_S: Final = 3.0  # a reason that passes sooner is neither shown nor acted on


async def watch_run(client: Client, project: str, name: str) -> AsyncGenerator[Task, None]:
    """Yield the changes of a run's tasks until the run is over."""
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
                if change.task and change.task.slot.service == name and not change.is_deleted:
                    yield change.task
            if reply.is_complete and not exists:
                return


async def wait_for_end(client: Client, project: str, name: str) -> None:
    """Wait until a run is over."""
    async for _ in watch_run(client, project, name):
        pass


async def wait_for_state(
    client: Client, context: Context, run: PreparedRun, name: str, state: AttemptState
) -> Task | None:
    """Return a run's task once it has reached or passed a state; None: the run is over.

    Raises:
        FailedPrecondition: It waits for something that will not happen.
    """
    latest: Task | None = None

    async def watch() -> Task | None:
        nonlocal latest
        async with contextlib.aclosing(watch_run(client, run.project, name)) as tasks:
            async for latest in tasks:
                if latest.observed is not None and latest.observed.state >= state:
                    return latest
        return None

    watching = asyncio.create_task(watch(), name="start of the run")
    checking = asyncio.create_task(_find_failed_dependency(client, run), name="dependencies")
    previous = failure = ""
    try:
        with StatusLine(context.err) as status:
            while not (await asyncio.wait({watching}, timeout=PATIENCE_S))[0]:
                if latest is None or not latest.reason:
                    continue
                if latest.node_id is None and latest.reason == previous:
                    _check_may_start(run, latest, failure)
                if latest.state in (SlotState.PENDING, SlotState.STARTING):
                    status.show(f"{name}: {latest.reason}")
                previous, failure = latest.reason, checking.result() if checking.done() else ""
        return watching.result()
    finally:
        await cancel_and_wait(watching, checking)


def _check_may_start(run: PreparedRun, task: Task, failure: str) -> None:
    is_waiting = task.reason.startswith("waits for ")
    if failure and is_waiting:
        raise FailedPrecondition(
            f"a dependency has failed: {failure}", hint="see `dray logs`, or add --no-deps"
        )
    if run.is_tied_here and not is_waiting:
        raise FailedPrecondition(
            f"--volume mounts a path of this host, where the run cannot start: {task.reason}",
            hint="add `:ro` to send a copy, or use standard input and output",
        )


async def _find_failed_dependency(client: Client, run: PreparedRun) -> str:
    """Wait for the dependencies; return how they have failed, or nothing."""
    if not run.dependencies:
        return ""
    from dray.deploy.rollout.progress import RolloutTracker, WaitOutcome
    from dray.deploy.waiting import list_failure_reasons, wait_for_outcome

    tracker = RolloutTracker(dict(run.dependencies))
    outcome = await wait_for_outcome(client, run.project, tracker, lambda _: None)
    if outcome is WaitOutcome.CONVERGED:
        return ""
    return "; ".join(list_failure_reasons(tracker, outcome) or tracker.unconverged_services())
