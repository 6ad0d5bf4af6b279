"""Displays a single status line that says what a command is waiting for."""

from __future__ import annotations

import os
from typing import Final, TextIO

from dray.utils.terminal_text import can_redraw, escape_line, get_raw_stream, hides_progress

_CLEAR_LINE: Final = "\r\x1b[K"  # carriage return, then erase the line


class StatusLine:
    """A line that is overwritten in place on a terminal; elsewhere each update is a new line."""

    def __init__(self, stream: TextIO) -> None:
        """Write to a stream; nothing yet."""
        self._stream = get_raw_stream(stream)
        self._is_terminal = can_redraw(stream)
        self._is_hidden = hides_progress(stream)
        self._current_text = ""

    def __enter__(self) -> StatusLine:
        """Return the line."""
        return self

    def __exit__(self, *_: object) -> None:
        """Clear it."""
        if self._is_terminal and self._current_text:
            self._stream.write(_CLEAR_LINE)
            self._stream.flush()

    def show(self, text: str) -> None:
        """Show a text, unless it is there already."""
        text = escape_line(text)
        if self._is_hidden or text == self._current_text:
            return
        self._current_text = text
        if self._is_terminal:
            columns = os.get_terminal_size(self._stream.fileno()).columns
            self._stream.write(f"{_CLEAR_LINE}{text[: columns - 1]}")
        else:
            self._stream.write(f"{text}\n")
        self._stream.flush()
