"""Loads the TUI pages whose content is fetched on demand: events, logs, history and others."""

from __future__ import annotations

import argparse
import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from dray.cli.base.arguments import parse_past_time_ns
from dray.cli.core.storage_pruning import group_images_by_tag, list_node_volumes
from dray.cli.dashboard.core.graph_page import GraphPage
from dray.cli.dashboard.core.graphs import POINTS_MAX, TimeRange
from dray.cli.dashboard.core.list_pages import (
    WARNING_KIND,
    ListRow,
    image_entries,
    secrets_table,
    volume_entries,
)
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.page_state import ListPage, Page, TextLine, TextPage
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.views.changes import DiffView
from dray.cli.views.ingress import IngressView
from dray.cli.views.lists import HistoryView
from dray.cli.views.log_lines import LogLineDecoder
from dray.cli.views.status_and_explain import ExplainView
from dray.cli.views.tables import Table
from dray.cli.views.text import format_timestamp
from dray.cli.workflows.logs.stream import stream_logs_with_resume
from dray.cli.workflows.storage.inventory import StorageInventory, fetch_inventory
from dray.clock import Clock
from dray.errors import (
    DrayError,
    InvalidRequest,
    NotFound,
    Unavailable,
)
from dray.model import Event, ProjectSpec, ServiceKey
from dray.response_warnings import receive_warnings
from dray.views import GetMetricsResponse, LogLine, LogPage, LogQuery, WatchKind

if TYPE_CHECKING:
    from dray.cli.dashboard.core.cluster_state import ClusterState
    from dray.client import Client


EVENTS_MAX: Final = 2_000  # the newest
PROBLEMS_REFRESH_INTERVAL_S: Final = 3.0
JOBS_REFRESH_INTERVAL_S: Final = 3.0
ROUTES_REFRESH_INTERVAL_S: Final = 5.0
STORAGE_REFRESH_INTERVAL_S: Final = 15.0  # each refresh queries every node
CONCURRENT_REQUESTS_MAX: Final = 16  # projects or nodes
INITIAL_LOG_LINES: Final = 200  # of each task
LOG_PAGE_LINES: Final = 1_000  # of all tasks together
LOG_LINES_ON_EXPLAIN_PAGE: Final = 20
LOG_LINES_IN_DETAILS: Final = 5


class PageDataSources(NamedTuple):
    """Where pages get their content from: the cluster, what is known of it, and the wall clock."""

    client: Client
    cluster: ClusterState
    clock: Clock


async def load_page(page: Page, sources: PageDataSources, changed: Callable[[], None]) -> None:
    """Load a page's content, and keep updating it if it can change.

    Args:
        sources: Where it gets that from.
        changed: Called when the page has something new.

    Raises:
        DrayError: It was refused, or the cluster is away.
    """
    location, client = page.location, sources.client
    if isinstance(page, TextPage):
        if location.kind is PageKind.LOGS:
            page.clear()
            await _load_logs(page, client, changed)
        elif location.kind is PageKind.EXPLAIN:
            page.clear()
            reply = await client.explain_service(
                location.project, location.service, LOG_LINES_ON_EXPLAIN_PAGE
            )
            view = ExplainView(reply, sources.clock.unix_s())
            page.append_lines(TextLine(line) for line in view.lines())
    elif isinstance(page, GraphPage):
        await _reload_periodically(
            lambda: _load_graphs(page, sources), page, changed, page.time_range.refresh_interval_s
        )
    elif isinstance(page, ListPage):
        if location.bounds_unix_s is not None:
            await _load_past_events(page, client, *location.bounds_unix_s)
        elif location.kind is PageKind.EVENTS:
            await _follow_events(page, client, changed)
        elif (source := _LOADER_AND_INTERVAL_BY_PAGE.get(location.kind)) is not None:
            load, interval_s = source
            await _reload_periodically(lambda: load(page, sources), page, changed, interval_s)
        elif location.kind is PageKind.VOLUMES:
            await _follow_volumes(page, client, changed)
        elif (table := await load_table(location, sources)) is not None:
            page.set_table(table, keys=[row[0] for row in table.rows])
    changed()


async def fetch_explanation(service: ServiceKey, client: Client) -> tuple[str, ...]:
    """Return the explanation of an unhealthy service, without what its row already shows.

    Raises:
        DrayError: The cluster did not say.
    """
    reply = await client.explain_service(service.project, service.service, LOG_LINES_IN_DETAILS)
    return tuple(filter(None, ExplainView(reply, shows_published_ports=False).lines()[1:]))


async def load_table(location: PageLocation, sources: PageDataSources) -> Table | None:
    """Return the table of a page that is as a command would print it; None: it is none."""
    project, service, client = location.project, location.service, sources.client
    match location.kind:
        case PageKind.HISTORY:
            listed, running, current = await asyncio.gather(
                client.list_revisions(project, service, with_image_check=True),
                client.list_tasks(project, [service]),
                client.get_service(project, service),
            )
            rollout = current.service.rollout if current.service else None
            return HistoryView(
                listed.revisions,
                sources.clock.unix_s(),
                running.tasks,
                rollout,
                listed.without_image,
            ).table()
        case PageKind.DIFF:
            reply = await client.diff_revisions(project, service, to_revision=location.revision)
            return DiffView(reply.from_revision, reply.to_revision, reply.changes).table()
        case _:
            return None


