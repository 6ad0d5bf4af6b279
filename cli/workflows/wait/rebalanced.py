"""Waits until a rebalancing run has finished moving tasks."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.status_line import StatusLine
from dray.cli.views.rebalancing import RebalanceRunView
from dray.views.text import pluralize

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.names import RequestId
    from dray.views import RebalanceRun


POLL_INTERVAL_S: Final = 0.5


async def wait_for_rebalancing(
    client: Client, context: Context, run_id: RequestId, timeout_s: float
) -> ExitCode:
    """Show a rebalancing run's progress until it ends, then its result."""
    try:
        async with asyncio.timeout(timeout_s):
            with StatusLine(context.err) as line:
                run = await _wait_for_run(client, run_id, line)
    except TimeoutError:
        context.warn(f"not done after {timeout_s:g} s; the cluster continues")
        return ExitCode.TIMED_OUT
    except asyncio.CancelledError:
        context.warn("the cluster continues; `dray cluster rebalance --stop` stops it")
        raise
    if run is None:
        context.warn("another rebalancing was started meanwhile: see `dray events`")
        return ExitCode.REFUSED
    context.print_result(RebalanceRunView(run))
    return ExitCode.ROLLED_BACK if run.failed else ExitCode.CONVERGED


async def _wait_for_run(client: Client, run_id: RequestId, line: StatusLine) -> RebalanceRun | None:
    """Return the run when it has ended; None: another one has taken its place."""
    was_current = False
    while True:
        run = (await client.get_rebalancing()).run
        is_current = run is not None and run.run_id == run_id
        if run is not None and is_current:
            line.show(f"{pluralize(run.moved, 'task')} moved, {len(run.moves)} still moving")
            if run.ended_unix_s:
                return run
        elif was_current:
            return None
        was_current = is_current
        await asyncio.sleep(POLL_INTERVAL_S)
