"""Defines the exit statuses of `dray` and maps errors to them."""

from __future__ import annotations

import enum

from dray.errors import DrayError, ErrorCode, UsageError


class ExitCode(enum.IntEnum):
    """The exit statuses that scripts can rely on."""

    CONVERGED = 0
    """The requested state was reached."""
    REFUSED = 1
    """The command failed: the request was invalid, or the cluster or environment refused it."""
    USAGE = 2
    """The command line or the CLI's settings are wrong; nothing was sent."""
    ROLLED_BACK = 3
    """The change failed and was rolled back."""
    TIMED_OUT = 4
    """The wait timed out; the change continues in the cluster."""
    INTERRUPTED = 130
    """Ctrl-C, as shells count it: 128 + SIGINT."""
    OUTPUT_CLOSED = 141
    """The reader closed standard output (`dray ps | head`): 128 + SIGPIPE."""


def exit_code_of(error: DrayError) -> ExitCode:
    """Return the exit status for an error."""
    if isinstance(error, UsageError):
        return ExitCode.USAGE
    if error.code is ErrorCode.DEADLINE_EXCEEDED:
        return ExitCode.TIMED_OUT
    return ExitCode.REFUSED