async def _follow_events(page: ListPage, client: Client, changed: Callable[[], None]) -> None:
    location = page.location
    events: deque[Event] = deque(maxlen=EVENTS_MAX)
    async for reply in client.watch([WatchKind.EVENT], location.project, is_patient=True):
        if reply.is_reset:
            events.clear()
        received = [change.event for change in reply.changes if change.event is not None]
        events.extend(event for event in received if _event_matches_page(event, location))
        if received or reply.is_complete:
            _show_events(page, events)
            changed()


async def _load_past_events(page: ListPage, client: Client, since_s: float, until_s: float) -> None:
    location = page.location
    reply = await client.list_events(
        project=location.project,
        service=location.service,
        node=location.node,
        since_unix_s=since_s,
        until_unix_s=until_s,
    )
    _show_events(page, reply.events)
    page.notice = "these are the newest events of the range" if reply.next_page_token else ""


def _show_events(page: ListPage, events: Iterable[Event]) -> None:
    page.set_entries([ListRow(str(event.sequence), event.subject, event) for event in events])


async def _reload_periodically(
    load: Callable[[], Awaitable[str]], page: Page, changed: Callable[[], None], interval_s: float
) -> None:
    """Reload a page periodically.

    Args:
        load: Loads it, and returns a notice about the content; empty for none.
        page: Keeps its content, with a notice, while the cluster is unreachable.
        changed: Called after each attempt.
    """
    while True:
        try:
            with receive_warnings() as warnings:  # those of earlier loads may no longer hold
                page.notice, page.load_error, page.warnings = await load(), "", warnings
        except DrayError as error:
            if not error.retryable:
                raise
            if page.is_loading:
                page.load_error = str(error)
            else:
                page.notice = str(error)
        changed()
        await asyncio.sleep(interval_s)


async def _load_problems(page: ListPage, sources: PageDataSources) -> str:
    reply = await sources.client.list_problems(page.location.project, with_diagnosis=True)
    assert reply.diagnosis is not None, "it was asked for"
    problems = reply.diagnosis.problems
    if not (reply.header.is_observed or problems):
        raise Unavailable("the problems are unknown: there is no leader", hint="see `dray status`")
    problems += tuple(replace(warning, kind=WARNING_KIND) for warning in reply.diagnosis.warnings)
    page.set_entries(
        [ListRow(f"{item.kind} {item.subject}", item.subject, item) for item in problems]
    )
    return ""


async def _load_jobs(page: ListPage, sources: PageDataSources) -> str:
    jobs = (await sources.client.list_jobs(page.location.project)).jobs
    names = [f"{job.project}/{job.service}" for job in jobs]
    page.set_entries([ListRow(name, name, job) for name, job in zip(names, jobs, strict=True)])
    return ""


async def _load_images(page: ListPage, sources: PageDataSources) -> str:
    inventory = await fetch_inventory(sources.client)
    services = sources.cluster.displayed.services.items()
    wanted = {key: service.record.local_image_names for key, service in services}
    if inventory.storage_by_node or page.is_loading:  # else it keeps what it has
        page.set_entries(image_entries(group_images_by_tag(inventory.storage_by_node, wanted)))
    return "; ".join(inventory.skipped_node_messages)


async def _follow_volumes(page: ListPage, client: Client, changed: Callable[[], None]) -> None:
    """List volumes; how large they are is asked once, because engines read all files for that."""
    sizes: dict[tuple[str, str], int] = {}
    is_sized = False

    def show(found: StorageInventory) -> None:
        if not found.storage_by_node and not page.is_loading:
            return  # it keeps what it has
        placed = []
        for listed in list_node_volumes(found.storage_by_node, page.location.project):
            key, size = (listed.node, listed.volume.name), listed.volume.size_bytes
            if size is not None:
                sizes[key] = size
            volume = replace(listed.volume, size_bytes=sizes.get(key))
            placed.append(replace(listed, volume=volume))
        page.set_entries(volume_entries(placed))
        changed()

    async def load() -> str:
        nonlocal is_sized
        if page.is_loading:
            show(await fetch_inventory(client))
        inventory = await fetch_inventory(client, with_sizes=not is_sized)
        is_sized = True
        show(inventory)
        return "; ".join(inventory.skipped_node_messages)

    await _reload_periodically(load, page, changed, STORAGE_REFRESH_INTERVAL_S)


async def fetch_metrics(
    client: Client, location: PageLocation, time_range: TimeRange, now_s: float
) -> GetMetricsResponse:
    """Return the history of the subject of a page, and that of its parts."""
    return await client.get_metrics(
        location.project,
        location.service,
        route=location.route,
        node=location.node,
        since_unix_s=time_range.resolve(now_s)[0],
        until_unix_s=time_range.until_unix_s,
        points_max=POINTS_MAX,
        with_parts=not (location.node or location.route),
    )


