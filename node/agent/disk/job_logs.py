"""Retains the logs of recent job runs on disk after their containers are removed.

There is one file per container in the node's data directory: `PROJECT~SERVICE~SLOT~ATTEMPT~TASK`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter, deque
from collections.abc import AsyncGenerator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.convert.node_messages import log_lines_from_bytes, log_lines_to_bytes
from dray.errors import DrayError
from dray.model import SlotKey
from dray.names import TaskId, is_id, job_of_run
from dray.node.agent.disk.atomic_files import make_directory, read_file, write_file
from dray.node.runtime.interface import LogChunk, LogQuery, LogStream, Runtime
from dray.views import LogLine
from dray.views import LogStream as LineStream

__all__ = ["BYTES_PER_LOG_MAX", "LOGS_PER_JOB_MAX", "JobLogStore", "RetainedLog"]

BYTES_PER_LOG_MAX: Final = 1_048_576  # of one container; the beginning is dropped
LOGS_PER_JOB_MAX: Final = 20  # containers of one job
TOTAL_BYTES_MAX: Final = 256 * 1024 * 1024  # of all jobs
TOTAL_LOGS_MAX: Final = 5_000  # containers of all jobs, also of projects that are gone
LINES_PER_LOG_MAX: Final = 20_000  # of one container
LINE_OVERHEAD_BYTES: Final = 40  # of a line without its text
READ_TIMEOUT_S: Final = 10.0
TRUNCATION_NOTICE: Final = (
    b"dray: earlier output is missing: the last 20,000 lines or 1 MiB of a job are kept"
)
_LINE_STREAM_BY_LOG_STREAM: Final = {
    LogStream.STDOUT: LineStream.STDOUT,
    LogStream.STDERR: LineStream.STDERR,
}
_LOG_STREAM_BY_LINE_STREAM: Final = {
    line: chunk for chunk, line in _LINE_STREAM_BY_LOG_STREAM.items()
}


@dataclass(frozen=True, slots=True)
class RetainedLog:
    """The retained log of one job container, written when the container was removed."""

    path: Path
    slot: SlotKey
    attempt: int
    task_id: TaskId
    written_unix_s: float
    size_bytes: int


class JobLogStore:
    """The job logs that the node retains."""

    def __init__(self, directory: Path, runtime: Runtime) -> None:
        """Set the directory; it is created with the first file."""
        self._directory = directory
        self._runtime = runtime

    async def save_log(
        self, slot: SlotKey, task_id: TaskId, attempt: int, container_id: str
    ) -> None:
        """Save the tail of a container's log, on a best-effort basis.

        The container is removed either way. While the engine is down it stays, and this is called
        again.
        """
        lines: deque[LogLine] = deque()
        size_bytes, is_truncated = len(TRUNCATION_NOTICE) + LINE_OVERHEAD_BYTES, False
        with contextlib.suppress(TimeoutError, DrayError):  # what was read so far is kept
            async with (
                asyncio.timeout(READ_TIMEOUT_S),
                self._runtime.logs(
                    container_id, LogQuery(tail_lines=LINES_PER_LOG_MAX + 1)
                ) as chunks,
            ):
                async for chunk in chunks:
                    stream = _LINE_STREAM_BY_LOG_STREAM[chunk.stream]
                    line = LogLine(
                        task_id, None, 0, chunk.unix_ns, stream, chunk.data, chunk.partial
                    )
                    lines.append(line)
                    size_bytes += len(chunk.data) + LINE_OVERHEAD_BYTES
                    while size_bytes > BYTES_PER_LOG_MAX or len(lines) > LINES_PER_LOG_MAX:
                        size_bytes -= len(lines.popleft().line) + LINE_OVERHEAD_BYTES
                        is_truncated = True
        if is_truncated:  # a reader that resumes after the gap does not get this line
            unix_ns = lines[0].unix_ns - 1
            lines.appendleft(
                LogLine(task_id, None, 0, unix_ns, LineStream.STDERR, TRUNCATION_NOTICE)
            )
        if lines:
            parts = (slot.project, slot.service, str(slot.slot), str(attempt), task_id)
            await asyncio.to_thread(self._write_log, "~".join(parts), tuple(lines))

    async def list_logs(self) -> list[RetainedLog]:
        """Return all retained logs."""
        return await asyncio.to_thread(self._scan_logs)

    async def read_log(self, kept: RetainedLog, query: LogQuery) -> AsyncGenerator[LogChunk, None]:
        """Read a retained log as `Runtime.logs` reads a container's."""
        for line in await asyncio.to_thread(self._read_lines, kept, query):
            assert line.stream is not None
            yield LogChunk(
                _LOG_STREAM_BY_LINE_STREAM[line.stream], line.unix_ns, line.line, line.is_partial
            )

    async def read_time_span(self, kept: RetainedLog) -> tuple[float, float]:
        """Return the times of a log's first and last line; its file may be much newer."""
        lines = await asyncio.to_thread(self._read_lines, kept, LogQuery())
        return (lines[0].unix_ns / 1e9, lines[-1].unix_ns / 1e9) if lines else (0.0, 0.0)

    def _read_lines(self, log: RetainedLog, query: LogQuery) -> list[LogLine]:
        lines: Iterable[LogLine] = ()
        with contextlib.suppress(DrayError):  # a broken file has no lines
            lines = log_lines_from_bytes(read_file(log.path) or b"")
        if query.tail_lines is not None:
            lines = deque(lines, query.tail_lines)
        since, until = query.since_unix_ns, query.until_unix_ns
        return [
            line
            for line in lines
            if (since is None or line.unix_ns > since) and (until is None or line.unix_ns <= until)
        ]

    def _write_log(self, name: str, lines: tuple[LogLine, ...]) -> None:
        with contextlib.suppress(DrayError):  # a full disk: the task's end matters more
            make_directory(self._directory)
            write_file(self._directory / name, log_lines_to_bytes(lines))
        self._prune_oldest_logs()

    def _prune_oldest_logs(self) -> None:
        """Remove the oldest logs that exceed the limits."""
        counts: Counter[tuple[str, str]] = Counter()
        size_bytes = 0
        newest_first = sorted(self._scan_logs(), key=lambda log: log.written_unix_s, reverse=True)
        for number, log in enumerate(newest_first, start=1):
            job = (log.slot.project, job_of_run(log.slot.service) or log.slot.service)
            counts[job] += 1
            size_bytes += log.size_bytes
            fits = size_bytes <= TOTAL_BYTES_MAX and number <= TOTAL_LOGS_MAX
            if counts[job] > LOGS_PER_JOB_MAX or not fits:
                with contextlib.suppress(OSError):
                    log.path.unlink()

    def _scan_logs(self) -> list[RetainedLog]:
        logs = []
        with contextlib.suppress(OSError):  # the directory does not exist yet
            for entry in os.scandir(self._directory):
                parts = entry.name.split("~")
                if len(parts) != 5 or not is_id(parts[4]):  # half written
                    continue
                project, service, slot, attempt, task_id = parts
                with contextlib.suppress(FileNotFoundError):  # dropped meanwhile
                    stat = entry.stat()
                    logs.append(
                        RetainedLog(
                            Path(entry),
                            SlotKey(project, service, int(slot)),
                            int(attempt),
                            TaskId(task_id),
                            stat.st_mtime,
                            stat.st_size,
                        )
                    )
        return logs
