"""Reports the written data that lacks the protection which was asked for."""

from __future__ import annotations

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.utils.terminal_text import escape_line
from dray.views import GetProtectionResponse


def report_unprotected(context: Context, reply: GetProtectionResponse) -> ExitCode:
    """Print each gap that the scheduler counts as a failure, and return the exit status."""
    if not reply.unprotected_count:
        return ExitCode.CONVERGED
    context.out.flush()
    count = reply.unprotected_count
    print(
        f"error: data lacks the protection that was asked for ({count} in all):", file=context.err
    )
    for data in reply.data:
        for gap in data.unaccepted_gaps:
            print(escape_line(f"  {data.project}/{data.volume}: {gap}"), file=context.err)
    return ExitCode.REFUSED