async def _load_graphs(page: GraphPage, sources: PageDataSources) -> str:
    now_s = sources.clock.unix_s()
    page.set_reply(
        await fetch_metrics(sources.client, page.location, page.time_range, now_s), now_s
    )
    return ""


async def _load_routes(page: ListPage, sources: PageDataSources) -> str:
    reply, project = await sources.client.get_ingress(), page.location.project
    routes = tuple(route for route in reply.routes if project in ("", route.service.project))
    table = IngressView(replace(reply, routes=routes), sources.clock.unix_s()).table()
    page.set_table(table, keys=[row[0] for row in table.rows])
    return "" if reply.is_enabled else "ingress is not enabled: run `dray ingress enable`"


async def _load_secrets(page: ListPage, sources: PageDataSources) -> str:
    """List the secrets and configs of a project, or of all."""
    semaphore = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def spec_of(name: str) -> ProjectSpec | None:
        async with semaphore:
            try:
                return (await sources.client.get_project(name, with_environment=False)).spec
            except NotFound:  # it was removed meanwhile
                return None

    project = page.location.project
    names = [project] if project else sorted(sources.cluster.displayed.projects)
    specs = await asyncio.gather(*map(spec_of, names))
    table = secrets_table([spec for spec in specs if spec is not None])
    page.set_table(table, keys=[" ".join(row[:2]) for row in table.rows])
    return ""


_LOADER_AND_INTERVAL_BY_PAGE: Final = {
    PageKind.PROBLEMS: (_load_problems, PROBLEMS_REFRESH_INTERVAL_S),
    PageKind.JOBS: (_load_jobs, JOBS_REFRESH_INTERVAL_S),
    PageKind.IMAGES: (_load_images, STORAGE_REFRESH_INTERVAL_S),
    PageKind.ROUTES: (_load_routes, ROUTES_REFRESH_INTERVAL_S),
    PageKind.SECRETS: (_load_secrets, STORAGE_REFRESH_INTERVAL_S),
}
"""The loader and the refresh interval for each page kind."""


def _event_matches_page(event: Event, location: PageLocation) -> bool:
    """Return whether an event is of the node or services of a page."""
    if location.node:
        return event.subject == f"node {location.node}"
    names = [f"{location.project}/{name}" for name in location.services]
    return not names or any(
        event.subject == name or event.subject.startswith(f"{name}.") for name in names
    )


async def _load_logs(page: TextPage, client: Client, changed: Callable[[], None]) -> None:
    """Follow the newest lines, or read one page of the kept ones."""
    location, search = page.location, page.log_search
    query = LogQuery(location.project, location.services, location.slots)
    query = replace(query, previous=location.is_previous)
    if page.is_log_page:
        is_pattern = len(search) > 2 and search[0] == search[-1] == "/"
        wanted = build_log_page(page.log_start_text, page.log_side, LOG_PAGE_LINES)
        query = replace(query, page=wanted, with_matches=True)
        query = replace(query, grep=search[1:-1]) if is_pattern else replace(query, search=search)
    else:
        query = replace(query, tail=INITIAL_LOG_LINES, follow=not location.is_previous)
    decoder = LogLineDecoder()
    page.is_loading, page.log_edges_unix_ns = page.is_log_page, (0, 0)  # no line may ever come
    async for reply in stream_logs_with_resume(query, client.stream_logs):
        texts = [_describe_log_line(line, decoder) for line in reply.lines]
        texts += [TextLine(notice.message, tone=Tone.DIM) for notice in reply.notices]
        if texts:
            page.append_lines(texts)
        if reply.older_unix_ns or reply.newer_unix_ns:
            page.log_edges_unix_ns = (reply.older_unix_ns, reply.newer_unix_ns)
        changed()
    page.is_loading = False
    if query.page is not None and page.lines:
        at_ns = query.page.at_unix_ns or math.inf
        later = (number for number, text in enumerate(page.lines) if text.unix_ns >= at_ns)
        page.show_line(next(later, len(page.lines) - 1))


def _describe_log_line(line: LogLine, decoder: LogLineDecoder) -> TextLine:
    pieces, slot = decoder.split_at_matches(line), line.slot
    return TextLine(
        "".join(pieces),
        f"{slot.service}.{slot.slot}" if slot else line.task_id[:8],
        format_timestamp(line.unix_ns / 1e9)[11:-1],
        unix_ns=line.unix_ns,
        matches=tuple(pieces[1::2]),
    )


def build_log_page(time: str, side: str, lines: int) -> LogPage:
    """Return the page of so many lines around a time, or on one side of it.

    Args:
        time: As for `dray logs --at`; empty: the end.
        side: "before", "after", or empty for both.

    Raises:
        InvalidRequest: It is no time.
    """
    try:
        at_unix_ns = parse_past_time_ns(time) if time else 0
    except argparse.ArgumentTypeError as error:
        raise InvalidRequest(str(error)) from error
    before = lines if side == "before" or not time else 0 if side == "after" else lines // 2
    return LogPage(at_unix_ns, before, lines - before)
