"""Copies a container's log from the engine into the archive, within limits of time and size."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Collection
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.node.agent.logs.archive import LogArchive
from dray.node.agent.logs.blocks import BLOCK_BYTES, BLOCK_LINES_MAX, append_block
from dray.node.agent.logs.core import ArchivedLog
from dray.node.runtime.interface import Container, LogChunk, LogQuery, Runtime

LINES_MAX: Final = 1_000_000  # the last ones of a container
COPY_TIMEOUT_S: Final = 30.0  # the container stays meanwhile, and holds its volumes
SIZE_FRACTION_MAX: Final = 0.25  # of the archive, for one container
# A log that exceeds the time or the size keeps its beginning and this much of its end.
END_LINES_MAX: Final = 10_000
END_BYTES_MAX: Final = 2 * 1024 * 1024
END_TIMEOUT_S: Final = 10.0
_LINES_PER_TURN: Final = 128  # of the event loop: about a millisecond
_NS_PER_S: Final = 1_000_000_000


class _Draft:
    """The file of a log that is being copied, and the lines that await their block."""

    def __init__(self, path: Path, secrets: Collection[str]) -> None:
        self.path = path
        self._secrets = secrets
        self.size_bytes = self.line_count = self.first_unix_ns = self.last_unix_ns = 0
        self.damage_end_unix_ns = 0
        self._pending: list[LogChunk] = []
        self._pending_bytes = 0

    def add(self, chunk: LogChunk) -> bool:
        """Add a line; return whether the block is full."""
        self.first_unix_ns = self.first_unix_ns or chunk.unix_ns
        self.last_unix_ns = max(self.last_unix_ns, chunk.unix_ns)
        if chunk.follows_damage:
            self.damage_end_unix_ns = chunk.unix_ns
        self.line_count += 1
        self._pending.append(chunk)
        self._pending_bytes += len(chunk.data)
        return self._pending_bytes >= BLOCK_BYTES or len(self._pending) >= BLOCK_LINES_MAX

    async def fill_block(self, chunks: AsyncIterator[LogChunk]) -> bool:
        """Add lines until the block is full; return False if they end before."""
        async for chunk in chunks:
            if self.add(chunk):
                return True
            if not self.line_count % _LINES_PER_TURN:
                await asyncio.sleep(0)
        return False

    async def write_block(self) -> None:
        """Write the pending lines."""
        chunks, self._pending, self._pending_bytes = self._pending, [], 0
        if chunks:
            self.size_bytes = await asyncio.to_thread(
                append_block, self.path, chunks, self._secrets
            )


class LogArchiver:
    """Archives the logs of a node's containers."""

    def __init__(self, archive: LogArchive, runtime: Runtime, clock: Clock, log: Logger) -> None:
        self._archive = archive
        self._runtime = runtime
        self._clock = clock
        self._log = log
        self._long_copy_lock = asyncio.Lock()  # logs of one block do not wait for it

    async def save(
        self, container: Container, revision: int, secrets: Collection[str] = (), *, is_job: bool
    ) -> None:
        """Archive the log of a container that is about to be removed; a failure is recorded.

        Args:
            secrets: The values that quotes of the log must not show.

        Raises:
            DrayError: The engine is unreachable; call it again.
        """
        identity = container.identity
        is_wanted = is_job or self._archive.retention.age_max_s > 0
        if identity is None or not container.started_unix_s or not is_wanted:
            return
        earlier = self._archive.get_log(identity.task_id, identity.attempt)
        if earlier is not None and not earlier.gap_end_unix_ns:  # the removal is being retried
            return
        now_unix_s = self._clock.unix_s()
        log = ArchivedLog(
            *(identity.slot, identity.attempt, identity.task_id, revision, is_job),
            started_unix_ns=int(container.started_unix_s * _NS_PER_S),
            ended_unix_ns=int((container.finished_unix_s or now_unix_s) * _NS_PER_S),
            removed_unix_s=now_unix_s,
        )
        try:
            path = await asyncio.to_thread(self._archive.create_draft)
            try:
                await self._copy(container.container_id, log, _Draft(path, secrets))
            finally:
                await asyncio.to_thread(path.unlink, missing_ok=True)
        except (DrayError, OSError) as error:
            await self._runtime.ping()
            self._archive.record_loss(log)
            self._log.warning("log not archived", container=container.name, error=str(error))

    async def _copy(self, container_id: str, log: ArchivedLog, draft: _Draft) -> None:
        try:
            is_complete = await self._copy_within_limits(container_id, draft)
        except FailedPrecondition:  # its log driver keeps nothing on this node
            return
        gap_end_ns = 0
        if draft.line_count >= LINES_MAX or await self._runtime.is_log_rotated(container_id):
            gap_end_ns = draft.first_unix_ns
        if not is_complete:
            end_ns = await self._copy_end(container_id, draft)
            gap_end_ns = log.ended_unix_ns if end_ns is None else end_ns or gap_end_ns
        await draft.write_block()
        if draft.line_count:
            log = replace(
                log,
                started_unix_ns=min(log.started_unix_ns, draft.first_unix_ns),
                ended_unix_ns=max(log.ended_unix_ns, draft.last_unix_ns),
                gap_end_unix_ns=max(gap_end_ns, draft.damage_end_unix_ns),
            )
            await self._archive.add(log, draft.path)
        elif gap_end_ns:
            raise FailedPrecondition("the Docker Engine did not send it")

    async def _copy_within_limits(self, container_id: str, draft: _Draft) -> bool:
        """Copy a log from its beginning; return whether its end was reached."""
        deadline_at_s = asyncio.get_running_loop().time() + COPY_TIMEOUT_S
        async with (
            self._runtime.logs(container_id, LogQuery(tail_lines=LINES_MAX)) as chunks,
            contextlib.AsyncExitStack() as held,
        ):
            with contextlib.suppress(TimeoutError, DrayError):  # the caller records the gap
                async with asyncio.timeout_at(deadline_at_s):
                    if not await draft.fill_block(chunks):
                        return True
                    await held.enter_async_context(self._long_copy_lock)
                bytes_max = SIZE_FRACTION_MAX * await self._archive.measure_capacity_bytes()
                while draft.size_bytes < bytes_max:
                    await draft.write_block()  # outside the timeout: a thread cannot be cancelled
                    async with asyncio.timeout_at(deadline_at_s):
                        if not await draft.fill_block(chunks):
                            return True
        return False

    async def _copy_end(self, container_id: str, draft: _Draft) -> int | None:
        """Add the last lines; return when the gap before them ends: 0 if none, None if unknown."""
        query = LogQuery(since_unix_ns=draft.last_unix_ns or None, tail_lines=END_LINES_MAX)
        end: deque[LogChunk] = deque()
        size_bytes, count, is_read = 0, 0, False
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(END_TIMEOUT_S),
                self._runtime.logs(container_id, query) as chunks,
            ):
                async for chunk in chunks:
                    end.append(chunk)
                    size_bytes, count = size_bytes + len(chunk.data), count + 1
                    while size_bytes > END_BYTES_MAX:
                        size_bytes -= len(end.popleft().data)
                is_read = True
        for chunk in end:
            if draft.add(chunk):
                await draft.write_block()
        if not is_read or not end:
            return None
        return end[0].unix_ns if count == END_LINES_MAX or count > len(end) else 0
