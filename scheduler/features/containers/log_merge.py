"""Merges the log lines of many nodes into one stream.

Each node sends its tasks' lines in order. Without `follow` they are merged by time; with it they
are forwarded as they arrive. A node that is unreachable, or fails midway, is reported by a notice
in the stream. With `follow`, that node is retried until it is back, and resumes after the last line
received. Any node may have archived logs, so those without tasks of the query are asked once too.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from dray.cluster.relay_messages import OpenRelay
from dray.convert import from_proto
from dray.daemon.log_pages import END_OF_TIME_NS, PAGE_LINES_MAX, LogWindow, create_windows
from dray.daemon.log_search import LinePattern, build_text_pattern
from dray.errors import DrayError, InvalidRequest, NotFound, NotLeader
from dray.model import ServiceKey, ServiceRevision
from dray.names import NodeId, is_run_of, job_of_run, run_name
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_project, find_service
from dray.scheduler.state.environment import SchedulerEnvironment, StateProvider
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.backoff import Backoff
from dray.utils.timeouts import cancel_and_wait
from dray.views import (
    LogLine,
    LogLines,
    LogMatch,
    LogNotice,
    LogPage,
    LogPosition,
    LogPositions,
    LogQuery,
    ResponseHeader,
    StreamLogsResponse,
)
from dray.views.text import join_truncated

TAIL_LINES_MAX: Final = 100_000
NODES_PER_QUERY_MAX: Final = 500  # nodes of one query
RESUME_POSITIONS_MAX: Final = 65_536  # resume positions in one query, one per attempt
_ARCHIVE_LOOKUPS_MAX: Final = 64  # nodes without tasks that one query waits for at once
_LISTED_NODES_MAX: Final = 5
_RETRY_BACKOFF: Final = Backoff(first_s=0.25, max_s=2.0)  # before a failed node is retried
_READ_AHEAD_MESSAGES: Final = 4  # of one node, 64 KiB each: read ahead of the merge
_BATCH_BYTES_MAX: Final = 262_144  # of one reply, well below a message
_END_OF_STREAM: Final = None


class _NodeLogSource:
    """The lines of one node, read a little ahead."""

    def __init__(self) -> None:
        self.queue: asyncio.Queue[LogLines | LogNotice | None] = asyncio.Queue(_READ_AHEAD_MESSAGES)


@dataclass(frozen=True, slots=True)
class _QueriedNodes:
    """The nodes with tasks of a query, and the others, which may have archived logs."""

    with_tasks: list[NodeId]
    others: list[NodeId]
    failed: set[NodeId] = field(default_factory=set)  # those that did not send all their lines
    lookups: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(_ARCHIVE_LOOKUPS_MAX)
    )


class LogMerger:
    """The log queries of one scheduler."""

    def __init__(self, environment: SchedulerEnvironment, states: StateProvider) -> None:
        """Query nodes through the environment's relays."""
        self._environment = environment
        self._states = states

    async def stream_responses(
        self, request: Any, header: ResponseHeader
    ) -> AsyncGenerator[StreamLogsResponse]:
        """Yield the replies to a query; the first one has the header.

        Raises:
            DrayError: The query is refused.
        """
        query = from_proto(request.query, LogQuery, name="query")
        state = self._states.current()
        project = _validate_query(state, query)
        grep = build_text_pattern(query.search) if query.search else query.grep
        pattern = await asyncio.to_thread(LinePattern, grep) if grep else None  # or refuses it
        query = replace(
            query,
            grep=grep,
            search="",
            follow=query.follow and not query.previous,
            kept_since_unix_s=project.created_unix_s,
            kept_revisions=_list_kept_revisions(state.snapshot, query),
            attempts=(),
        )
        yield StreamLogsResponse(header, is_filtered=query.has_filter, supports_pages=True)
        nodes = _select_nodes(state, query)
        if query.previous:
            query, nodes, notices = await self._select_previous(query, nodes)
            if notices:
                yield StreamLogsResponse(notices=notices)
        if query.page is not None:
            merge = self._read_page(query, query.page, nodes)
        elif query.follow:
            merge = self._follow_all_nodes(query, nodes)
        else:
            merge = self._merge_lines(query, nodes)
        is_explained = bool(nodes.with_tasks) or query.has_filter
        async with contextlib.aclosing(merge) as replies:
            async for reply in replies:
                is_explained |= bool(reply.lines)
                if pattern and query.with_matches and reply.lines:
                    yield await asyncio.to_thread(_mark_matches, reply, pattern)
                else:
                    yield reply
        if not is_explained:
            notice = self._explain_absence(query, nodes, _no_tasks_message(query))
            yield StreamLogsResponse(notices=(notice,))

    def _explain_absence(self, query: LogQuery, nodes: _QueriedNodes, text: str) -> LogNotice:
        """Return `text` as the reason why there are no lines, unless a node may have some."""
        if not nodes.failed:
            return LogNotice(None, message=text)
        names = join_truncated(sorted(map(self._node_name, nodes.failed)), _LISTED_NODES_MAX)
        text = f"the log of {_format_targets(query)} may be on {names}; see `dray node ls`"
        return LogNotice(None, min(nodes.failed), text)

    async def _select_previous(
        self, query: LogQuery, nodes: _QueriedNodes
    ) -> tuple[LogQuery, _QueriedNodes, tuple[LogNotice, ...]]:
        """Narrow a query to each slot's container that ended last, on whichever node."""
        probe = replace(
            query, tail=1, grep="", since_unix_s=None, until_unix_s=None, read_to=(), page=None
        )
        last_lines: list[tuple[LogLine, NodeId]] = []
        notices: list[LogNotice] = []

        async def collect(node_id: NodeId, message: LogLines | LogNotice) -> None:
            if isinstance(message, LogNotice):
                notices.append(message)
            else:
                last_lines.extend((line, node_id) for line in message.lines)

        async with asyncio.TaskGroup() as group:
            for node_id in (*nodes.with_tasks, *nodes.others):
                group.create_task(self._read_node(node_id, probe, nodes, partial(collect, node_id)))
        newest = {
            (job_of_run(line.slot.service) or line.slot.service, line.slot.slot): (line, node_id)
            for line, node_id in sorted(last_lines, key=lambda item: item[0].unix_ns)
            if line.slot is not None
        }.values()
        if not newest:
            text = f"no ended container of {_format_targets(query)} has a log"
            notices.append(self._explain_absence(query, nodes, text))
        attempts = tuple(LogPosition(line.task_id, line.attempt) for line, _ in newest)
        holders = _QueriedNodes(sorted({node_id for _, node_id in newest}), [])
        return replace(query, attempts=attempts), holders, tuple(notices)

    async def _read_page(
        self, query: LogQuery, page: LogPage, nodes: _QueriedNodes
    ) -> AsyncGenerator[StreamLogsResponse]:
        """Yield the lines of a page, then its edges."""
        before, after = create_windows(page)
        notices: list[LogNotice] = []
        if not page.at_unix_ns and query.until_unix_s is None:
            query = replace(query, tail=page.lines_before + 1)  # an older node would send all

        async def collect(message: LogLines | LogNotice) -> None:
            if isinstance(message, LogNotice):
                notices.append(message)
                return
            for line in message.lines:
                (before if line.unix_ns < before.at_unix_ns else after).add(line)

        async with asyncio.TaskGroup() as group:
            for node_id in (*nodes.with_tasks, *nodes.others):
                group.create_task(self._read_node(node_id, query, nodes, collect))
        notices += (*before.list_notices(), *after.list_notices())
        for notice in dict.fromkeys(notices):
            yield StreamLogsResponse(notices=(notice,))
        batch: list[LogLine] = []
        size_bytes = 0
        for line in (*before.list_lines(), *after.list_lines()):
            if size_bytes >= _BATCH_BYTES_MAX:
                yield StreamLogsResponse(lines=tuple(batch))
                batch, size_bytes = [], 0
            batch.append(line)
            size_bytes += len(line.line) + 64
        older_ns, newer_ns = _find_edges(query, before, after)
        yield StreamLogsResponse(lines=tuple(batch), older_unix_ns=older_ns, newer_unix_ns=newer_ns)

    async def _merge_lines(
        self, query: LogQuery, nodes: _QueriedNodes
    ) -> AsyncGenerator[StreamLogsResponse]:
        """Yield all lines in time order, and end."""

        async def read(node_id: NodeId, source: _NodeLogSource) -> None:
            await self._read_node(node_id, query, nodes, source.queue.put)
            await source.queue.put(_END_OF_STREAM)

        node_ids = (*nodes.with_tasks, *nodes.others)
        sources = [_NodeLogSource() for _ in node_ids]
        readers = [
            asyncio.create_task(read(node_id, source), name="log reader")
            for node_id, source in zip(node_ids, sources, strict=True)
        ]
        try:
            heads: dict[int, list[LogLine]] = {}
            for number, source in enumerate(sources):
                async for notice in _load_next_lines(heads, number, source):
                    yield StreamLogsResponse(notices=(notice,))
            batch: list[LogLine] = []
            size_bytes = 0
            while heads:
                number = min(heads, key=lambda index: heads[index][-1].unix_ns)
                line = heads[number].pop()
                batch.append(line)
                size_bytes += len(line.line) + 64
                if not heads[number]:
                    del heads[number]
                    async for notice in _load_next_lines(heads, number, sources[number]):
                        yield StreamLogsResponse(notices=(notice,))
                if size_bytes >= _BATCH_BYTES_MAX:
                    yield StreamLogsResponse(lines=tuple(batch))
                    batch, size_bytes = [], 0
            if batch:
                yield StreamLogsResponse(lines=tuple(batch))
        finally:
            await cancel_and_wait(*readers)

    async def _follow_all_nodes(
        self, query: LogQuery, nodes: _QueriedNodes
    ) -> AsyncGenerator[StreamLogsResponse]:
        """Yield lines as they arrive, also of nodes that get tasks of the query later."""
        shared: asyncio.Queue[LogLines | LogNotice] = asyncio.Queue(_READ_AHEAD_MESSAGES)
        reading = asyncio.create_task(
            self._run_node_followers(query, nodes, shared), name="log nodes"
        )
        try:
            while True:
                message = await _next_message(shared, reading)
                if isinstance(message, LogLines):
                    yield StreamLogsResponse(lines=message.lines)
                else:
                    yield StreamLogsResponse(notices=(message,))
        finally:
            await cancel_and_wait(reading)

    async def _run_node_followers(
        self, query: LogQuery, nodes: _QueriedNodes, shared: asyncio.Queue[LogLines | LogNotice]
    ) -> None:
        """Run a reader for every node that has tasks of the query, until cancelled.

        Raises:
            NotLeader: Another scheduler leads now.
        """
        known: set[NodeId] = set()
        # The tasks of later nodes are new: all of their lines are read.
        later = replace(query, tail=None, removed_since_unix_s=self._environment.clock.unix_s())
        lookups: dict[NodeId, asyncio.Task[LogPositions]] = {}

        async def look_up(node_id: NodeId) -> LogPositions:
            positions = LogPositions(query.read_to)

            async def deliver(message: LogLines | LogNotice) -> None:
                positions.note(message.lines if isinstance(message, LogLines) else ())
                await shared.put(message)

            await self._read_node(node_id, query, nodes, deliver)
            return positions

        async def follow(node_id: NodeId) -> None:
            rest = query if node_id in nodes.with_tasks else later
            if node_id in lookups:  # it may have sent the new task's first lines already
                rest = (await lookups[node_id]).rest_of(later, 0.0)
            await self._follow_node(node_id, rest, shared)

        try:
            async with asyncio.TaskGroup() as group:
                lookups.update((key, group.create_task(look_up(key))) for key in nodes.others)
                while True:
                    state = self._states.current()
                    for node_id in (*nodes.with_tasks, *_nodes_for_query(state, query)):
                        if node_id not in known:
                            known.add(node_id)
                            group.create_task(follow(node_id))
                    await self._environment.mirror.wait_changed(state.snapshot.revision)
        except* NotLeader as errors:
            raise errors.exceptions[0] from None

    async def _follow_node(
        self, node_id: NodeId, query: LogQuery, shared: asyncio.Queue[LogLines | LogNotice]
    ) -> None:
        """Follow one node's lines, resuming from the last position after a disconnect."""
        clock = self._environment.clock
        started_unix_s = clock.unix_s()
        positions = LogPositions(query.read_to)
        node_query, pause_s, is_disconnected, has_begun = query, 0.0, False, False
        while True:
            try:
                request = OpenRelay(logs=node_query)
                async with self._environment.relays.open(node_id, request) as relay:
                    async for message in relay.output():
                        pause_s, is_disconnected = 0.0, False  # a busy node opens it to refuse
                        if isinstance(message, LogLines):
                            positions.note(message.lines)
                            has_begun = True
                        if isinstance(message, LogLines | LogNotice):
                            await shared.put(message)
                return
            except NotLeader:
                raise
            except DrayError as error:
                is_removed = node_id not in self._environment.mirror.snapshot.nodes
                if is_removed or not error.retryable:
                    await shared.put(self._missing_lines_notice(node_id, error))
                    return
                if not is_disconnected:
                    is_disconnected = True
                    await shared.put(self._delayed_lines_notice(node_id, error))
            if has_begun or query.tail == 0:  # else the last lines are still to come
                node_query = positions.rest_of(query, started_unix_s)
            pause_s = _RETRY_BACKOFF.step_after_s(pause_s)
            await clock.sleep(pause_s)

    async def _read_node(
        self,
        node_id: NodeId,
        query: LogQuery,
        nodes: _QueriedNodes,
        deliver: Callable[[LogLines | LogNotice], Awaitable[None]],
    ) -> None:
        """Deliver the lines that a node has now; a failure becomes a notice."""
        has_tasks = node_id in nodes.with_tasks
        try:
            async with contextlib.AsyncExitStack() as lookup:
                if not has_tasks:  # most have no lines: they should not use up the relays
                    await lookup.enter_async_context(nodes.lookups)
                request = OpenRelay(logs=replace(query, follow=False))
                async with self._environment.relays.open(node_id, request) as relay:
                    async for message in relay.output():
                        await lookup.aclose()
                        if isinstance(message, LogLines | LogNotice):
                            await deliver(message)
        except DrayError as error:
            nodes.failed.add(node_id)
            text = f"lines of replicas that ran on node {self._node_name(node_id)} may be missing"
            await deliver(
                self._missing_lines_notice(node_id, error)
                if has_tasks
                else LogNotice(None, message=f"{text}: {error.message}")
            )

    def _missing_lines_notice(self, node_id: NodeId, error: DrayError) -> LogNotice:
        text = f"lines from node {self._node_name(node_id)} are missing: {error.message}"
        return LogNotice(None, node_id, text)

    def _delayed_lines_notice(self, node_id: NodeId, error: DrayError) -> LogNotice:
        node_name = self._node_name(node_id)
        text = f"lines from node {node_name} will follow later: {error.message}"
        return LogNotice(None, node_id, text)

    def _node_name(self, node_id: NodeId) -> str:
        record = self._environment.mirror.snapshot.nodes.get(node_id)
        return record.name if record else node_id


