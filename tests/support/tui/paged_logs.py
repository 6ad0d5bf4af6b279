"""Answers log queries from a list of lines, with the leader's own paging and marking."""

from __future__ import annotations

from dray.daemon.log_pages import create_windows
from dray.daemon.log_search import LinePattern, build_text_pattern
from dray.scheduler.features.containers.log_merge import _find_edges, _mark_matches
from dray.views import LogLine, LogQuery, StreamLogsResponse
from tests.support.builders import a_slot, task_id


def number_lines(count: int, start_unix_s: float) -> list[LogLine]:
    """Return a line a second; that in the middle is an error."""
    return [
        LogLine(
            *(task_id(1), a_slot(1), 1, (int(start_unix_s) + number) * 10**9 + 7),
            line=b"request %d %s" % (number, b"`Timeout` (db)" if number == count // 2 else b"ok"),
        )
        for number in range(count)
    ]


def answer_query(query: LogQuery, lines: list[LogLine]) -> StreamLogsResponse:
    """Return the selected lines in one response."""
    pattern = LinePattern(build_text_pattern(query.search) if query.search else query.grep)
    since_ns, until_ns = (query.since_unix_s or 0) * 1e9, (query.until_unix_s or 1e18) * 1e9
    lines = [line for line in lines if since_ns <= line.unix_ns <= until_ns]
    lines = [line for line in lines if pattern.find_lines(line.line + b"\n")]
    edges = (0, 0)
    if query.page is not None:
        before, after = create_windows(query.page)
        for line in lines:
            before.add(line)
            after.add(line)
        lines, edges = before.list_lines() + after.list_lines(), _find_edges(query, before, after)
    reply = StreamLogsResponse(lines=tuple(lines), older_unix_ns=edges[0], newer_unix_ns=edges[1])
    return _mark_matches(reply, pattern)
