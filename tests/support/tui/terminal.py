"""A terminal with a program on it: what it shows as text, and keys to type."""

from __future__ import annotations

import codecs
import fcntl
import os
import pty
import re
import select
import struct
import termios
import time
from collections.abc import Callable
from typing import Final

__all__ = ["Terminal"]

READ_BYTES_MAX: Final = 65_536
_PARTS: Final = re.compile(
    r"\x1b\[(?P<numbers>[?\d;]*)(?P<command>[HJKhl])"
    r"|\x1b\[[0-?]*[ -/]*[@-~]|\x1b[P\]][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-~]"
    r"|(?P<control>[\x00-\x1f])|(?P<text>[^\x00-\x1f]+)"
)


class Terminal:
    """As much of a terminal as full-screen programs need that say where they write.

    Attributes:
        slave: The end for the program: its input and output.
    """

    def __init__(self, columns: int = 80, lines: int = 24) -> None:
        """Show nothing yet."""
        self.columns = columns
        self._rows = [" " * columns for _ in range(lines)]
        self._at = (0, 0)  # row, column
        self._master, self.slave = pty.openpty()
        size = struct.pack("HHHH", lines, columns, 0, 0)
        fcntl.ioctl(self.slave, termios.TIOCSWINSZ, size)
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""  # the beginning of an escape sequence

    @property
    def text(self) -> str:
        """What it shows."""
        return "\n".join(row.rstrip() for row in self._rows)

    def close(self) -> None:
        """Hang up."""
        os.close(self._master)
        os.close(self.slave)

    def type(self, keys: str) -> None:
        """Type keys."""
        os.write(self._master, keys.encode())

    def wait(self, is_so: Callable[[str], bool], what: str, *, deadline_s: float = 20.0) -> None:
        """Read what the program writes until its picture is as it should be.

        Raises:
            AssertionError: It has not become so in time; with the picture.
        """
        end_s = time.monotonic() + deadline_s
        while not is_so(self.text):
            left_s = end_s - time.monotonic()
            if not self.read(max(0.0, left_s)):
                raise AssertionError(f"not in {deadline_s:g} s: {what}\n{self.text}")

    def read(self, timeout_s: float) -> bool:
        """Take what the program has written; return whether there was anything in time."""
        if not select.select([self._master], [], [], timeout_s)[0]:
            return False
        self._show(self._decoder.decode(os.read(self._master, READ_BYTES_MAX)))
        return True

    def _show(self, written: str) -> None:
        written = self._rest + written
        last = written.rfind("\x1b")
        is_whole = last < 0 or _PARTS.match(written, last)
        self._rest = "" if is_whole else written[last:]
        for part in _PARTS.finditer(written if is_whole else written[:last]):
            row, column = self._at
            if (text := part["text"]) is not None:
                self._write(text)
            elif part["control"] == "\r":
                self._at = (row, 0)
            elif part["control"] == "\n":
                self._down()
            elif part["command"] == "H":
                numbers = [int(each or 1) for each in (part["numbers"] or "1;1").split(";")]
                self._at = (numbers[0] - 1, (numbers[1] if len(numbers) > 1 else 1) - 1)
            elif part["command"] == "J" or part["numbers"] == "?1049":
                is_rest = part["command"] == "J" and part["numbers"] in ("", "0")
                kept = [*self._rows[:row], self._rows[row][:column]] if is_rest else []
                empty = [""] * (len(self._rows) - len(kept))
                self._rows = [each.ljust(self.columns) for each in kept + empty]
            elif part["command"] == "K":
                self._rows[row] = self._rows[row][:column].ljust(self.columns)

    def _down(self) -> None:
        row, column = self._at
        if row == len(self._rows) - 1:
            self._rows = [*self._rows[1:], " " * self.columns]
        self._at = (min(row + 1, len(self._rows) - 1), column)

    def _write(self, text: str) -> None:
        row, column = self._at
        if row < len(self._rows):
            line = self._rows[row]
            self._rows[row] = (line[:column] + text + line[column + len(text) :])[: self.columns]
        self._at = (row, column + len(text))
