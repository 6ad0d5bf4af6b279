"""Loads the panels of the logs page: its filter, and one page of lines."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import replace
from typing import Final, NamedTuple

from dray.cli.base.times import format_time_ns
from dray.cli.dashboard.page_loaders import PageDataSources, build_log_page
from dray.cli.views.log_lines import LogLineDecoder
from dray.cli.web.panel_values import Values, get_objects
from dray.cli.web.parameters import Selection
from dray.client import Client
from dray.errors import Unimplemented
from dray.views import LogLine, LogNotice, LogQuery, StreamLogsResponse

LOG_LINES_MAX: Final = 200  # of one page; every node sends up to as many for each poll
LOG_LINE_LENGTH_MAX: Final = 4_000  # characters
NOTICES_MAX: Final = 10
_CONTEXT_LENGTH: Final = 200  # characters before a long line's first match
_NO_PAGES_NOTICE: Final = LogNotice(
    message="Only the newest lines can be shown until the leader is upgraded."
)


class ShownLine(NamedTuple):
    """A log line, its exact time for a link, and its text, of which every second piece matches."""

    line: LogLine
    at: str
    pieces: list[str]


async def load_filter(sources: PageDataSources, selection: Selection) -> Values:
    """List the projects, and the services of the chosen one."""
    objects = get_objects(sources)
    records = (service.record for service in objects.services.values())
    services = {record.spec.name for record in records if record.project == selection.project}
    return {
        "projects": sorted({*objects.projects, selection.project} - {""}),
        "services": sorted({*services, selection.service} - {""}),
    }


async def load_lines(sources: PageDataSources, selection: Selection) -> Values:
    """Read the lines at the selected time, else from the range's start, else the newest."""
    time, side = selection.at, selection.side
    if selection.since and not time:
        time, side = str(selection.since), "after"
    page = build_log_page(time, side, LOG_LINES_MAX)
    query = LogQuery(
        selection.project,
        (selection.service,) if selection.service else (),
        (selection.slot,) if selection.slot else (),
        since_unix_s=selection.since or None,
        until_unix_s=selection.until or None,
        previous=bool(selection.previous),
        revision=selection.revision or None,
        grep=selection.search if selection.pattern else "",
        search="" if selection.pattern else selection.search,
        page=page,
        with_matches=True,
    )
    replies = await _fetch_page(sources.client, query)
    decoder = LogLineDecoder()
    lines = [
        ShownLine(line, format_time_ns(line.unix_ns), [*_truncate(decoder.split_at_matches(line))])
        for reply in replies
        for line in reply.lines
    ]
    older_ns = max(reply.older_unix_ns for reply in replies)
    newer_ns = max(reply.newer_unix_ns for reply in replies)
    later = (number for number, shown in enumerate(lines) if shown.line.unix_ns >= page.at_unix_ns)
    return {
        "lines": lines,
        "first_number": next(later, None) if page.lines_after else None,
        "is_around": bool(page.lines_before and page.lines_after),
        "notices": [notice.message for reply in replies for notice in reply.notices][:NOTICES_MAX],
        "older": format_time_ns(older_ns) if older_ns else "",
        "newer": format_time_ns(newer_ns) if newer_ns else "",
    }


async def _fetch_page(client: Client, query: LogQuery) -> list[StreamLogsResponse]:
    """Return a page's responses. A leader that is not upgraded yet has only the newest page."""
    try:
        async with aclosing(client.stream_logs(query)) as stream:
            return [reply async for reply in stream]
    except Unimplemented:
        if query.page is None or query.page.at_unix_ns or query.search:
            raise
    replies = await _fetch_page(client, replace(query, page=None, tail=LOG_LINES_MAX))
    lines = tuple(line for reply in replies for line in reply.lines)[-LOG_LINES_MAX:]
    notices = (_NO_PAGES_NOTICE, *(notice for reply in replies for notice in reply.notices))
    return [StreamLogsResponse(lines=lines, notices=notices)]


def _truncate(pieces: list[str]) -> Iterator[str]:
    """Yield the pieces of a line up to the limit, which never hides the first match."""
    if len(pieces) > 1 and len(pieces[0]) > LOG_LINE_LENGTH_MAX - _CONTEXT_LENGTH:
        pieces = [f"…{pieces[0][-_CONTEXT_LENGTH:]}", *pieces[1:]]
    left = LOG_LINE_LENGTH_MAX
    for piece in pieces:
        yield piece if len(piece) <= left else f"{piece[:left]}…"
        if (left := left - len(piece)) < 0:
            return
