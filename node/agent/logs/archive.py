"""Stores the logs of removed containers in the node's data directory, one file each."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import tempfile
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.daemon.log_search import LinePattern
from dray.errors import DrayError, FailedPrecondition
from dray.machine.disk_space import free_bytes_min
from dray.model import ServiceKey
from dray.names import TaskId
from dray.node import older_data
from dray.node.agent.logs.blocks import Block, append_block, list_blocks, read_next_lines
from dray.node.agent.logs.core import (
    ArchivedLog,
    LogRetention,
    get_owner,
    parse_file_name,
    select_expired,
)
from dray.node.runtime.interface import LogChunk, LogQuery
from dray.node.system.files import make_directory, read_file
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.utils.atomic_files import write_file

PRUNE_INTERVAL_S: Final = 60.0
PRUNE_PAUSE_S: Final = 5.0
FULL_DISK_BYTES_MAX: Final = 16 * 1024 * 1024  # kept on a full disk: they may show what filled it
CONCURRENT_READS_MAX: Final = 2  # the daemon's other disk access shares the thread pool
LOSSES_MAX: Final = 5_000  # services
_LOSSES_FILE: Final = "deleted.json"
_DRAFT_SUFFIX: Final = ".draft"


@dataclass(frozen=True, slots=True)
class LogTail:
    """The last `count` selected lines of a log: those of `blocks`, except the first `skipped`."""

    blocks: tuple[Block, ...]
    skipped: int
    count: int


class LogArchive:
    """The archived logs of a node. Call `load` first.

    Attributes:
        retention: The configured limits.
    """

    def __init__(
        self, data_directory: Path, retention: LogRetention, clock: Clock, log: Logger
    ) -> None:
        """Set the directory; it is created with the first file."""
        self.retention = retention
        self._directory = data_directory / "logs"
        self._data_directory = data_directory
        self._clock = clock
        self._log = log
        self._logs: dict[tuple[TaskId, int], ArchivedLog] = {}
        self._losses: dict[ServiceKey, int] = {}
        self._has_unsaved_losses = False
        self._changed = ChangeSignal()
        self._read_slots = asyncio.Semaphore(CONCURRENT_READS_MAX)

    def list_logs(self) -> list[ArchivedLog]:
        """Return all archived logs."""
        return list(self._logs.values())

    def get_log(self, task_id: TaskId, attempt: int) -> ArchivedLog | None:
        """Return the archived log of an attempt, if there is one."""
        return self._logs.get((task_id, attempt))

    def get_losses(self) -> Mapping[ServiceKey, int]:
        """Return when each service's newest log that is not kept ended, in Unix nanoseconds."""
        return self._losses

    async def load(self) -> None:
        """Read the directory."""
        logs, self._losses = await asyncio.to_thread(self._scan)
        self._logs = {(log.task_id, log.attempt): log for log in logs}

    def _scan(self) -> tuple[list[ArchivedLog], dict[ServiceKey, int]]:
        logs, losses = [], {}
        # The directory is created with the first log.
        with contextlib.suppress(OSError), os.scandir(self._directory) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):  # one unreadable file must not hide the others
                    status = entry.stat()
                    if log := parse_file_name(entry.name, status.st_mtime, status.st_size):
                        logs.append(log)
                    elif entry.name.endswith(_DRAFT_SUFFIX):  # of a killed daemon
                        os.unlink(entry)
        # A missing or damaged file counts as none.
        with contextlib.suppress(DrayError, ValueError, TypeError):
            rows = json.loads(read_file(self._directory / _LOSSES_FILE) or b"[]")
            losses = {ServiceKey(project, name): int(unix_ns) for project, name, unix_ns in rows}
        return logs, losses

    # ---- writing ---------------------------------------------------------------------------------

    def create_draft(self) -> Path:
        """Return an empty file to append a log's blocks to; blocks."""
        make_directory(self._directory)
        descriptor, path = tempfile.mkstemp(_DRAFT_SUFFIX, dir=self._directory)
        os.close(descriptor)
        return Path(path)

    async def add(self, log: ArchivedLog, draft: Path) -> None:
        """Make a draft the file of a log, in place of an earlier one of that attempt.

        Raises:
            OSError: The disk refuses.
        """
        key = (log.task_id, log.attempt)
        self._logs[key] = await asyncio.to_thread(self._commit, log, draft, self._logs.get(key))
        self._changed.notify()

    def _commit(self, log: ArchivedLog, draft: Path, earlier: ArchivedLog | None) -> ArchivedLog:
        os.utime(draft, (log.removed_unix_s, log.removed_unix_s))
        with draft.open("rb") as file:
            os.fsync(file.fileno())
        path = draft.replace(self._directory / log.file_name)
        if earlier is not None and earlier.file_name != log.file_name:
            self._delete([earlier])
        return replace(log, size_bytes=path.stat().st_size)

    def record_loss(self, log: ArchivedLog) -> None:
        """Remember that a log is not kept, so that queries can report it."""
        owner = get_owner(log.slot)
        self._losses[owner] = max(self._losses.pop(owner, 0), log.ended_unix_ns)
        if len(self._losses) > LOSSES_MAX:
            del self._losses[next(iter(self._losses))]
        self._has_unsaved_losses = True
        self._changed.notify()

    # ---- retention -------------------------------------------------------------------------------

    async def measure_capacity_bytes(self) -> int:
        """Return the size limit, lowered so that the archive never makes the disk run low."""
        try:
            disk = await asyncio.to_thread(shutil.disk_usage, self._directory.parent)
        except OSError:  # the configured limit still applies
            return self.retention.bytes_max
        used_bytes = sum(log.size_bytes for log in self._logs.values())
        spare_bytes = used_bytes + disk.free - 2 * free_bytes_min(disk.total)
        return min(self.retention.bytes_max, max(spare_bytes, FULL_DISK_BYTES_MAX))

    async def run(self) -> None:
        """Delete logs beyond the limits until cancelled."""
        await self._import_job_outputs()
        while True:
            version = self._changed.version
            await self.prune()
            await self._clock.sleep(PRUNE_PAUSE_S)
            await wait_at_most(self._changed.wait(version), PRUNE_INTERVAL_S)

    async def prune(self) -> None:
        """Delete the logs beyond the limits."""
        if self._logs:
            limits = replace(self.retention, bytes_max=await self.measure_capacity_bytes())
            expired = await asyncio.to_thread(
                select_expired, self.list_logs(), limits, self._clock.unix_s()
            )
            for log in expired:
                self._logs.pop((log.task_id, log.attempt), None)
                self.record_loss(log)
            await asyncio.to_thread(self._delete, expired)
        if self._has_unsaved_losses:
            rows = [(key.project, key.service, unix_ns) for key, unix_ns in self._losses.items()]
            self._has_unsaved_losses = False
            try:
                path = self._directory / _LOSSES_FILE
                await asyncio.to_thread(write_file, path, json.dumps(rows).encode())
            except DrayError:  # a full disk
                self._has_unsaved_losses = True

    def _delete(self, logs: Iterable[ArchivedLog]) -> None:
        for log in logs:
            with contextlib.suppress(OSError):  # the next start finds the file again
                (self._directory / log.file_name).unlink()

    async def _import_job_outputs(self) -> None:
        """Move the job logs from before the archive into it."""
        for path in await asyncio.to_thread(older_data.list_job_outputs, self._data_directory):
            try:
                await self.add(*await asyncio.to_thread(self._convert_job_output, path))
                await asyncio.to_thread(path.unlink)
            except (OSError, DrayError, ValueError) as error:
                self._log.warning("job output not archived", path=str(path), error=str(error))

    def _convert_job_output(self, path: Path) -> tuple[ArchivedLog, Path]:
        output = older_data.read_job_output(path)
        log = ArchivedLog(
            output.slot,
            output.attempt,
            output.task_id,
            is_job=True,
            started_unix_ns=output.chunks[0].unix_ns,
            ended_unix_ns=output.chunks[-1].unix_ns,
            removed_unix_s=output.removed_unix_s,
        )
        append_block(draft := self.create_draft(), output.chunks)
        return log, draft

    # ---- reading ---------------------------------------------------------------------------------

    async def find_tail(
        self, log: ArchivedLog, query: LogQuery, pattern: LinePattern | None, lines_max: int
    ) -> LogTail:
        """Locate the last lines that are in a query's time range and match a pattern.

        Raises:
            FailedPrecondition: The log cannot be read.
        """
        path = self._directory / log.file_name
        blocks = await self.read_in_thread(list_blocks, path, query)
        blocks.reverse()
        selected, count = [], 0
        while blocks and count < lines_max:
            block, chunks = await self.read_in_thread(read_next_lines, path, blocks, query, pattern)
            selected += [block] if chunks else []
            count += len(chunks)
        return LogTail(tuple(reversed(selected)), max(0, count - lines_max), min(count, lines_max))

    async def read(
        self,
        log: ArchivedLog,
        query: LogQuery,
        pattern: LinePattern | None,
        tail: LogTail | None,
        *,
        hides_secrets: bool = False,
    ) -> AsyncGenerator[LogChunk]:
        """Yield the lines that are in a query's time range and match a pattern, or their tail.

        Raises:
            FailedPrecondition: The log cannot be read.
        """
        path, skipped = self._directory / log.file_name, tail.skipped if tail else 0
        blocks = deque(tail.blocks) if tail else await self.read_in_thread(list_blocks, path, query)
        while blocks:
            _, chunks = await self.read_in_thread(
                read_next_lines, path, blocks, query, pattern, hides_secrets=hides_secrets
            )
            for chunk in chunks[skipped:]:
                yield chunk
            skipped = 0

    async def read_in_thread[**P, T](
        self, read: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Read or search logs in one of the few threads that all queries share.

        Raises:
            FailedPrecondition: The log cannot be read.
        """

        def release(future: asyncio.Future[T]) -> None:
            self._read_slots.release()
            future.exception()  # the query may be cancelled, which does not stop the thread

        await self._read_slots.acquire()
        reading = asyncio.get_running_loop().run_in_executor(None, partial(read, *args, **kwargs))
        reading.add_done_callback(release)
        try:
            return await asyncio.shield(reading)
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise FailedPrecondition(f"cannot read an archived log: {reason}") from error
