"""Waits until a sync has run and its services have converged or failed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.views.git_syncs import format_state
from dray.errors import NotFound
from dray.utils.polling import poll
from dray.views import SyncState

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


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
_TIMEOUT_OUTCOME: Final = (ExitCode.TIMED_OUT, "stopped waiting; see `dray sync ls {}`")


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
    outcome, last_line = None, ""
    notes: tuple[str, ...] = ()
    await client.clock.sleep(_POLL_INTERVAL_S)
    async for _ in poll(client.clock, _POLL_INTERVAL_S, timeout_s - _POLL_INTERVAL_S):
        reply = await client.list_syncs(project)
        if reply.header.store_revision < store_revision:
            continue
        if not reply.syncs:
            raise NotFound(f"the sync of {project} was removed")
        sync = reply.syncs[0]
        has_commit = sync.head_commit and sync.state not in (SyncState.PENDING, SyncState.ERROR)
        line = f"{project}: {format_state(sync)}"
        line += f" (commit {sync.head_commit[:8]})" if has_commit else ""
        if line != last_line:
            print(last_line := line, file=context.out, flush=True)
        notes = (*(f"warning: {text}" for text in sync.warnings), *sync.problems, *sync.drift)
        outcome = _OUTCOME_BY_STATE.get(sync.state)
        if is_forced and sync.state is SyncState.ERROR:
            outcome = _FORCE_ERROR_OUTCOME
        if outcome is not None:
            break
    status, next_step = outcome or _TIMEOUT_OUTCOME
    for note in filter(None, (*notes, next_step.format(project))):
        context.warn(note)
    return status