def _find_edges(query: LogQuery, before: LogWindow, after: LogWindow) -> tuple[int, int]:
    """Return where the older and the newer page meet this one; 0: there is none.

    An edge is next to the page's own lines, so that a line that is added beyond them is not lost.
    """
    at_ns, older_ns, newer_ns = before.at_unix_ns, 0, 0
    if not before.count:
        older_ns = at_ns if at_ns > int((query.since_unix_s or 0.0) * 1e9) else 0
    elif before.next_line is not None:
        older_ns = before.list_lines()[0].unix_ns
    if not after.count:
        until_ns = END_OF_TIME_NS - 1 if query.until_unix_s is None else query.until_unix_s * 1e9
        newer_ns = at_ns if at_ns <= until_ns else 0
    elif after.next_line is not None:
        newer_ns = after.list_lines()[-1].unix_ns + 1
    return older_ns, newer_ns


def _mark_matches(reply: StreamLogsResponse, pattern: LinePattern) -> StreamLogsResponse:
    lines = (
        replace(line, matches=tuple(LogMatch(*span) for span in pattern.find_matches(line.line)))
        for line in reply.lines
    )
    return replace(reply, lines=tuple(lines))


async def _next_message(
    shared: asyncio.Queue[LogLines | LogNotice], reading: asyncio.Task[None]
) -> LogLines | LogNotice:
    """Return the next message, or raise the error that ended the reading."""
    getting = asyncio.create_task(shared.get())
    try:
        await asyncio.wait({getting, reading}, return_when=asyncio.FIRST_COMPLETED)
        if not getting.done():
            reading.result()
        return await getting
    finally:
        if not getting.done():
            await cancel_and_wait(getting)


