"""Serves the Docker API's log endpoints for services and tasks."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Iterable
from dataclasses import replace
from typing import Final

from dray.client import Client
from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.answers.log_frames import (
    SYSTEM_ERROR_STREAM_TYPE,
    LogFormat,
    encode_frame,
    encode_log_line,
)
from dray.docker_api.core.routes import Route
from dray.docker_api.core.task_history import (
    describe_log_source,
    get_api_task_id,
    has_written_line,
    is_awaiting_restart,
    split_into_swarm_tasks,
)
from dray.docker_api.reads import ReadHandlers
from dray.docker_api.wire import HandlerResult, StreamReply
from dray.errors import DrayError, InvalidRequest, Unavailable
from dray.model import JOB_KINDS, TERMINAL_ATTEMPT_STATES, SlotKey
from dray.names import TaskId
from dray.templates.swarm import swarm_service_id
from dray.views import LogLine, LogPositions, LogQuery, Service, Task

_RETRY_INTERVAL_S: Final = 1.0  # after a scheduler was lost
_TAIL_LINES_MAX: Final = 100_000
_CACHED_SOURCES_MAX: Final = 10_000  # containers of one stream


class LogHandlers:
    """The handlers of the log endpoints."""

    def __init__(self, cluster: CachedCluster, reads: ReadHandlers, clock: Clock) -> None:
        """Read from the cluster; `reads` finds what is named."""
        self._cluster = cluster
        self._read_handlers = reads
        self._clock = clock

    async def service_logs(self, target: Route) -> HandlerResult:
        """Stream the lines of a service."""
        async with self._cluster.client() as client:
            service = await self._read_handlers.find_service(client, target.object_name)
        return self._make_stream_response(
            target,
            _parse_log_query(target, service, self._clock.unix_s()),
            _LineEncoder(self._cluster, _parse_log_format(target, service)),
        )

    async def task_logs(self, target: Route) -> HandlerResult:
        """Stream the lines of one task."""
        async with self._cluster.client() as client:
            task, service = await self._read_handlers.find_task(client, target.object_name)
        report = task.observed
        has_ended = report is not None and report.state in TERMINAL_ATTEMPT_STATES
        has_ended &= not is_awaiting_restart(task)
        now_unix_s, slots = self._clock.unix_s(), (task.slot.slot,)
        query = _parse_log_query(target, service, now_unix_s, slots, has_ended=has_ended)
        return self._make_stream_response(
            target, query, _LineEncoder(self._cluster, _parse_log_format(target, service), task)
        )

    def _make_stream_response(
        self, target: Route, query: LogQuery, encoder: _LineEncoder
    ) -> StreamReply:
        kind = (
            "multiplexed"
            if target.api_version >= (1, 42) and not encoder.log_format.is_raw
            else "raw"
        )
        return StreamReply(
            self._stream_frames(query, encoder), f"application/vnd.docker.{kind}-stream"
        )

    async def _stream_frames(self, query: LogQuery, encoder: _LineEncoder) -> AsyncGenerator[bytes]:
        """Yield encoded lines; when following, retry while the cluster is unavailable."""
        started_s, positions, rest = self._clock.unix_s(), LogPositions(), query
        has_begun = False
        missing: list[str] = []
        while True:
            try:
                async with (
                    self._cluster.client() as client,
                    contextlib.aclosing(client.stream_logs(rest)) as replies,
                ):
                    async for reply in replies:
                        positions.note(reply.lines)
                        has_begun |= bool(reply.lines)
                        if data := await encoder.encode_lines(client, query, reply.lines):
                            yield data
                        if not query.follow:  # else they come later
                            missing += [
                                notice.message for notice in reply.notices if notice.node_id
                            ]
                break
            except DrayError as error:
                if not query.follow or not (error.retryable or isinstance(error, Unavailable)):
                    missing.append(str(error))
                    break
            if has_begun or query.tail == 0:  # else the last lines are still to come
                rest = positions.rest_of(query, started_s)
            await self._clock.sleep(_RETRY_INTERVAL_S)
        if missing and not encoder.log_format.is_raw:
            yield encode_frame(SYSTEM_ERROR_STREAM_TYPE, "\n".join(missing).encode())


class _LineEncoder:
    """Encodes the log lines of one service.

    Attributes:
        log_format: The request's format options.
    """

    def __init__(self, cluster: CachedCluster, how: LogFormat, only: Task | None = None) -> None:
        """Encode lines in the format `how`; with `only`, just those of one Swarm task."""
        self.log_format = how
        self._cluster = cluster
        self._only_task = only
        self._ids_by_attempt: dict[tuple[TaskId, int], tuple[str, str]] = {}  # of task and node

    async def encode_lines(
        self, client: Client, query: LogQuery, lines: Iterable[LogLine]
    ) -> bytes:
        """Return lines of the query as bytes."""
        only = self._only_task
        wanted = [line for line in lines if only is None or has_written_line(only, line)]
        if self.log_format.has_details:
            await self._identify_sources(client, query, wanted)
        service = swarm_service_id(query.project, query.services[0])
        frames = []
        for line in wanted:
            task, node = self._ids_by_attempt.get((line.task_id, line.attempt), (line.task_id, ""))
            named = line if task == line.task_id else replace(line, task_id=TaskId(task))
            frames.append(encode_log_line(named, self.log_format, node, service))
        return b"".join(frames)

    async def _identify_sources(
        self, client: Client, query: LogQuery, lines: Iterable[LogLine]
    ) -> None:
        """Look up the Swarm task and the node of each container that was not seen before."""
        by_attempt = {(line.task_id, line.attempt): line for line in lines}
        if by_attempt.keys() <= self._ids_by_attempt.keys():
            return
        if len(self._ids_by_attempt) > _CACHED_SOURCES_MAX:
            self._ids_by_attempt.clear()
        listed = await client.list_tasks(
            query.project, query.services, with_ended=True, with_history=True
        )
        tasks = split_into_swarm_tasks(listed.tasks)
        for key in by_attempt.keys() - self._ids_by_attempt.keys():
            line = by_attempt[key]
            slot = SlotKey(query.project, query.services[0], line.slot.slot if line.slot else 1)
            source = describe_log_source(line, slot, tasks)
            self._cluster.record_log_source(source)
            self._ids_by_attempt[key] = (get_api_task_id(source), source.node_id or "")


def _parse_log_format(target: Route, service: Service) -> LogFormat:
    """Return the request's format options.

    Raises:
        InvalidRequest: Neither stdout nor stderr is requested.
    """
    log_format = LogFormat(
        target.get_query_flag("stdout"),
        target.get_query_flag("stderr"),
        target.get_query_flag("timestamps"),
        target.get_query_flag("details"),
        service.record.spec.task.container.tty,
    )
    if not (log_format.stdout or log_format.stderr):
        raise InvalidRequest("must specify at least one of 'stdout' or 'stderr'")
    return log_format


def _parse_log_query(
    target: Route,
    service: Service,
    now_unix_s: float,
    slots: tuple[int, ...] = (),
    *,
    has_ended: bool = False,
) -> LogQuery:
    """Build the log query from the request's parameters.

    Of removed containers only those of jobs are included: `docker` looks up each line's task.
    """
    spec = service.record.spec
    is_job = spec.mode.kind in JOB_KINDS or bool(spec.dray.schedule)
    tail = target.get_query_value("tail")
    is_number = tail.isdecimal() and len(tail) < 10  # all other words mean all, as for Docker
    return LogQuery(
        service.record.project,
        (spec.name,),
        slots,
        tail=min(int(tail), _TAIL_LINES_MAX) if is_number else None,
        since_unix_s=target.get_query_unix_s("since"),
        follow=target.get_query_flag("follow") and not has_ended,
        removed_since_unix_s=0.0 if is_job else now_unix_s,
    )
