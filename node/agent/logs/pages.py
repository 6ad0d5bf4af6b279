"""Fills the windows of a page from one container's log, reading little beyond them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Final

from dray.daemon.log_pages import END_OF_TIME_NS, LogWindow
from dray.node.agent.logs.sources import LogSource
from dray.node.runtime.interface import LogChunk, LogQuery

# Docker stamps the lines of stdout and stderr before it orders them, and ends a read at the first
# line that is too late. So a read goes this far beyond its window.
_DISORDER_LINES: Final = 64
_DISORDER_NS: Final = 50_000_000
_GROWTH_FACTOR: Final = 4

type OpenLog = Callable[
    [LogSource, LogQuery], contextlib.AbstractAsyncContextManager[AsyncIterator[LogChunk]]
]


async def read_before(window: LogWindow, source: LogSource, times: LogQuery, read: OpenLog) -> None:
    """Add a log's last lines before the window's time, within `times`."""
    if source.archived and window.excludes(source.archived.ended_unix_ns):
        return
    if window.at_unix_ns < END_OF_TIME_NS - _DISORDER_NS:
        times = limit_times(times, None, window.at_unix_ns + _DISORDER_NS)
    if window.next_line is not None:
        times = limit_times(times, window.next_line.unix_ns, None)
    asked = window.count + _DISORDER_LINES
    while True:
        own = LogWindow(window.at_unix_ns, window.count + _DISORDER_LINES // 2, is_before=True)
        received = 0
        async with read(source, replace(times, last_lines=asked)) as chunks:
            async for chunk in chunks:
                own.add(source.to_log_line(chunk))
                received += 1
        if received < asked or own.next_line is not None:
            break
        asked *= _GROWTH_FACTOR  # too many were later, or have one time
    window.merge(own)


async def read_after(window: LogWindow, source: LogSource, times: LogQuery, read: OpenLog) -> None:
    """Add a log's first lines from the window's time on, within `times`."""
    if source.archived and window.excludes(source.archived.started_unix_ns):
        return
    until_ns = window.next_line.unix_ns + _DISORDER_NS if window.next_line else None
    excluded = 0
    async with read(source, limit_times(times, window.at_unix_ns - 1, until_ns)) as chunks:
        async for chunk in chunks:
            window.add(source.to_log_line(chunk))
            if (excluded := excluded + window.excludes(chunk.unix_ns)) > _DISORDER_LINES:
                return


def limit_times(query: LogQuery, since_unix_ns: int | None, until_unix_ns: int | None) -> LogQuery:
    """Return a query whose time range is also within these times."""
    return replace(
        query,
        since_unix_ns=max(filter(None, (query.since_unix_ns, since_unix_ns)), default=None),
        until_unix_ns=min(filter(None, (query.until_unix_ns, until_unix_ns)), default=None),
    )
