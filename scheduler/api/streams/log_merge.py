"""Merges the log lines of many nodes into one stream.

Each node sends its tasks' lines in order. Without `follow` they are merged by time; with it they
are forwarded as they arrive. A node that is unreachable, or fails midway, is reported by a notice
in the stream. With `follow`, that node is retried until it is back, and resumes after the last line
received.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from dataclasses import replace
from typing import Any, Final

from dray.cluster.node_messages import OpenRelay
from dray.convert import from_proto
from dray.errors import DrayError, InvalidRequest, NotLeader
from dray.names import NodeId, is_run_of, run_name
from dray.scheduler.api.context import ApiEnvironment, StateProvider
from dray.scheduler.api.core.lookup import find_project, find_service
from dray.scheduler.api.core.state import ClusterState
from dray.scheduler.store.core.records import ProjectRecord
from dray.views import (
    LogLine,
    LogLines,
    LogNotice,
    LogPositions,
    LogQuery,
    ResponseHeader,
    StreamLogsResponse,
)

__all__ = ["NODES_PER_QUERY_MAX", "RESUME_POSITIONS_MAX", "TAIL_LINES_MAX", "LogMerger"]

TAIL_LINES_MAX: Final = 100_000
NODES_PER_QUERY_MAX: Final = 500  # nodes of one query
RESUME_POSITIONS_MAX: Final = 65_536  # resume positions in one query, one per attempt
_RETRY_INITIAL_S: Final = 0.25  # before a failed node is retried; doubles
_RETRY_MAX_S: Final = 2.0
_READ_AHEAD_MESSAGES: Final = 4  # of one node, 64 KiB each: read ahead of the merge
_BATCH_BYTES_MAX: Final = 262_144  # of one reply, well below a message
_END_OF_STREAM: Final = None


class _NodeLogSource:
    """The lines of one node, read a little ahead."""

    def __init__(self, node_id: NodeId) -> None:
        self.node_id = node_id
        self.queue: asyncio.Queue[LogLines | LogNotice | None] = asyncio.Queue(_READ_AHEAD_MESSAGES)


class LogMerger:
    """The log queries of one scheduler."""

    def __init__(self, environment: ApiEnvironment, states: StateProvider) -> None:
        """Query nodes through the environment's relays."""
        self._environment = environment
        self._states = states

    async def stream_responses(
        self, request: Any, header: ResponseHeader
    ) -> AsyncGenerator[StreamLogsResponse, None]:
        """Yield the replies to a query; the first one has the header.

        Raises:
            DrayError: The query is refused.
        """
        query = from_proto(request.query, LogQuery, name="query")
        state = self._states.current()
        project = _validate_query(state, query)
        query = replace(query, kept_since_unix_s=project.created_unix_s)
        nodes = _nodes_for_query(state, query)
        yield StreamLogsResponse(header)
        if not nodes and not query.follow:
            yield StreamLogsResponse(notices=(LogNotice(None, message=_no_tasks_message(query)),))
        merge = (
            self._follow_all_nodes(query, nodes)
            if query.follow
            else self._merge_lines(query, nodes)
        )
        async with contextlib.aclosing(merge) as replies:
            async for reply in replies:
                yield reply

    async def _merge_lines(
        self, query: LogQuery, nodes: list[NodeId]
    ) -> AsyncGenerator[StreamLogsResponse, None]:
        """Yield all lines in time order, and end."""
        sources = [_NodeLogSource(node_id) for node_id in nodes]
        readers = [
            asyncio.create_task(self._read_node_logs(source, query), name="log reader")
            for source in sources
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
            await _cancel_all(readers)

    async def _follow_all_nodes(
        self, query: LogQuery, nodes: list[NodeId]
    ) -> AsyncGenerator[StreamLogsResponse, None]:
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
            await _cancel_all([reading])

    async def _run_node_followers(
        self, query: LogQuery, nodes: list[NodeId], shared: asyncio.Queue[LogLines | LogNotice]
    ) -> None:
        """Run a reader for every node that has tasks of the query, until cancelled.

        Raises:
            NotLeader: Another scheduler leads now.
        """
        known: set[NodeId] = set()
        current = query
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    state = self._states.current()
                    for node_id in (*nodes, *_nodes_for_query(state, query)):
                        if node_id not in known:
                            known.add(node_id)
                            group.create_task(self._follow_node(node_id, current, shared))
                    await self._environment.mirror.wait_changed(state.snapshot.revision)
                    # The tasks of later nodes are new: all of their lines are read.
                    current = replace(query, tail=None)
        except* NotLeader as errors:
            failure = errors.exceptions[0]
        raise failure  # Python 3.11.2 wraps an error raised inside `except*` in a new group

    async def _follow_node(
        self, node_id: NodeId, query: LogQuery, shared: asyncio.Queue[LogLines | LogNotice]
    ) -> None:
        """Follow one node's lines, resuming from the last position after a disconnect."""
        clock = self._environment.clock
        started_unix_s = clock.unix_s()
        positions = LogPositions(query.read_to)
        node_query, pause_s, is_disconnected, has_begun = query, _RETRY_INITIAL_S, False, False
        while True:
            try:
                async with self._environment.relays.open(
                    node_id, OpenRelay(logs=node_query)
                ) as relay:
                    pause_s, is_disconnected = _RETRY_INITIAL_S, False
                    async for message in relay.output():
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
            await clock.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_MAX_S)

    async def _read_node_logs(self, source: _NodeLogSource, query: LogQuery) -> None:
        """Read one node's lines into its queue; a failure becomes a notice."""
        try:
            request = OpenRelay(logs=query)
            async with self._environment.relays.open(source.node_id, request) as relay:
                async for message in relay.output():
                    if isinstance(message, LogLines | LogNotice):
                        await source.queue.put(message)
        except DrayError as error:
            await source.queue.put(self._missing_lines_notice(source.node_id, error))
        await source.queue.put(_END_OF_STREAM)

    def _missing_lines_notice(self, node_id: NodeId, error: DrayError) -> LogNotice:
        text = f"lines from node {self._node_name(node_id)} are missing: {error.message}"
        return LogNotice(None, node_id, text)

    def _delayed_lines_notice(self, node_id: NodeId, error: DrayError) -> LogNotice:
        node_name = self._node_name(node_id)
        text = f"lines from node {node_name} will follow when it is back: {error.message}"
        return LogNotice(None, node_id, text)

    def _node_name(self, node_id: NodeId) -> str:
        record = self._environment.mirror.snapshot.nodes.get(node_id)
        return record.name if record else node_id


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
            await _cancel_all([getting])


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


async def _cancel_all(tasks: Sequence[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)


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
    if query.slots and len(query.services) != 1:
        raise InvalidRequest("slots need exactly one service")
    project = find_project(state.snapshot, query.project)
    finished_runs = {
        run_name(key.service, number)
        for key, number in state.snapshot.run_verdicts
        if key.project == query.project
    }
    for service in query.services:
        if service not in finished_runs:
            find_service(state.snapshot, query.project, service)
    return project


def _no_tasks_message(query: LogQuery) -> str:
    """Return the notice for a query that no node has tasks of."""
    names = [f"{query.project}/{service}" for service in query.services] or [query.project]
    if query.slots:
        names = [f"{names[0]}.{number}" for number in query.slots]
    return (
        f"{', '.join(names)} has no tasks, so there are no lines (see `dray ps`; `dray "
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
