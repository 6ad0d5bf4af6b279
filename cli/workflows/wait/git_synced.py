"""Waits until a sync has run and its services have converged or failed, and prints its builds."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, TextIO

from dray.cli.base.exit_status import ExitCode
from dray.cli.views.git_syncs import format_state
from dray.errors import NotFound
from dray.utils.polling import poll
from dray.utils.terminal_text import hides_progress, to_plain_text
from dray.views import BuildState, SyncState

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import GetBuildLogResponse


_POLL_INTERVAL_S: Final = 0.25
# The states that end the wait, with their exit status and the next step.
_OUTCOME_BY_STATE: Final = {
    SyncState.SYNCED: (ExitCode.CONVERGED, ""),
    SyncState.PAUSED: (ExitCode.REFUSED, "`dray sync resume {}` deploys the branch"),
    SyncState.DRIFTED: (ExitCode.REFUSED, "`dray sync run --force {}` overwrites manual changes"),
    SyncState.ERROR: (ExitCode.REFUSED, "the sync keeps trying; `dray sync rm {}` removes it"),
    SyncState.FAILED: (ExitCode.REFUSED, "see `dray ps -p {}`"),
    SyncState.ROLLED_BACK: (ExitCode.ROLLED_BACK, "push a fix, or run `dray sync run --force {}`"),
}
_FORCE_ERROR_OUTCOME: Final = (
    ExitCode.REFUSED,
    "--force is not retried; fix the cause, then run `dray sync run --force {}`",
)
_BUILD_ERROR_OUTCOME: Final = (ExitCode.REFUSED, "push a fix, or retry with `dray sync run {}`")
_TIMEOUT_OUTCOME: Final = (ExitCode.TIMED_OUT, "stopped waiting; see `dray sync ls {}`")


async def print_build_log(
    client: Client, context: Context, project: str, *, follows: bool
) -> ExitCode:
    """Print the log of a sync's latest build; with `follows`, until it ends."""
    cursor = ""
    async for _ in poll(client.clock, _POLL_INTERVAL_S, math.inf):
        reply = await _print_new_lines(client, project, cursor, context.out)
        if (build := reply.build) is None:
            context.warn(f"the sync of {project} has built nothing")
            return ExitCode.CONVERGED
        if not follows or build.state is not BuildState.RUNNING:
            break
        cursor = reply.cursor
    assert build is not None
    context.warn(f"build of commit {build.commit[:8]}: {build.state.name.lower()}")
    is_unsuccessful = follows and build.state is not BuildState.SUCCEEDED
    return ExitCode.REFUSED if is_unsuccessful else ExitCode.CONVERGED


async def _print_new_lines(
    client: Client, project: str, cursor: str, stream: TextIO
) -> GetBuildLogResponse:
    reply = await client.get_build_log(project, cursor)
    for line in reply.text.splitlines():
        print(to_plain_text(line), file=stream, flush=True)
    return reply


async def wait_for_sync(
    client: Client,
    context: Context,
    project: str,
    store_revision: int,
    timeout_s: float,
    *,
    is_forced: bool = False,
) -> ExitCode:
    """Print the states of a sync from `store_revision` on, until one is final."""
    outcome, last_line, cursor = None, "", ""
    shown_build = None  # the last one that is printed whole, or that has ended before this wait
    is_first = True
    notes: tuple[str, ...] = ()
    await client.clock.sleep(_POLL_INTERVAL_S)
    async for _ in poll(client.clock, _POLL_INTERVAL_S, timeout_s - _POLL_INTERVAL_S):
        reply = await client.list_syncs(project)
        if reply.header.store_revision < store_revision:
            continue
        if not reply.syncs:
            raise NotFound(f"the sync of {project} was removed")
        sync = reply.syncs[0]
        is_building = sync.build is not None and sync.build.state is BuildState.RUNNING
        if is_first and not is_building:
            shown_build = sync.build
        is_first = False
        if (is_building or sync.build != shown_build) and not hides_progress(context.err):
            cursor = (await _print_new_lines(client, project, cursor, context.err)).cursor
            shown_build = sync.build
        has_commit = sync.head_commit and sync.state not in (SyncState.PENDING, SyncState.ERROR)
        line = f"{project}: {format_state(sync)}"
        line += f" (commit {sync.head_commit[:8]})" if has_commit else ""
        if line != last_line:
            print(last_line := line, file=context.out, flush=True)
        notes = (*(f"warning: {text}" for text in sync.warnings), *sync.problems, *sync.drift)
        outcome = _OUTCOME_BY_STATE.get(sync.state)
        if is_forced and sync.state is SyncState.ERROR:
            outcome = _FORCE_ERROR_OUTCOME
        failed = sync.build.commit if sync.build and sync.build.problem else None
        if sync.state is SyncState.ERROR and failed == sync.head_commit:
            outcome = _BUILD_ERROR_OUTCOME
        if outcome is not None:
            break
    status, next_step = outcome or _TIMEOUT_OUTCOME
    for note in filter(None, (*notes, next_step.format(project))):
        context.warn(note)
    return status
