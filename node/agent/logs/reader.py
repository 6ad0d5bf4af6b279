"""Merges the logs of several containers into one stream, in time order and without gaps.

Existing lines come first, merged by time; then, with `follow`, new lines as they arrive. An exited
container is read to its last line, and from there when it starts again; a new one from its first.
Removed containers are read from the archive.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass, replace
from typing import Final

from dray.clock import Clock
from dray.daemon.log_pages import create_windows
from dray.daemon.log_search import LinePattern
from dray.errors import DrayError, FailedPrecondition
from dray.names import ClusterId, TaskId, job_of_run
from dray.node.agent.logs.archive import LogArchive
from dray.node.agent.logs.blocks import BLOCK_BYTES, BLOCK_LINES_MAX, join_lines
from dray.node.agent.logs.pages import limit_times, read_after, read_before
from dray.node.agent.logs.sources import (
    LogReaderCounts,
    LogSource,
    describe_gap,
    describe_losses,
    filter_sources,
    group_by_slot,
    list_archived_sources,
    narrow_to_ended_run,
    predates_project,
    query_matches_revision,
    query_matches_slot,
)
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.runtime.interface import LogChunk, Runtime
from dray.node.runtime.interface import LogQuery as ContainerLogs
from dray.utils.timeouts import cancel_and_wait
from dray.views import LogLine, LogNotice, LogPage, LogQuery

TAIL_LINES_MAX: Final = 100_000  # lines of one container
CONTAINERS_PER_QUERY_MAX: Final = 1_024  # existing containers of one query
QUEUE_LINES_MAX: Final = 1_000  # of all containers, waiting for the reader
RETRY_INTERVAL_S: Final = 0.5
_NS_PER_S: Final = 1_000_000_000

_TOO_MANY_CONTAINERS_NOTICE: Final = (
    f"more than {CONTAINERS_PER_QUERY_MAX} containers: this one's logs are not followed"
)


@dataclass(frozen=True, slots=True)
class NodeLogs:
    """The parts of a node that log queries use."""

    cluster_id: ClusterId
    node_name: str
    tasks: TaskTable
    runtime: Runtime
    archive: LogArchive
    reader_counts: LogReaderCounts
    clock: Clock
    is_assigned: Callable[[TaskId], bool]
    get_revision: Callable[[TaskId], int]


class LogReader:
    """Serves one log query on one node."""

    def __init__(self, query: LogQuery, node: NodeLogs) -> None:
        """Prepare the query; nothing is read yet."""
        self._query = query
        self._node = node
        self._reader_counts = node.reader_counts
        self._tasks = node.tasks
        self._runtime = node.runtime
        self._pattern: LinePattern | None = None
        self._searched_ns_by_container: dict[str, int] = {}  # no unread match up to this time
        self._damage_notices: dict[str, LogNotice] = {}  # by container
        self._foreign_task_ids: set[TaskId] = set()  # of an earlier project with this name
        self._clock = node.clock
        # By container: the time of the last line read, and how many lines with that time were read
        # (the parts of a long line have the same time).
        self._position_by_container: dict[str, tuple[int, int]] = {}
        self._resume_positions = {
            (position.task_id, position.attempt): (position.unix_ns, position.lines)
            for position in query.read_to
        }
        # By container: the start of the latest run that is followed, and the task that does so.
        self._followers: dict[str, tuple[float, asyncio.Task[None]]] = {}
        self._reader_holds = contextlib.ExitStack()  # keeps containers until they are followed
        self._tail_lines = None if query.tail is None else min(query.tail, TAIL_LINES_MAX)
        since, until = query.since_unix_s, query.until_unix_s
        self._since_ns = None if since is None else int(since * _NS_PER_S) - 1
        self._until_ns = None if until is None else int(until * _NS_PER_S)

    async def stream_lines(self) -> AsyncGenerator[LogLine | LogNotice]:
        """Yield lines, and notices about those that are missing.

        Raises:
            Unavailable: The engine is unreachable, and the query does not follow.
            InvalidRequest: The pattern is malformed.
        """
        if self._query.grep:
            self._pattern = await asyncio.to_thread(LinePattern, self._query.grep)
        sources = await self._list_sources()
        if self._query.page is not None:
            for item in await self._read_page(self._query.page, sources):
                yield item
            return
        with self._reader_holds:
            for source in sources:
                if job_of_run(source.slot.service):
                    self._reader_holds.enter_context(self._register_reader(source))
            for notice in await self._describe_missing_lines(sources):
                yield notice
            async with contextlib.aclosing(self._merge_existing_lines(sources)) as merged:
                async for item in merged:
                    yield item
            for notice in self._damage_notices.values():
                yield notice
            if self._query.follow:
                async with contextlib.aclosing(self._follow_new_lines()) as followed:
                    async for item in followed:
                        yield item

    def _register_reader(self, source: LogSource) -> contextlib.AbstractContextManager[None]:
        is_run = bool(job_of_run(source.slot.service))
        return self._reader_counts.track_reader(source.container_id, is_run=is_run)

    async def _list_sources(self) -> list[LogSource]:
        """Return the containers that the query covers, existing or removed."""
        existing = await self._list_containers()
        keys = {source.key for source in existing}
        # Listed second: a container that is removed meanwhile has been archived.
        archived = list_archived_sources(self._query, self._node.archive.list_logs())
        sources = [*existing, *(source for source in archived if source.key not in keys)]
        return sorted(
            filter_sources(self._query, sources), key=lambda source: (source.slot, source.attempt)
        )

    async def _list_containers(self) -> list[LogSource]:
        """Return the existing containers of the query's slots, also of earlier attempts."""
        node, query, sources = self._node, self._query, []
        states = self._tasks.states.values()
        others = {task.container_id for task in states if not query_matches_slot(query, task.slot)}
        if not any(query_matches_slot(query, task.slot) for task in states):
            return []  # the archive does not need the engine
        for container in await self._runtime.list_containers(node.cluster_id, but=others):
            identity = container.identity
            # The engine may fail to describe a container while it starts or stops it, as in a
            # crash loop on a busy node. Its times are then unknown, but it may have lines.
            if identity is None or not (container.started_unix_s or container.damage):
                continue
            task_id, state = identity.task_id, self._tasks.states.get(identity.task_id)
            has_ended = container.exit_code is not None and bool(container.started_unix_s)
            ended_unix_s = container.finished_unix_s if has_ended else math.inf
            if not node.is_assigned(task_id) and predates_project(
                query, container.started_unix_s, ended_unix_s
            ):
                self._foreign_task_ids.add(task_id)
            elif state is not None and query_matches_slot(query, state.slot):
                source = LogSource(
                    *(container.container_id, task_id, identity.slot, identity.attempt),
                    *(node.get_revision(task_id), ended_unix_s),
                )
                if query.previous and container.container_id == state.container_id:
                    source = narrow_to_ended_run(source, container, state.log_starts_unix_s)
                sources.append(source)
        return sources[:CONTAINERS_PER_QUERY_MAX]

    async def _describe_missing_lines(
        self, sources: list[LogSource], from_ns: int = 0
    ) -> list[LogNotice]:
        """Return notices for lost lines from a time that the query covers; none for a tail."""
        query, node = self._query, self._node
        notices: list[LogNotice] = []
        wants_all = query.tail is None or (bool(query.grep or query.page) and query.tail > 0)
        wants_removed = not query.removed_since_unix_s and not query.attempts and query.tail != 0
        if wants_removed and (wants_all or not sources):
            losses = {key: ns for key, ns in node.archive.get_losses().items() if ns >= from_ns}
            notices += describe_losses(query, losses, node.node_name, has_sources=bool(sources))
        for newest_first in group_by_slot(sources) if wants_all else ():
            for source in newest_first:
                start_ns = max(self._since_ns or 0, from_ns, self._get_read_position(source)[0])
                if (end_ns := await self._find_gap_end(source)) > start_ns:
                    notices.append(describe_gap(source, end_ns))
                    break
        return notices

    async def _find_gap_end(self, source: LogSource) -> int:
        """Return the time before which a container's lines may be missing; 0: none are."""
        if source.archived is not None:
            return source.archived.gap_end_unix_ns
        if await self._runtime.is_log_rotated(source.container_id):
            async with self._runtime.logs(source.container_id, ContainerLogs()) as chunks:
                async for chunk in chunks:
                    return chunk.unix_ns
        return 0

    # ---- pages -----------------------------------------------------------------------------------

    async def _read_page(
        self, page: LogPage, sources: list[LogSource]
    ) -> list[LogLine | LogNotice]:
        """Return this node's lines of a page, and on each side the nearest one beyond it."""
        before, after = create_windows(page)
        times = ContainerLogs(since_unix_ns=self._since_ns, until_unix_ns=self._until_ns)
        notices: dict[str, LogNotice] = {}
        # The nearest logs come first, so that the others need not be read.
        by_end = sorted(sources, key=lambda source: source.ended_unix_s)
        for window, read, ordered in (
            (before, read_before, by_end[::-1]),
            (after, read_after, by_end),
        ):
            for source in ordered if window.count else ():
                try:
                    within = limit_times(times, *source.span_unix_ns)
                    await read(window, source, within, self._open_log)
                except FailedPrecondition as error:
                    notices[source.container_id] = _describe_unreadable(source, error)
        items: list[LogLine | LogNotice] = [*notices.values(), *self._damage_notices.values()]
        if page.at_unix_ns or before.next_line is None:  # the newest lines are polled
            start_ns = before.next_line.unix_ns if before.next_line else 0
            start_ns = start_ns if before.count else page.at_unix_ns
            items += await self._describe_missing_lines(sources, start_ns)
        for window in (before, after):
            items += (*window.list_notices(), *window.list_lines(with_next=True))
        return items

    # ---- existing lines --------------------------------------------------------------------------

    async def _merge_existing_lines(
        self, sources: list[LogSource]
    ) -> AsyncGenerator[LogLine | LogNotice]:
        """Yield the existing lines of all containers, in time order."""
        if self._query.tail == 0:  # only new lines
            now = (int(self._clock.unix_s() * _NS_PER_S), 0)
            for source in sources:
                position = self._resume_positions.get(source.key, now)
                self._position_by_container[source.container_id] = position
            return
        if self._tail_lines is not None:
            sources = [
                source
                for newest_first in group_by_slot(sources)
                for source in await self._share_tail(newest_first, self._tail_lines)
            ][::-1]
        async with contextlib.AsyncExitStack() as stack:
            # An archived log is first read when its time has come, which bounds the memory.
            heads: list[tuple[int, int, LogChunk | None, AsyncIterator[LogChunk]]] = []
            for number, source in enumerate(sources):
                unread = contextlib.aclosing(self._read_unread(source, self._tail_lines))
                start_ns = source.archived.started_unix_ns if source.archived else 0
                heads.append((start_ns, number, None, await stack.enter_async_context(unread)))
            heapq.heapify(heads)
            while heads:
                _, number, chunk, chunks = heapq.heappop(heads)
                source = sources[number]
                if chunk is not None:
                    self._advance_position(source, chunk)
                    self._record_damage(source, chunk)
                    yield source.to_log_line(chunk)
                try:
                    if (chunk := await anext(chunks, None)) is not None:
                        heapq.heappush(heads, (chunk.unix_ns, number, chunk, chunks))
                except FailedPrecondition as error:
                    yield _describe_unreadable(source, error)

    async def _share_tail(self, newest_first: list[LogSource], lines: int) -> list[LogSource]:
        """Return a slot's containers, and the archived logs that fill up its last lines."""
        shared = [item for item in newest_first if not item.archived or self._has_position(item)]
        archived = [source for source in newest_first if source not in shared]
        times = ContainerLogs(since_unix_ns=self._since_ns, until_unix_ns=self._until_ns)
        for source in shared if archived else ():
            with contextlib.suppress(FailedPrecondition):  # reported when it is read
                if source.archived is None and lines > 0:
                    lines -= len(await self._list_last_times(source, times, lines))
        for source in archived:
            if lines <= 0:
                break
            assert source.archived is not None
            tail = None
            with contextlib.suppress(FailedPrecondition):  # reported when it is read
                archive = self._node.archive
                tail = await archive.find_tail(source.archived, times, self._pattern, lines)
                lines -= tail.count
            shared.append(replace(source, tail=tail))
        return shared

    async def _list_last_times(
        self, source: LogSource, times: ContainerLogs, lines: int
    ) -> deque[int]:
        """Return the times of the last selected lines of an existing container."""
        is_filtered = self._pattern or source.span_unix_ns[1]
        query = replace(times, last_lines=lines) if self._pattern else times
        query = query if is_filtered else replace(times, tail_lines=lines)
        last: deque[int] = deque(maxlen=lines)
        async with self._open_log(source, query) as chunks:
            async for chunk in chunks:
                last.append(chunk.unix_ns)
        return last

    async def _read_unread(
        self, source: LogSource, tail: int | None = None, *, follow: bool = False
    ) -> AsyncGenerator[LogChunk]:
        """Yield a container's lines after those read before, on this or an earlier stream."""
        at_ns, lines = self._get_read_position(source)
        query = ContainerLogs(
            follow=follow,
            # Lines with the last one's time are resent, and those that were read are dropped below.
            since_unix_ns=(at_ns - 1 if lines else at_ns) if at_ns else self._since_ns,
            until_unix_ns=self._until_ns,
            tail_lines=None if at_ns else tail,
        )
        query = limit_times(query, *source.span_unix_ns)
        searched_ns = self._searched_ns_by_container.get(source.container_id, 0)
        if follow and searched_ns > at_ns:
            query = replace(query, since_unix_ns=searched_ns)
        is_filtered = self._pattern or source.span_unix_ns[1]
        if is_filtered and query.tail_lines and source.archived is None:
            # The engine's tail would count all lines. Times take less memory than the matches.
            lines_max, query = query.tail_lines, replace(query, tail_lines=None)
            if not (times := await self._list_last_times(source, query, lines_max)):
                return
            query = replace(query, since_unix_ns=times[0] - 1)
        async with self._open_log(source, query) as chunks:
            async for chunk in chunks:
                if lines and chunk.unix_ns == at_ns:
                    lines -= 1
                else:
                    yield chunk

    def _open_log(
        self, source: LogSource, query: ContainerLogs
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterator[LogChunk]]:
        return contextlib.aclosing(self._read_log(source, query))

    async def _read_log(self, source: LogSource, query: ContainerLogs) -> AsyncGenerator[LogChunk]:
        """Yield the selected lines of a container, from wherever they are by now."""
        archive, log = self._node.archive, source.archived
        if log is None:
            has_lines = False
            async with self._open_container(source, query) as chunks:
                async for chunk in chunks:
                    has_lines = True
                    yield chunk
            # The engine has no lines of a container that was removed since it was listed. Its log
            # was archived before that, so only a look afterwards is sure to find it.
            if has_lines or (log := archive.get_log(*source.key)) is None:
                return
            if log.gap_end_unix_ns > (query.since_unix_ns or 0):
                self._damage_notices[source.container_id] = describe_gap(
                    source, log.gap_end_unix_ns
                )
        tail = source.tail
        if tail is None and (lines := query.tail_lines or query.last_lines):
            tail = await archive.find_tail(log, query, self._pattern, lines)
        archived = archive.read(
            log, query, self._pattern, tail, hides_secrets=self._query.hides_secrets
        )
        async with contextlib.aclosing(archived):
            async for chunk in archived:
                yield chunk

    def _open_container(
        self, source: LogSource, query: ContainerLogs
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterator[LogChunk]]:
        if self._pattern is not None:
            query = replace(query, find_lines=self._pattern.find_lines)
            return contextlib.aclosing(self._search_container(source, query, self._pattern))
        if query.last_lines and query.until_unix_ns is None:
            query = replace(query, tail_lines=query.last_lines)
        return self._runtime.logs(source.container_id, query)

    async def _search_container(
        self, source: LogSource, query: ContainerLogs, pattern: LinePattern
    ) -> AsyncGenerator[LogChunk]:
        """Yield the matching lines of an existing container."""
        async with self._runtime.logs(source.container_id, query) as chunks:
            while batch := await _read_batch(chunks, 1 if query.follow else BLOCK_LINES_MAX):
                for chunk in batch:
                    self._record_damage(source, chunk)
                text = join_lines(batch)
                for index in await self._node.archive.read_in_thread(pattern.find_lines, text):
                    yield replace(batch[index], partial=False)  # its next part may not match
                self._searched_ns_by_container[source.container_id] = batch[-1].unix_ns - 1
                self._reader_counts.record_line_read(source.container_id)

    def _record_damage(self, source: LogSource, chunk: LogChunk) -> None:
        if chunk.follows_damage:
            self._damage_notices[source.container_id] = describe_gap(source, chunk.unix_ns)

    def _has_position(self, source: LogSource) -> bool:
        return source.key in self._resume_positions

    def _get_read_position(self, source: LogSource) -> tuple[int, int]:
        """Return the time of the last line read, and how many lines with that time were read."""
        earlier = self._resume_positions.get(source.key, (0, 0))
        return self._position_by_container.setdefault(source.container_id, earlier)

    def _advance_position(self, source: LogSource, chunk: LogChunk) -> None:
        """Record how far a container was read."""
        self._reader_counts.record_line_read(source.container_id)
        at_ns, count = self._position_by_container.get(source.container_id, (0, 0))
        if chunk.unix_ns > at_ns:
            self._position_by_container[source.container_id] = (chunk.unix_ns, 1)
        elif chunk.unix_ns == at_ns:
            self._position_by_container[source.container_id] = (at_ns, count + 1)

    # ---- new lines -------------------------------------------------------------------------------

    async def _follow_new_lines(self) -> AsyncGenerator[LogLine | LogNotice]:
        """Yield new lines as they arrive, until cancelled."""
        queue: asyncio.Queue[LogLine | LogNotice] = asyncio.Queue(QUEUE_LINES_MAX)
        watching = asyncio.create_task(self._run_followers(queue), name="followed containers")
        try:
            while True:
                yield await _get_item_or_raise(queue, watching)
        finally:
            await cancel_and_wait(watching)

    async def _run_followers(self, queue: asyncio.Queue[LogLine | LogNotice]) -> None:
        """Follow all containers until cancelled."""
        async with asyncio.TaskGroup() as group:
            await self._spawn_followers(group, queue)

    async def _spawn_followers(
        self, group: asyncio.TaskGroup, queue: asyncio.Queue[LogLine | LogNotice]
    ) -> None:
        """Follow every container of the query from its start."""
        number = -1
        while True:
            number = await self._tasks.changed.wait(number)
            for state in tuple(self._tasks.states.values()):
                container_id, revision = state.container_id, self._node.get_revision(state.task_id)
                followed_unix_s, follower = self._followers.get(container_id, (0.0, None))
                if (
                    not container_id
                    or state.started_unix_s in (0.0, followed_unix_s)
                    or state.task_id in self._foreign_task_ids
                    or not query_matches_slot(self._query, state.slot)
                    or not query_matches_revision(self._query, state.slot, revision)
                ):
                    continue
                if follower is None and len(self._followers) >= CONTAINERS_PER_QUERY_MAX:
                    await queue.put(LogNotice(state.task_id, message=_TOO_MANY_CONTAINERS_NOTICE))
                    return
                source = LogSource(container_id, state.task_id, state.slot, state.container_number)
                follower = group.create_task(
                    self._follow_container(source, queue, follower), name=f"follow {container_id}"
                )
                self._followers[container_id] = (state.started_unix_s, follower)
                await asyncio.sleep(0)  # the reader is counted now, so the container stays
            self._reader_holds.close()

    async def _follow_container(
        self,
        source: LogSource,
        queue: asyncio.Queue[LogLine | LogNotice],
        earlier: asyncio.Task[None] | None,
    ) -> None:
        """Put a container's new lines into the queue until it ends, after those of its last run."""
        with self._register_reader(source):
            if earlier is not None:
                await cancel_and_wait(earlier)  # its position stays, so no line is lost or repeated
            while True:
                try:
                    await self._enqueue_unread_lines(source, queue)
                    return
                except DrayError as error:
                    if not error.retryable:
                        await queue.put(LogNotice(source.task_id, message=str(error)))
                        return
                    # Containers and logs outlive the engine.
                    await self._clock.sleep(RETRY_INTERVAL_S)

    async def _enqueue_unread_lines(
        self, source: LogSource, queue: asyncio.Queue[LogLine | LogNotice]
    ) -> None:
        """Put the unread lines into the queue, each once."""
        async with contextlib.aclosing(self._read_unread(source, follow=True)) as chunks:
            async for chunk in chunks:
                await queue.put(source.to_log_line(chunk))
                self._advance_position(source, chunk)


def _describe_unreadable(source: LogSource, error: FailedPrecondition) -> LogNotice:
    return LogNotice(source.task_id, message=f"lines of {source.name} are missing: {error}")


async def _read_batch(chunks: AsyncIterator[LogChunk], lines_max: int) -> list[LogChunk]:
    """Return the next lines, at most a block; none at the end."""
    batch, size_bytes = [], 0
    async for chunk in chunks:
        batch.append(chunk)
        size_bytes += len(chunk.data)
        if len(batch) >= lines_max or size_bytes >= BLOCK_BYTES:
            break
    return batch


async def _get_item_or_raise(
    queue: asyncio.Queue[LogLine | LogNotice], producer: asyncio.Task[None]
) -> LogLine | LogNotice:
    """Return the next item of a queue; raise the exception that ended the task filling it."""
    if not queue.empty():
        return queue.get_nowait()
    getting = asyncio.create_task(queue.get())
    try:
        await asyncio.wait({getting, producer}, return_when=asyncio.FIRST_COMPLETED)
        if not getting.done():
            producer.result()
        return await getting
    finally:
        if not getting.done():
            await cancel_and_wait(getting)