async def _load_next_lines(
    heads: dict[int, list[LogLine]], number: int, source: _NodeLogSource
) -> AsyncIterator[LogNotice]:
    """Load the next lines of a source, newest first; yield the notices before them."""
    while (message := await source.queue.get()) is not _END_OF_STREAM:
        if isinstance(message, LogNotice):
            yield message
        elif message.lines:
            heads[number] = list(reversed(message.lines))
            return


def _validate_query(state: ClusterState, query: LogQuery) -> ProjectRecord:
    """Validate a log query, and return its project."""
    if query.tail is not None and not 0 <= query.tail <= TAIL_LINES_MAX:
        raise InvalidRequest(
            f"tail is {query.tail}; it must be from 0 to {TAIL_LINES_MAX}",
            context={"field": "query.tail"},
        )
    if len(query.read_to) > RESUME_POSITIONS_MAX:
        raise InvalidRequest(
            f"a query may resume at most {RESUME_POSITIONS_MAX} attempts",
            context={"field": "query.read_to"},
        )
    if query.search and query.grep:
        raise InvalidRequest("a query takes a text or a pattern, not both")
    if query.page is not None:
        _validate_page(query, query.page)
    if query.slots and len(query.services) != 1:
        raise InvalidRequest("replica numbers need exactly one service")
    project = find_project(state.snapshot, query.project)
    finished_runs = {
        run_name(key.service, number)
        for key, number in state.snapshot.run_verdicts
        if key.project == query.project
    }
    last_revisions = {counter.service: counter.service_revision for counter in project.counters}
    for service in query.services:  # a removed one may have archived logs
        if service not in finished_runs and service not in last_revisions:
            find_service(state.snapshot, query.project, service)
    if query.revision is not None:
        if len(query.services) != 1:
            raise InvalidRequest("a revision needs exactly one service")
        if not 1 <= query.revision <= last_revisions.get(query.services[0], 0):
            name = f"{query.project}/{query.services[0]}"
            raise NotFound(
                f"{name} has no revision {query.revision}", hint=f"see `dray history {name}`"
            )
    return project


