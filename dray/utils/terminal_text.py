"""Keeps control characters in users' text from reaching a terminal.

Commands write through `escape_stream`. Code that styles its output escapes the text itself, and
writes to `get_raw_stream`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final, TextIO, cast

# C0 without tab and newline, DEL, C1, line and paragraph separators, and bidirectional controls.
_CONTROL_PATTERN: Final = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
)
_ESCAPE_SEQUENCES: Final = re.compile(  # control sequences of terminals (ECMA-48)
    r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-~]"
)


def to_plain_text(text: str) -> str:
    """Return a program's output without colours, and with spaces for other control characters."""
    plain = _ESCAPE_SEQUENCES.sub("", text)
    return "".join(char if char.isprintable() else " " for char in plain)


def has_controls(text: str) -> bool:
    """Return whether `escape_controls` would change a text."""
    return _CONTROL_PATTERN.search(text) is not None


def escape_controls(text: str) -> str:
    """Replace control characters with JSON's escapes, so that a JSON text keeps its meaning."""
    if text.isprintable():
        return text
    return _CONTROL_PATTERN.sub(lambda match: f"\\u{ord(match[0]):04x}", text.replace("\r\n", "\n"))


def escape_line(text: str) -> str:
    """Escape a text that must stay on one line."""
    return escape_controls(text).replace("\n", " ").replace("\t", " ")


class _EscapingStream:
    def __init__(self, stream: TextIO, progress: str) -> None:
        self.raw_stream = stream
        self.progress = progress

    def write(self, text: str) -> int:
        self.raw_stream.write(escape_controls(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.raw_stream.writelines(map(escape_controls, lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.raw_stream, name)


def escape_stream(stream: TextIO, progress: str = "auto") -> TextIO:
    """Return a stream that escapes control characters; a pipe may lead to a terminal too.

    Args:
        progress: "plain" or "quiet" limits the progress displays that write to the stream.
    """
    return cast("TextIO", _EscapingStream(get_raw_stream(stream), progress))


def get_raw_stream(stream: TextIO) -> TextIO:
    """Return the stream behind one that escapes, and any other stream as it is."""
    return getattr(stream, "raw_stream", stream)


def can_redraw(stream: TextIO) -> bool:
    """Return whether progress is redrawn in place on a stream."""
    return stream.isatty() and getattr(stream, "progress", "") not in ("plain", "quiet")


def hides_progress(stream: TextIO) -> bool:
    """Return whether the user wants no progress on a stream."""
    return getattr(stream, "progress", "") == "quiet"
