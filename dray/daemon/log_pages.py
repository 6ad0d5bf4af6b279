"""Selects the log lines nearest to a time, in bounded memory.

A page never divides the lines of one time, so a time alone says where the next page begins,
whatever containers have come or gone. A node selects its own lines and adds the nearest one that
it leaves out. The leader selects from those of all nodes, and so learns whether there are more.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Final

from dray.views import LogLine, LogNotice, LogPage

PAGE_LINES_MAX: Final = 5_000  # on each side
PAGE_BYTES_MAX: Final = 2 * 1024 * 1024  # on each side, and again for the lines of one time
END_OF_TIME_NS: Final = 2**63 - 1
_LINE_OVERHEAD_BYTES: Final = 64


class LogWindow:
    """The lines on one side of a time: before it, or from it on.

    Attributes:
        count: The number of lines that fill it.
        at_unix_ns: The time.
        next_line: The nearest line that did not fit; None: all did.
    """

    def __init__(self, at_unix_ns: int, count: int, *, is_before: bool) -> None:
        """Start empty."""
        self.count, self.at_unix_ns, self._is_before = count, at_unix_ns, is_before
        self.next_line: LogLine | None = None
        self._lines_by_time: dict[int, list[LogLine]] = {}
        self._bytes_by_time: dict[int, int] = {}
        self._farthest_first: list[tuple[int, int]] = []  # a heap of negated distances, with times
        self._line_count = self._size_bytes = 0
        self._cut_unix_ns = 0

    def add(self, line: LogLine) -> None:
        """Offer a line; the lines of one container and time come in their order."""
        unix_ns = line.unix_ns
        if (unix_ns < self.at_unix_ns) != self._is_before or self.excludes(unix_ns):
            return
        if unix_ns not in self._lines_by_time:
            self._lines_by_time[unix_ns], self._bytes_by_time[unix_ns] = [], 0
            heapq.heappush(self._farthest_first, (-abs(unix_ns - self.at_unix_ns), unix_ns))
        elif self._bytes_by_time[unix_ns] >= PAGE_BYTES_MAX:  # a line that never ends
            self._cut_unix_ns = unix_ns
            return
        size_bytes = len(line.line) + _LINE_OVERHEAD_BYTES
        self._lines_by_time[unix_ns].append(line)
        self._bytes_by_time[unix_ns] += size_bytes
        self._line_count += 1
        self._size_bytes += size_bytes
        self._drop_farthest()

    def merge(self, other: LogWindow) -> None:
        """Offer the lines of a window at the same time that is at least as large."""
        for line in other.list_lines(with_next=True):
            self.add(line)
        self._cut_unix_ns = max(self._cut_unix_ns, other._cut_unix_ns)

    def _drop_farthest(self) -> None:
        """Drop the lines of the farthest times, as long as the others fill the window."""
        while self._farthest_first:
            unix_ns = self._farthest_first[0][1]
            line_count = self._line_count - len(self._lines_by_time[unix_ns])
            size_bytes = self._size_bytes - self._bytes_by_time[unix_ns]
            if line_count < self.count and size_bytes < PAGE_BYTES_MAX:
                return
            heapq.heappop(self._farthest_first)
            del self._bytes_by_time[unix_ns]
            self.next_line = self._lines_by_time.pop(unix_ns)[0]
            self._line_count, self._size_bytes = line_count, size_bytes

    def excludes(self, unix_ns: int) -> bool:
        """Return whether the window is full of nearer lines."""
        if self.next_line is None:
            return False
        edge_ns = self.next_line.unix_ns
        return unix_ns <= edge_ns if self._is_before else unix_ns >= edge_ns

    def list_lines(self, *, with_next: bool = False) -> list[LogLine]:
        """Return the lines by time, in an order that does not depend on their arrival."""
        lines = [line for group in self._lines_by_time.values() for line in group]
        if with_next and self.next_line is not None:
            lines.append(self.next_line)
        return sorted(lines, key=lambda line: (line.unix_ns, line.task_id, line.attempt))

    def list_notices(self) -> Iterator[LogNotice]:
        """Yield a notice if a line is incomplete."""
        if self._cut_unix_ns in self._lines_by_time:
            size_mib = PAGE_BYTES_MAX >> 20
            yield LogNotice(message=f"a line is cut after {size_mib} MiB; `dray logs` shows all")


def create_windows(page: LogPage) -> tuple[LogWindow, LogWindow]:
    """Return the windows before and from a page's time."""
    at_unix_ns = page.at_unix_ns or END_OF_TIME_NS
    return (
        LogWindow(at_unix_ns, page.lines_before, is_before=True),
        LogWindow(at_unix_ns, page.lines_after, is_before=False),
    )
