"""Decodes container log lines and formats them with a slot prefix and a timestamp."""

from __future__ import annotations

import codecs
import zlib
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Final, TypeAlias

from dray.cli.views.text import format_timestamp

if TYPE_CHECKING:
    from dray.names import TaskId
    from dray.views import LogLine, LogStream


_LogSource: TypeAlias = "tuple[TaskId, int, LogStream | None]"
_Utf8Decoder: Final = codecs.getincrementaldecoder("utf-8")
_PREFIX_ANSI_COLORS: Final = (
    36,
    33,
    32,
    35,
    34,
    96,
    93,
    92,
    95,
    94,
)  # of terminals; red is for errors
_PREFIX_WIDTH_MIN: Final = 12  # characters: short names line up


class LogLineDecoder:
    """Decodes log lines as UTF-8; Docker splits long lines anywhere, even within a character."""

    def __init__(self) -> None:
        """Start without partial lines."""
        self._decoders_of_partial_lines: dict[_LogSource, codecs.IncrementalDecoder] = {}

    def decode(self, line: LogLine) -> str:
        """Return the text of a line, or of one part of it."""
        source = _source_of(line)
        decoder = self._decoders_of_partial_lines.pop(source, None) or _Utf8Decoder("replace")
        if line.is_partial:
            self._decoders_of_partial_lines[source] = decoder
        return decoder.decode(line.line, not line.is_partial)

    def split_at_matches(self, line: LogLine) -> list[str]:
        """Return a line's text in pieces; every second one is a match of the search."""
        if not line.matches:
            return [self.decode(line)]
        offsets = (0, *(at for match in line.matches for at in (match.start, match.end)), None)
        return [line.line[start:end].decode(errors="replace") for start, end in pairwise(offsets)]


def _source_of(line: LogLine) -> _LogSource:
    return line.task_id, line.attempt, line.stream


def _name_source(line: LogLine) -> str:
    return f"{line.slot.service}.{line.slot.slot}" if line.slot else line.task_id[:8]


class LogLineFormatter:
    """Formats log lines, each prefixed with its slot in a colour that is stable per slot."""

    def __init__(
        self,
        *,
        has_prefix: bool,
        has_time: bool,
        is_color: bool,
        is_time_exact: bool = False,
        container_names: Mapping[str, str] | None = None,
    ) -> None:
        """Choose what comes before a line.

        Args:
            is_time_exact: The time has nanoseconds, so that it names one line.
            container_names: The `container_name` of the services that have one, if the prefix and
                the time are to be written as Compose does. The caller may add to it later.
        """
        self._is_compose = is_compose = container_names is not None
        self._container_names = {} if container_names is None else container_names
        self._shows_prefix = has_prefix
        self._shows_timestamps = has_time
        self._is_color = is_color
        self._is_time_exact = is_time_exact or is_compose
        self._prefix_width = 0 if is_compose else _PREFIX_WIDTH_MIN
        self._unterminated_line_source: _LogSource | None = (
            None  # the source of an unterminated line
        )
        self._decoder = LogLineDecoder()

    def widen_prefix(self, lines: Iterable[LogLine]) -> None:
        """Make the prefix as wide as the longest name of these lines, so that they line up."""
        self._prefix_width = max([self._prefix_width, *(len(self._name(line)) for line in lines)])

    def _name(self, line: LogLine) -> str:
        if not (self._is_compose and line.slot):
            return _name_source(line)
        service, number = line.slot.service, line.slot.slot
        return (number == 1 and self._container_names.get(service)) or f"{service}-{number}"

    def format_line(self, line: LogLine) -> str:
        """Format a line; the parts of one long line are joined, and matches are inverted.

        A process's last output may lack a newline.
        """
        source, pieces = _source_of(line), self._decoder.split_at_matches(line)
        pieces[1::2] = (f"\x1b[7m{match}\x1b[27m" for match in pieces[1::2])
        body = "".join(pieces)
        head = ""
        if self._unterminated_line_source != source:
            head = ("\n" if self._unterminated_line_source else "") + self._format_prefix(line)
        if line.is_partial:
            self._unterminated_line_source = source
            return head + body
        self._unterminated_line_source = None
        return f"{head}{body}\n"

    def _format_prefix(self, line: LogLine) -> str:
        head = ""
        if self._shows_prefix:
            name = self._name(line)
            self._prefix_width = max(self._prefix_width, len(name))
            head = f"{name:<{self._prefix_width + self._is_compose}} | "
            if self._is_color:
                color = _PREFIX_ANSI_COLORS[zlib.crc32(name.encode()) % len(_PREFIX_ANSI_COLORS)]
                head = f"\x1b[{color}m{head}\x1b[0m"
        if self._shows_timestamps and self._is_time_exact:
            seconds, nanoseconds = divmod(line.unix_ns, 10**9)
            head += f"{format_timestamp(seconds).removesuffix('000Z')}{nanoseconds:09}Z "
        elif self._shows_timestamps:
            head += f"{format_timestamp(line.unix_ns / 1e9)} "
        return head
