"""Selects the containers and archived logs that a query covers, and keeps them for its reader."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final

from dray.model import ServiceKey, SlotKey
from dray.names import TaskId, is_run_of
from dray.node.agent.logs.archive import LogTail
from dray.node.agent.logs.core import ArchivedLog, get_owner
from dray.node.runtime.interface import Container, LogChunk, LogStream
from dray.node.system.signals import ChangeSignal
from dray.views import LogLine, LogNotice, LogQuery
from dray.views import LogStream as LineStream

CLOCK_SKEW_MAX_S: Final = 60.0  # tolerated between a node and the scheduler that created a project
_NS_PER_S: Final = 1_000_000_000
_LINE_STREAM_BY_LOG_STREAM: Final = {
    LogStream.STDOUT: LineStream.STDOUT,
    LogStream.STDERR: LineStream.STDERR,
}

READER_DRAIN_TIMEOUT_S: Final = 10.0  # how long an ended container stays for readers of its logs
# A job run's container stays until its readers stall for this long.
JOB_READER_IDLE_TIMEOUT_S: Final = 30.0
JOB_READER_DRAIN_TIMEOUT_S: Final = 600.0  # but no longer than this


@dataclass(frozen=True, slots=True)
class LogSource:
    """A container whose log is read.

    Attributes:
        container_id: Docker's id; for a removed container, another unique name.
        revision: Its service's revision; 0: unknown.
        ended_unix_s: When it ended; infinite while it runs.
        archived: Its log, if it was removed.
        tail: The part of `archived` to read; None: all.
        span_unix_ns: The part of an existing container's log to read: after the first time, and
            up to the second; None: no limit.
    """

    container_id: str
    task_id: TaskId
    slot: SlotKey
    attempt: int
    revision: int = 0
    ended_unix_s: float = math.inf
    archived: ArchivedLog | None = None
    tail: LogTail | None = None
    span_unix_ns: tuple[int | None, int | None] = (None, None)

    @property
    def key(self) -> tuple[TaskId, int]:
        """Identifies the attempt."""
        return self.task_id, self.attempt

    @property
    def name(self) -> str:
        """Its slot, as users write it."""
        return f"{self.slot.project}/{self.slot.service}.{self.slot.slot}"

    def to_log_line(self, chunk: LogChunk) -> LogLine:
        """Return a line with the names of its task."""
        stream = _LINE_STREAM_BY_LOG_STREAM[chunk.stream]
        return LogLine(
            self.task_id, self.slot, self.attempt, chunk.unix_ns, stream, chunk.data, chunk.partial
        )


def query_matches_slot(query: LogQuery, slot: SlotKey) -> bool:
    """Return whether a query covers a slot. That of a job covers its runs."""
    names, name = query.services, slot.service
    return (
        slot.project == query.project
        and (not names or name in names or any(is_run_of(name, job) for job in names))
        and (not query.slots or slot.slot in query.slots)
    )


def query_matches_revision(query: LogQuery, slot: SlotKey, revision: int) -> bool:
    """Return whether a query covers a task's revision; runs have numbers of their own."""
    return query.revision is None or (
        slot.service in query.services and revision in (query.revision, *query.kept_revisions)
    )


def predates_project(query: LogQuery, started_unix_s: float, ended_unix_s: float) -> bool:
    """Return whether a container belongs to an earlier project with the queried name."""
    created_unix_s = query.kept_since_unix_s
    return ended_unix_s < created_unix_s or started_unix_s < created_unix_s - CLOCK_SKEW_MAX_S


def list_archived_sources(query: LogQuery, logs: Iterable[ArchivedLog]) -> Iterator[LogSource]:
    """Yield the archived logs of a query's slots that an earlier stream has not finished."""
    resumed = {(position.task_id, position.attempt) for position in query.read_to}
    first_resumed = dict(sorted(resumed, reverse=True))  # positions cover the newest attempts
    for log in logs:
        ended_unix_s = log.ended_unix_ns / _NS_PER_S
        is_recent = log.removed_unix_s >= query.removed_since_unix_s
        if (
            query_matches_slot(query, log.slot)
            and (query.previous or ended_unix_s >= (query.since_unix_s or 0.0))
            and not predates_project(query, log.started_unix_ns / _NS_PER_S, ended_unix_s)
            and (is_recent or (log.task_id, log.attempt) in resumed)
            and log.attempt >= first_resumed.get(log.task_id, 0)
        ):
            yield LogSource(
                log.file_name, log.task_id, log.slot, log.attempt, log.revision, ended_unix_s, log
            )


def narrow_to_ended_run(
    source: LogSource, container: Container, log_starts_unix_s: tuple[float, float]
) -> LogSource:
    """Return the last run that has ended, of a container that may have run several times."""
    previous_unix_ns, latest_unix_ns = (int(at_s * _NS_PER_S) for at_s in log_starts_unix_s)
    if not latest_unix_ns:
        return source
    if container.exit_code is not None and container.finished_unix_s > log_starts_unix_s[1]:
        return replace(source, span_unix_ns=(latest_unix_ns, None))
    span_unix_ns = (previous_unix_ns or None, latest_unix_ns)
    return replace(source, ended_unix_s=container.finished_unix_s, span_unix_ns=span_unix_ns)


def filter_sources(query: LogQuery, sources: Iterable[LogSource]) -> list[LogSource]:
    """Apply a query's `revision`, `attempts` and `previous`."""
    selected = [item for item in sources if query_matches_revision(query, item.slot, item.revision)]
    if query.attempts:
        keys = {(position.task_id, position.attempt) for position in query.attempts}
        return [source for source in selected if source.key in keys]
    if query.previous:
        ended = (source for source in selected if source.ended_unix_s < math.inf)
        return [newest_first[0] for newest_first in group_by_slot(ended)]
    return selected


def group_by_slot(sources: Iterable[LogSource]) -> list[list[LogSource]]:
    """Return the sources of each slot, the newest first; all runs of a job share their slots."""
    groups: dict[tuple[ServiceKey, int], list[LogSource]] = {}
    for source in sorted(sources, key=lambda item: (item.ended_unix_s, item.attempt), reverse=True):
        groups.setdefault((get_owner(source.slot), source.slot.slot), []).append(source)
    return list(groups.values())


def describe_gap(source: LogSource, end_unix_ns: int) -> LogNotice:
    """Return the notice for a log that is incomplete before a time."""
    text = f"lines of {source.name} before {_format_time(end_unix_ns)} may be missing"
    cause = "its log was rotated, damaged or too large to keep"
    return LogNotice(source.task_id, message=f"{text}: {cause}")


def describe_losses(
    query: LogQuery, losses: Mapping[ServiceKey, int], node_name: str, *, has_sources: bool
) -> Iterator[LogNotice]:
    """Yield notices for the logs in a query's time range that the node does not keep."""
    since_unix_s = max(query.since_unix_s or 0.0, query.kept_since_unix_s)
    for key, unix_ns in losses.items():
        is_named = not query.services or any(
            name == key.service or (not has_sources and is_run_of(name, key.service))
            for name in query.services
        )
        if key.project == query.project and is_named and unix_ns / _NS_PER_S >= since_unix_s:
            yield LogNotice(
                message=f"node {node_name} no longer has all lines that removed containers of "
                f"{key.project}/{key.service} wrote before {_format_time(unix_ns)}"
            )


def _format_time(unix_ns: int) -> str:
    return datetime.fromtimestamp(-(-unix_ns // _NS_PER_S), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class LogReaderCounts:
    """Counts the readers of each container's logs, so that it is not removed before they finish."""

    def __init__(self) -> None:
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