def _validate_page(query: LogQuery, page: LogPage) -> None:
    counts, context = (page.lines_before, page.lines_after), {"field": "query.page"}
    if min(counts) < 0 or not 0 < max(counts) <= PAGE_LINES_MAX:
        raise InvalidRequest(f"a page has 1 to {PAGE_LINES_MAX} lines on a side", context=context)
    if page.at_unix_ns < 0 or (page.lines_after and not page.at_unix_ns):
        raise InvalidRequest("the page needs a time after 1970", context=context)
    if query.follow or query.tail is not None or query.read_to:
        raise InvalidRequest("a page takes none of tail, follow and read_to", context=context)


def _list_kept_revisions(snapshot: Snapshot, query: LogQuery) -> tuple[int, ...]:
    """Return the revisions before the queried one whose tasks it kept, as scaling does."""
    if query.revision is None:
        return ()
    key, number = ServiceKey(query.project, query.services[0]), query.revision
    while (
        (record := snapshot.service_revision(key, ServiceRevision(number))) is not None
        and (before := snapshot.service_revision(key, ServiceRevision(number - 1))) is not None
        and record.spec.keeps_tasks_of(before.spec)
    ):
        number -= 1
    return tuple(range(number, query.revision))


def _select_nodes(state: ClusterState, query: LogQuery) -> _QueriedNodes:
    """Return the nodes with the query's tasks, and those that may have archived its logs."""
    with_tasks = _nodes_for_query(state, query)
    # The record of a run has all its nodes.
    is_run = bool(query.services) and all(map(job_of_run, query.services))
    if is_run or query.removed_since_unix_s or query.tail == 0:
        return _QueriedNodes(with_tasks, [])
    return _QueriedNodes(with_tasks, sorted(state.snapshot.nodes.keys() - set(with_tasks)))


