"""Draws the TUI's first frames directly, while the slow Textual import is still running."""

from __future__ import annotations

import os
import sys
import termios
from types import TracebackType
from typing import Final, Self

from dray.cli.dashboard.core.styled_text import to_ansi
from dray.cli.tui.core.frame import render_frame
from dray.cli.tui.core.input_handling import Session
from dray.clock import SystemClock

ENTER_ALTERNATE_SCREEN: Final = "\x1b[?1049h\x1b[?25l"  # and hide the cursor
LEAVE_ALTERNATE_SCREEN: Final = "\x1b[?25h\x1b[?1049l"
CURSOR_HOME: Final = "\x1b[H"


class StartupScreen:
    """Owns the terminal until Textual takes over; keys pressed meanwhile stay buffered."""

    def __init__(self, session: Session, *, is_color: bool) -> None:
        """Show a session."""
        self._session = session
        self._is_color = is_color
        self._clock = SystemClock()
        self._stream = sys.__stderr__  # as Textual does
        self._last_drawn_state: object = None
        self._is_terminal_released = False

    def __enter__(self) -> Self:
        self._saved_termios = termios.tcgetattr(sys.stdin.fileno())
        quiet = termios.tcgetattr(sys.stdin.fileno())
        quiet[3] &= ~(termios.ECHO | termios.ICANON)
        termios.tcsetattr(sys.stdin.fileno(), termios.TCSANOW, quiet)
        self._write(ENTER_ALTERNATE_SCREEN)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._is_terminal_released:
            self.release_terminal()
            self._write(LEAVE_ALTERNATE_SCREEN)

    def release_terminal(self) -> None:
        """Restore the terminal's mode for Textual, which saves and restores it itself."""
        self._is_terminal_released = True
        termios.tcsetattr(sys.stdin.fileno(), termios.TCSANOW, self._saved_termios)

    def draw(self) -> None:
        """Show the session, if there is something new."""
        assert self._stream is not None
        size = os.get_terminal_size(self._stream.fileno())
        cluster, now_s = self._session.cluster, self._clock.unix_s()
        shown = cluster.change_counter, size, cluster.staleness_warning(now_s)
        if self._last_drawn_state == shown or not size.columns:
            return
        self._last_drawn_state = shown
        self._session.refresh()
        lines = render_frame(self._session, size.columns, size.lines, now_s)
        self._write(
            CURSOR_HOME + "\r\n".join(to_ansi(line, is_color=self._is_color) for line in lines)
        )

    def _write(self, text: str) -> None:
        assert self._stream is not None
        self._stream.write(text)
        self._stream.flush()
