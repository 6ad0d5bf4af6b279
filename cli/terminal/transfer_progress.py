"""Displays the progress of a backup, restore or copy on one status line."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Self

from dray.cli.terminal.status_line import StatusLine
from dray.cli.views.backups import format_progress
from dray.clock import SystemClock
from dray.utils.terminal_text import can_redraw

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.views import TransferProgress


LOG_INTERVAL_S: Final = 10.0  # between lines when the output is no terminal


class TransferDisplay:
    """A status line for one operation. In a log, short operations leave no line."""

    def __init__(self, context: Context, subject: str) -> None:
        """Show nothing yet."""
        self._stream = context.err
        self._line = StatusLine(context.err)
        self._subject = subject
        self._clock = SystemClock()
        self._shown_s = self._clock.monotonic_s()

    def __enter__(self) -> Self:
        """Return the display."""
        return self

    def __exit__(self, *_: object) -> None:
        """Clear it."""
        self.clear()

    def show(self, progress: TransferProgress | None) -> None:
        """Show a response's progress; if it has none, make room for printing its result."""
        now_s = self._clock.monotonic_s()
        if progress is None:
            self.clear()
        elif can_redraw(self._stream) or now_s - self._shown_s >= LOG_INTERVAL_S:
            self._shown_s = now_s
            self._line.show(f"{self._subject}: {format_progress(progress)}")

    def clear(self) -> None:
        """Erase the line on a terminal."""
        self._line.__exit__(None, None, None)
        self._line = StatusLine(self._stream)