def _format_targets(query: LogQuery) -> str:
    names = [f"{query.project}/{service}" for service in query.services] or [query.project]
    return ", ".join([f"{names[0]}.{number}" for number in query.slots] or names)


def _no_tasks_message(query: LogQuery) -> str:
    """Return the notice for a query that no node has tasks of."""
    return (
        f"{_format_targets(query)} has no tasks, so there are no lines (see `dray ps`; `dray "
        "explain` shows why a task exited)"
    )


def _nodes_for_query(state: ClusterState, query: LogQuery) -> list[NodeId]:
    """Return the nodes that have tasks of the query, or outputs of jobs that it names."""

    def is_named(name: str) -> bool:
        names = query.services
        return name in names or any(is_run_of(name, job) for job in names)

    node_ids = {
        held.node_id
        for key in state.service_keys(query.project)
        if not query.services or is_named(key.service)
        for held in state.task_index.tasks_of_service(key)
        if not query.slots or held.task.slot.slot in query.slots
    }
    for slot, end in state.snapshot.job_verdicts.items():
        if slot.project == query.project and is_named(slot.service) and end.node_id:
            node_ids.add(end.node_id)
    for (key, number), run in state.snapshot.run_verdicts.items():
        if key.project == query.project and is_named(run_name(key.service, number)):
            node_ids.update(run.node_ids)
    return sorted(node_ids & state.snapshot.nodes.keys())[:NODES_PER_QUERY_MAX]
