"""Loads bundles in worker processes, with limits on time, memory and concurrency.

A thread would not do: it cannot be stopped, and it shares memory and the GIL with the event loop
that renews the leader's lease.
"""

from __future__ import annotations

import asyncio
import pickle
import struct
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

from dray.convert import error_from_proto
from dray.errors import InternalError, ResourceExhausted, Unavailable
from dray.model import ProjectSpec
from dray.scheduler.features.projects.compose.bundle import ComposeBundle, LoadedBundle
from dray.utils.processes import Worker

FRAME_HEADER: Final = struct.Struct("!I")  # the length of a worker's message
LOAD_TIMEOUT_S: Final = 30.0
WORKERS_MAX: Final = 2  # a caller gets one at a time, so that it cannot hold up the others
LOADS_MAX: Final = 32  # running or waiting, each with its files in memory
LOADS_PER_CALLER_MAX: Final = 8
_MESSAGE_BYTES_MAX: Final = 32 * 2**20
_WORKER_COMMAND: Final = (
    sys.executable,
    "-P",
    "-m",
    "dray.scheduler.features.projects.compose.worker",
)


@dataclass(frozen=True, slots=True)
class WorkerFailure:
    """A worker's error, as a status code and a serialized `ErrorDetail`."""

    code: int
    detail: bytes


def build_limit_error(limit: str) -> ResourceExhausted:
    """Return the error for files that exceed a limit."""
    return ResourceExhausted(
        f"the Compose files need more than {limit}; nothing was changed",
        retryable=False,
        hint="split the project, or deploy it with `dray up`",
    )


class BundleLoader:
    """Runs the workers of one scheduler."""

    def __init__(self) -> None:
        """Start without a worker; each load has a new one."""
        self._workers = asyncio.Semaphore(WORKERS_MAX)
        self._callers: list[str] = []
        self._locks_by_caller = WeakValueDictionary[str, asyncio.Lock]()

    async def load(
        self,
        bundle: ComposeBundle,
        caller: str,
        get_deployed: Callable[[str], ProjectSpec],
    ) -> LoadedBundle:
        """Run `convert_bundle` in a worker; cancellation kills it.

        Raises:
            InvalidRequest: The files have errors.
            ResourceExhausted: They exceed a limit.
            Unavailable: Too many loads are waiting, or no process can be started.
        """
        callers = self._callers
        if len(callers) >= LOADS_MAX or callers.count(caller) >= LOADS_PER_CALLER_MAX:
            raise Unavailable("too many Compose files are waiting to be loaded", hint="try again")
        lock = self._locks_by_caller.setdefault(caller, asyncio.Lock())
        callers.append(caller)
        try:
            async with lock, self._workers, await _start_worker() as worker:
                async with asyncio.timeout(LOAD_TIMEOUT_S):
                    name = await _exchange(worker, bundle)
                    assert isinstance(name, str)
                    loaded = await _exchange(worker, get_deployed(name))
                assert isinstance(loaded, LoadedBundle)
                assert loaded.project.name == name
                return loaded
        except TimeoutError:
            raise build_limit_error(f"{LOAD_TIMEOUT_S:g} s to load") from None
        finally:
            callers.remove(caller)


async def _start_worker() -> Worker:
    try:  # its group includes sops, if that runs
        return await Worker.start(
            _WORKER_COMMAND, stderr=None, kills_group=True, start_new_session=True
        )
    except OSError as error:
        raise Unavailable(f"cannot start the Compose loader: {error.strerror}") from error


async def _exchange(worker: Worker, message: object) -> object:
    """Send a message to a worker; return its response, or raise its error."""
    try:
        worker.stdin.write(await asyncio.to_thread(pickle.dumps, message))
        await worker.stdin.drain()
        (size_bytes,) = FRAME_HEADER.unpack(await worker.stdout.readexactly(FRAME_HEADER.size))
        if size_bytes > _MESSAGE_BYTES_MAX:
            raise build_limit_error(f"{_MESSAGE_BYTES_MAX // 2**20} MiB when loaded")
        data = await worker.stdout.readexactly(size_bytes)
    except ConnectionError, asyncio.IncompleteReadError:
        status = await worker.process.wait()
        raise InternalError(
            f"the Compose loader exited with status {status}; nothing was changed",
            hint="the manager may be out of memory; see the scheduler's log",
        ) from None
    response = await asyncio.to_thread(pickle.loads, data)
    if isinstance(response, WorkerFailure):
        raise error_from_proto(response.code, "", response.detail)
    return response
