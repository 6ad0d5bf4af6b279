"""Copies plain volumes into the pool while containers use them, ahead of their conversion.

Such a copy only saves time. It is never recorded, so a restart of the daemon discards it, and a
conversion without one copies everything.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError, ErrorCode, FailedPrecondition
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.pool import Pool
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker

# Without a request for this long, the leader has given the conversion up.
UNFINISHED_TTL_S: Final = 90.0
CAUGHT_UP_TTL_S: Final = 900.0  # services may be slow to stop, and a job may delay that
REFRESH_INTERVAL_MIN_S: Final = 5.0
REFRESH_REST_FACTOR: Final = 3.0  # a waiting copy rests this many times as long as it has worked
_WORKER_COMMAND: Final = (
    *(sys.executable, "-P", "-X", "utf8"),
    *("-m", "dray.node.volumes.pool.copy_worker"),
)


class Command(enum.StrEnum):
    """What the worker does next; see `ExactCopy`."""

    CATCH_UP = "catch-up"
    FINISH = "finish"
    FINISH_BESIDE_WRITERS = "finish-beside-writers"


class PoolCopy:
    """The copy of a directory in a subvolume, which is removed unless it is renamed.

    Attributes:
        share: How much of the first pass is done, from 0 to 1.
    """

    def __init__(self, directory: str, subvolume: Path, worker: Worker) -> None:
        self.directory = directory
        self.subvolume = subvolume
        self.share = 0.0
        self._worker = worker

    async def run(self, command: Command) -> None:
        """Have the worker execute a command.

        Raises:
            DrayError: The copy is of no further use.
        """
        self._worker.stdin.write(f"{command}\n".encode())
        while line := await self._worker.stdout.readline():
            kind, body = json.loads(line)
            if kind == "done":
                return
            if kind == "error":
                raise DrayError(body["message"], code=ErrorCode(body["code"]), hint=body["hint"])
            self.share = body
        result = await self._worker.finish()
        cause = result.errors.strip().rpartition("\n")[2][:300] or f"exit status {result.status}"
        raise FailedPrecondition(f"the volume copy process failed: {cause}")


@contextlib.asynccontextmanager
async def open_copy(pool: Pool, directory: str) -> AsyncIterator[PoolCopy]:
    """Give an empty copy of a directory."""
    async with pool.stage() as staging:
        subvolume = staging / "new"
        await call(btrfs.create_subvolume, subvolume)
        argv = await call(wrap_as_helper, (*_WORKER_COMMAND, directory, str(subvolume / "data")))
        try:
            worker = await Worker.start(argv, start_new_session=True)
        except OSError as error:
            raise FailedPrecondition(f"cannot start the volume copy process: {error}") from error
        async with worker:
            yield PoolCopy(directory, subvolume, worker)


class LiveCopy:
    """A copy that catches up in the background, for as long as it is asked about.

    Attributes:
        is_caught_up: Only recent changes are left to copy.
    """

    def __init__(self, copy: PoolCopy, size_bytes: int, clock: Clock) -> None:
        self.copy = copy
        self.size_bytes = size_bytes
        self.is_caught_up = False
        self._is_taken = False
        self._clock = clock
        self._asked_at_s = self._due_at_s = clock.monotonic_s()
        self._task = asyncio.create_task(self._catch_up(), name="live copy of a volume")

    @property
    def is_abandoned(self) -> bool:
        """Whether nobody has asked about it for a long time."""
        ttl_s = CAUGHT_UP_TTL_S if self.is_caught_up else UNFINISHED_TTL_S
        return self._clock.monotonic_s() - self._asked_at_s > ttl_s

    async def refresh(self, timeout_s: float) -> None:
        """Catch up again if that is due, and wait a while for a copy that is behind.

        Raises:
            DrayError: The copy is of no further use.
        """
        now_s = self._clock.monotonic_s()
        if now_s - self._asked_at_s > UNFINISHED_TTL_S:  # much may have changed since
            self.is_caught_up, self._due_at_s = False, now_s
        self._asked_at_s = now_s
        if self._task.done():
            await self._wait()
            if now_s >= self._due_at_s and self._task.done() and not self._is_taken:
                self._task = asyncio.create_task(self._catch_up(), name="live copy of a volume")
        if not self.is_caught_up:
            await self._wait(timeout_s)

    async def take(self) -> PoolCopy:
        """Return the copy for its last pass; see `refresh` for errors."""
        self._is_taken = True
        await self._wait()
        return self.copy

    async def _wait(self, timeout_s: float | None = None) -> None:
        if (await asyncio.wait({task := self._task}, timeout=timeout_s))[0]:
            if task.cancelled():
                raise FailedPrecondition("the copy was discarded meanwhile", retryable=True)
            task.result()

    async def stop(self) -> None:
        """End the work in the background."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _catch_up(self) -> None:
        began_s = self._clock.monotonic_s()
        await self.copy.run(Command.CATCH_UP)
        now_s = self._clock.monotonic_s()
        worked_s = now_s - began_s if self.is_caught_up else 0.0
        self._due_at_s = now_s + max(REFRESH_INTERVAL_MIN_S, REFRESH_REST_FACTOR * worked_s)
        self.is_caught_up = True


class LiveCopies:
    """The live copies of a node, by volume. The caller holds the lock of a volume that it names."""

    def __init__(self, pool: Pool, clock: Clock) -> None:
        self._pool = pool
        self._clock = clock
        self._copies: dict[str, tuple[LiveCopy, contextlib.AsyncExitStack]] = {}

    def __bool__(self) -> bool:
        """Return whether there are any."""
        return bool(self._copies)

    def find(self, name: str, directory: str) -> LiveCopy | None:
        """Return the copy of a volume, if it is one of that directory."""
        live, _ = self._copies.get(name, (None, None))
        return live if live is not None and live.copy.directory == directory else None

    async def start(self, name: str, directory: str, size_bytes: int) -> LiveCopy:
        """Begin a new copy of a volume."""
        await self.discard(name)
        stack = contextlib.AsyncExitStack()
        copy = await stack.enter_async_context(open_copy(self._pool, directory))
        live = LiveCopy(copy, size_bytes, self._clock)
        stack.push_async_callback(live.stop)
        self._copies[name] = (live, stack)
        return live

    async def discard(self, name: str) -> None:
        """Remove what is left of a volume's copy."""
        if name in self._copies:
            await self._copies.pop(name)[1].aclose()

    async def discard_abandoned(self) -> None:
        """Remove the copies that no conversion will use."""
        for name in list(self._copies):
            is_locked = self._pool.get_volume_lock(name).locked()
            if name in self._copies and self._copies[name][0].is_abandoned and not is_locked:
                await self.discard(name)

    async def close(self) -> None:
        """Remove all copies."""
        for name in list(self._copies):
            await self.discard(name)
