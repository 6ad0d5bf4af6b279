"""Keeps the end of a build's log, and lets readers continue where they have stopped."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from typing import Final, Self

from dray.scheduler.store.core.build_records import BuildLogRecord

_CHARACTERS_MAX: Final = 200_000
_STORED_BYTES_MAX: Final = 24_576
_GAP_NOTE: Final = "dray: earlier lines were dropped\n"


@dataclass(slots=True)
class BuildLog:
    """The last lines of a build; `offset` counts the characters before them."""

    started_unix_s: float
    offset: int = 0
    text: str = ""

    @classmethod
    def from_record(cls, record: BuildLogRecord) -> Self:
        """Return a stored log."""
        text = zlib.decompress(record.compressed).decode()
        return cls(record.started_unix_s, record.offset, text)

    def to_record(self) -> BuildLogRecord:
        """Return as much of the log's end as may be stored."""
        kept = BuildLog(self.started_unix_s, self.offset, self.text)
        while len(compressed := zlib.compress(kept.text.encode())) > _STORED_BYTES_MAX:
            kept.truncate(len(kept.text) * 2 // 3)
        return BuildLogRecord(kept.started_unix_s, kept.offset, compressed)

    def append(self, lines: str) -> None:
        """Add whole lines."""
        self.text += lines if lines.endswith("\n") else f"{lines}\n"
        self.truncate(_CHARACTERS_MAX)

    def truncate(self, characters_max: int) -> None:
        """Drop the first lines, so that the others fit."""
        if (excess := len(self.text) - characters_max) > 0:
            start = self.text.index("\n", excess - 1) + 1
            self.offset, self.text = self.offset + start, self.text[start:]

    def read(self, cursor: str) -> tuple[str, str]:
        """Return the text after a cursor, and the next cursor. Any other cursor means the start."""
        build, _, digits = cursor[:40].partition("/")
        is_own = build == repr(self.started_unix_s) and digits.isdecimal()
        start = (int(digits) if is_own else 0) - self.offset
        text = self.text[start:] if start >= 0 else _GAP_NOTE + self.text
        return text, f"{self.started_unix_s!r}/{self.offset + len(self.text)}"
