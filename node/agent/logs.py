"""Merges the logs of several containers into one stream, in time order and without gaps.

Existing lines come first, merged by time; then, with `follow`, new lines as they arrive. An exited
container is read to its last line; a new attempt, or another task of the slot, from its first. A
query that names a job also gets the retained logs of its recent runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import math
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError, FailedPrecondition
from dray.model import SlotKey
from dray.names import ClusterId, TaskId, is_run_of, job_of_run
from dray.node.agent.disk.job_logs import JobLogStore, RetainedLog
from dray.node.agent.tasks.task_table import ChangeSignal, TaskTable
from dray.node.runtime.interface import LogChunk, LogStream, Runtime
from dray.node.runtime.interface import LogQuery as ContainerLogs
from dray.views import LogLine, LogNotice, LogQuery
from dray.views import LogStream as LineStream

__all__ = [
    "QUEUE_LINES_MAX",
    "READER_DRAIN_TIMEOUT_S",
    "TAIL_LINES_MAX",
    "LogReader",
    "LogReaderCounts",
    "query_matches_slot",
]

TAIL_LINES_MAX: Final = 100_000  # lines of one container
CONTAINERS_PER_QUERY_MAX: Final = 1_024  # containers of one query
QUEUE_LINES_MAX: Final = 1_000  # of all containers, waiting for the reader
RETRY_INTERVAL_S: Final = 0.5
READER_DRAIN_TIMEOUT_S: Final = 10.0  # how long an ended container stays for readers of its logs
JOB_READER_IDLE_TIMEOUT_S: Final = (
    30.0  # a job run's container stays until its readers stall for this long
)
JOB_READER_DRAIN_TIMEOUT_S: Final = 600.0  # but no longer than this
CLOCK_SKEW_MAX_S: Final = 60.0  # tolerated between a node and the scheduler that created a project
_NS_PER_S: Final = 1_000_000_000
_LINE_STREAM_BY_LOG_STREAM: Final = {
    LogStream.STDOUT: LineStream.STDOUT,
    LogStream.STDERR: LineStream.STDERR,
}

_TOO_MANY_CONTAINERS_NOTICE: Final = (
    f"more than {CONTAINERS_PER_QUERY_MAX} containers: this one's logs are not followed"
)


@dataclass(frozen=True, slots=True)
class _LogSource:
    """A container whose logs are read; `retained_log` is its retained log if it was removed."""

    container_id: str
    task_id: TaskId
    slot: SlotKey
    attempt: int
    retained_log: RetainedLog | None = None

    def to_log_line(self, chunk: LogChunk) -> LogLine:
        """Return a line with the names of its task."""
        return LogLine(
            self.task_id,
            self.slot,
            self.attempt,
            chunk.unix_ns,
            _LINE_STREAM_BY_LOG_STREAM[chunk.stream],
            chunk.data,
            chunk.partial,
        )


def query_matches_slot(query: LogQuery, slot: SlotKey) -> bool:
    """Return whether a query covers a slot. That of a job covers its runs."""
    names, name = query.services, slot.service
    return (
        slot.project == query.project
        and (not names or name in names or any(is_run_of(name, job) for job in names))
        and (not query.slots or slot.slot in query.slots)
    )


def predates_project(query: LogQuery, started_unix_s: float, ended_unix_s: float) -> bool:
    """Return whether a container belongs to an earlier project with the queried name."""
    created_unix_s = query.kept_since_unix_s
    return ended_unix_s < created_unix_s or started_unix_s < created_unix_s - CLOCK_SKEW_MAX_S


class LogReaderCounts:
    """Counts the readers of each container's logs, so that it is not removed before they finish."""

    def __init__(self) -> None:
        """Start without readers."""
        self.drain_timeout_s = READER_DRAIN_TIMEOUT_S
        self.job_idle_timeout_s = JOB_READER_IDLE_TIMEOUT_S
        self._readers_by_container: Counter[str] = Counter()
        self._job_lines_read: dict[str, int] = {}  # lines read so far, of containers of runs
        self._changed = ChangeSignal()

    @contextlib.contextmanager
    def track_reader(self, container_id: str, *, is_run: bool = False) -> Iterator[None]:
        """Count a reader of a container while the block runs."""
        self._readers_by_container[container_id] += 1
        if is_run:
            self._job_lines_read.setdefault(container_id, 0)
        try:
            yield
        finally:
            self._readers_by_container[container_id] -= 1
            if not self._readers_by_container[container_id]:
                del self._readers_by_container[container_id]
                self._job_lines_read.pop(container_id, None)
            self._changed.notify()

    def record_line_read(self, container_id: str) -> None:
        """Record that a reader has made progress."""
        if container_id in self._job_lines_read:
            self._job_lines_read[container_id] += 1

    async def wait_until_drained(self, container_id: str) -> None:
        """Wait until an ended container has no readers, for at most `drain_timeout_s`.

        The output of a run is its result, so its readers are waited for while they make progress.
        """
        if container_id not in self._job_lines_read:
            await self._wait_for_readers(container_id, self.drain_timeout_s)
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(JOB_READER_DRAIN_TIMEOUT_S):
                seen = -1
                while (lines := self._job_lines_read.get(container_id, seen)) != seen:
                    seen = lines
                    await self._wait_for_readers(container_id, self.job_idle_timeout_s)

    async def _wait_for_readers(self, container_id: str, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while container_id in self._readers_by_container:
                    await self._changed.wait(self._changed.version)


class LogReader:
    """Serves one log query on one node."""

    def __init__(
        self,
        query: LogQuery,
        cluster_id: ClusterId,
        tasks: TaskTable,
        runtime: Runtime,
        clock: Clock,
        followed: LogReaderCounts,
        job_logs: JobLogStore,
        is_assigned: Callable[[TaskId], bool],
    ) -> None:
        """Prepare the query; nothing is read yet."""
        self._job_logs = job_logs
        self._is_assigned = is_assigned
        self._foreign_task_ids: set[TaskId] = set()  # of an earlier project with this name
        self._reader_counts = followed
        self._query = query
        self._cluster_id = cluster_id
        self._tasks = tasks
        self._runtime = runtime
        self._clock = clock
        # By container: the time of the last line read, and how many lines with that time were read
        # (the parts of a long line have the same time).
        self._position_by_container: dict[str, tuple[int, int]] = {}
        self._resume_positions = {
            (position.task_id, position.attempt): (position.unix_ns, position.lines)
            for position in query.read_to
        }
        self._follow_tasks: dict[str, asyncio.Task[None]] = {}
        self._reader_holds = contextlib.ExitStack()  # keeps containers until they are followed
        self._tail_lines = None if query.tail is None else min(query.tail, TAIL_LINES_MAX)
        since, until = query.since_unix_s, query.until_unix_s
        self._since_ns = None if since is None else int(since * _NS_PER_S) - 1
        self._until_ns = None if until is None else int(until * _NS_PER_S)

    async def stream_lines(self) -> AsyncGenerator[LogLine | LogNotice, None]:
        """Yield lines, and notices about containers whose logs cannot be read.

        Raises:
            Unavailable: The engine is unreachable, and the query does not follow.
        """
        sources = await self._list_sources()
        with self._reader_holds:
            for source in sources:
                if job_of_run(source.slot.service):
                    self._reader_holds.enter_context(self._register_reader(source))
            async with contextlib.aclosing(self._merge_existing_lines(sources)) as merged:
                async for item in merged:
                    yield item
            if self._query.follow:
                async with contextlib.aclosing(self._follow_new_lines()) as followed:
                    async for item in followed:
                        yield item

    def _register_reader(self, source: _LogSource) -> contextlib.AbstractContextManager[None]:
        is_run = bool(job_of_run(source.slot.service))
        return self._reader_counts.track_reader(source.container_id, is_run=is_run)

    async def _list_sources(self) -> tuple[_LogSource, ...]:
        """Return the containers that the query covers, including those of earlier attempts."""
        sources = []
        states = self._tasks.states.values()
        others = {
            task.container_id for task in states if not query_matches_slot(self._query, task.slot)
        }
        for container in await self._runtime.list_containers(self._cluster_id, but=others):
            identity = container.identity
            if identity is None or not container.started_unix_s:
                continue
            state = self._tasks.states.get(identity.task_id)
            if not self._is_assigned(identity.task_id) and predates_project(
                self._query, container.started_unix_s, container.finished_unix_s or math.inf
            ):
                self._foreign_task_ids.add(identity.task_id)
            elif state is not None and query_matches_slot(self._query, state.slot):
                sources.append(
                    _LogSource(
                        container.container_id, identity.task_id, identity.slot, identity.attempt
                    )
                )
        sources += await self._list_retained_sources(
            {(source.task_id, source.attempt) for source in sources}
        )
        return tuple(
            sorted(sources, key=lambda source: (source.slot, source.attempt))[
                :CONTAINERS_PER_QUERY_MAX
            ]
        )

    async def _list_retained_sources(self, existing: set[tuple[TaskId, int]]) -> list[_LogSource]:
        """Return the retained logs of the named services, except for existing containers."""
        if not self._query.services:
            return []
        return [
            _LogSource(output.path.name, output.task_id, output.slot, output.attempt, output)
            for output in await self._job_logs.list_logs()
            if query_matches_slot(self._query, output.slot)
            and (output.task_id, output.attempt) not in existing
            and not predates_project(self._query, *await self._job_logs.read_time_span(output))
        ]

    # ---- existing lines --------------------------------------------------------------------------

    async def _merge_existing_lines(
        self, sources: tuple[_LogSource, ...]
    ) -> AsyncGenerator[LogLine | LogNotice, None]:
        """Yield the existing lines of all containers, in time order."""
        now_ns = int(self._clock.unix_s() * _NS_PER_S)
        async with contextlib.AsyncExitStack() as stack:
            heads: list[tuple[int, int, LogChunk, AsyncIterator[LogChunk]]] = []
            for number, source in enumerate(sources):
                if self._query.tail == 0:  # only new lines
                    key = (source.task_id, source.attempt)
                    self._position_by_container[source.container_id] = self._resume_positions.get(
                        key, (now_ns, 0)
                    )
                    continue
                try:
                    chunks = await stack.enter_async_context(
                        self._open_unread_log(source, self._tail_lines)
                    )
                except FailedPrecondition as error:
                    yield LogNotice(source.task_id, message=str(error))
                    continue
                first = await anext(chunks, None)
                if first is not None:
                    heapq.heappush(heads, (first.unix_ns, number, first, chunks))
            while heads:
                _, number, chunk, chunks = heapq.heappop(heads)
                self._advance_position(sources[number], chunk)
                yield sources[number].to_log_line(chunk)
                next_chunk = await anext(chunks, None)
                if next_chunk is not None:
                    heapq.heappush(heads, (next_chunk.unix_ns, number, next_chunk, chunks))

    @contextlib.asynccontextmanager
    async def _open_unread_log(
        self, source: _LogSource, tail: int | None = None, *, follow: bool = False
    ) -> AsyncIterator[AsyncIterator[LogChunk]]:
        """Open a container's logs after the lines read before, on this or an earlier stream."""
        at_ns, lines = self._get_read_position(source)
        query = ContainerLogs(
            follow=follow,
            # Lines with the last one's time are resent; `_skip_read_lines` drops those read.
            since_unix_ns=(at_ns - 1 if lines else at_ns) if at_ns else self._since_ns,
            until_unix_ns=self._until_ns,
            tail_lines=None if at_ns else tail,
        )
        async with (
            self._open_log(source, query) as chunks,
            contextlib.aclosing(_skip_read_lines(chunks, at_ns, lines)) as rest,
        ):
            yield rest

    def _open_log(
        self, source: _LogSource, query: ContainerLogs
    ) -> contextlib.AbstractAsyncContextManager[AsyncIterator[LogChunk]]:
        if source.retained_log is None:
            return self._runtime.logs(source.container_id, query)
        return contextlib.aclosing(self._job_logs.read_log(source.retained_log, query))

    def _get_read_position(self, source: _LogSource) -> tuple[int, int]:
        """Return the time of the last line read, and how many lines with that time were read."""
        earlier = self._resume_positions.get((source.task_id, source.attempt), (0, 0))
        return self._position_by_container.setdefault(source.container_id, earlier)

    def _advance_position(self, source: _LogSource, chunk: LogChunk) -> None:
        """Record how far a container was read."""
        self._reader_counts.record_line_read(source.container_id)
        at_ns, count = self._position_by_container.get(source.container_id, (0, 0))
        if chunk.unix_ns > at_ns:
            self._position_by_container[source.container_id] = (chunk.unix_ns, 1)
        elif chunk.unix_ns == at_ns:
            self._position_by_container[source.container_id] = (at_ns, count + 1)

    # ---- new lines -------------------------------------------------------------------------------

    async def _follow_new_lines(self) -> AsyncGenerator[LogLine | LogNotice, None]:
        """Yield new lines as they arrive, until cancelled."""
        queue: asyncio.Queue[LogLine | LogNotice] = asyncio.Queue(QUEUE_LINES_MAX)
        watching = asyncio.create_task(self._run_followers(queue), name="followed containers")
        try:
            while True:
                yield await _get_item_or_raise(queue, watching)
        finally:
            watching.cancel()
            await asyncio.wait({watching})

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
                container_id = state.container_id
                if (
                    not container_id
                    or not state.started_unix_s
                    or container_id in self._follow_tasks
                    or state.task_id in self._foreign_task_ids
                    or not query_matches_slot(self._query, state.slot)
                ):
                    continue
                if len(self._follow_tasks) >= CONTAINERS_PER_QUERY_MAX:
                    await queue.put(LogNotice(state.task_id, message=_TOO_MANY_CONTAINERS_NOTICE))
                    return
                source = _LogSource(container_id, state.task_id, state.slot, state.attempt)
                self._follow_tasks[container_id] = group.create_task(
                    self._follow_container(source, queue), name=f"follow {container_id}"
                )
                await asyncio.sleep(0)  # the reader is counted now, so the container stays
            self._reader_holds.close()

    async def _follow_container(
        self, source: _LogSource, queue: asyncio.Queue[LogLine | LogNotice]
    ) -> None:
        """Put a container's new lines into the queue until it ends."""
        with self._register_reader(source):
            while True:
                try:
                    await self._enqueue_unread_lines(source, queue)
                    return
                except DrayError as error:
                    if not error.retryable:
                        await queue.put(LogNotice(source.task_id, message=str(error)))
                        return
                    await self._clock.sleep(
                        RETRY_INTERVAL_S
                    )  # containers and logs outlive the engine

    async def _enqueue_unread_lines(
        self, source: _LogSource, queue: asyncio.Queue[LogLine | LogNotice]
    ) -> None:
        """Put the unread lines into the queue, each once."""
        async with self._open_unread_log(source, follow=True) as chunks:
            async for chunk in chunks:
                await queue.put(source.to_log_line(chunk))
                self._advance_position(source, chunk)


async def _skip_read_lines(
    chunks: AsyncIterator[LogChunk], at_ns: int, lines: int
) -> AsyncGenerator[LogChunk, None]:
    """Yield all chunks but the first `lines` with the time `at_ns`."""
    async for chunk in chunks:
        if lines and chunk.unix_ns == at_ns:
            lines -= 1
            continue
        yield chunk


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
            getting.cancel()
            await asyncio.wait({getting})
