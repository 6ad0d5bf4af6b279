"""Enforces a caller's access to the engine, and ends its open requests when that shrinks.

The scheduler authorizes calls to the cluster itself. The engine authorizes nothing, so this module
asks the scheduler on its behalf. While no scheduler responds, the last response stays in force.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.engine_reads import is_engine_read
from dray.docker_api.engine import EngineProxy, EngineReply
from dray.docker_api.wire import IncomingRequest
from dray.errors import DrayError, ErrorCode, PermissionDenied, Unavailable
from dray.names import TaskId
from dray.utils.timeouts import cancel_and_wait
from dray.views import EngineAccess

_CACHE_TTL_S: Final = 1.0
_RECHECK_INTERVAL_S: Final = 2.5  # with the cache, a stream outlives its rights by at most 3.5 s
_REFRESH_WAIT_S: Final = 1.0  # then a request goes on with the last response
_REFUSAL_CODES: Final = (ErrorCode.PERMISSION_DENIED, ErrorCode.UNAUTHENTICATED)

_FILES_MAX: Final = 1_000  # the least recently used ones are deleted

_NO_ACCESS_MESSAGE: Final = "a tenant has no access to the Docker Engine"
_READ_HEADERS: Final = ("accept", "connection", "user-agent")


class AccessGate:
    """The engine access of one caller.

    Attributes:
        access: As last known; None: the caller is refused, or nothing is known yet.
    """

    def __init__(
        self,
        cluster: CachedCluster,
        clock: Clock,
        initial: EngineAccess | None = None,
        store: AccessStore | None = None,
    ) -> None:
        """Assume `initial` until a scheduler responds, and save each change in `store`."""
        self.access = initial
        self._cluster = cluster
        self._clock = clock
        self._store = store
        self._refusal = self._outage = ""
        self._refreshed_s = -math.inf
        self._refresh_started_s = -math.inf
        self._refresh_task: asyncio.Task[None] | None = None
        self._aborts: set[Callable[[], None]] = set()

    @contextlib.asynccontextmanager
    async def admit(self, abort: Callable[[], None]) -> AsyncIterator[None]:
        """Admit a request, and call `abort` if the caller loses access while the block runs.

        Raises:
            PermissionDenied: The cluster refuses the caller.
            Unavailable: No scheduler has ever responded for this caller.
        """
        if refresh := self._refresh_if_stale():
            if self.access is None:
                await asyncio.wait({refresh})
            elif not self._outage:
                left_s = self._refresh_started_s + _REFRESH_WAIT_S - self._clock.monotonic_s()
                await asyncio.wait({refresh}, timeout=max(0.0, left_s))
        if self._refusal:
            raise PermissionDenied(self._refusal)
        if self.access is None:
            raise Unavailable(f"cannot check the caller's rights: {self._outage}")
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def recheck() -> None:
            nonlocal timer
            self._refresh_if_stale()
            timer = loop.call_later(_RECHECK_INTERVAL_S, recheck)

        timer = loop.call_later(_RECHECK_INTERVAL_S, recheck)
        self._aborts.add(abort)
        try:
            yield
        finally:
            self._aborts.discard(abort)
            timer.cancel()

    async def close(self) -> None:
        """Cancel a call that is in progress."""
        if self._refresh_task is not None:
            await cancel_and_wait(self._refresh_task)

    def _refresh_if_stale(self) -> asyncio.Task[None] | None:
        """Return the refresh in progress, which all requests share; None: none is due."""
        now_s = self._clock.monotonic_s()
        if now_s - self._refreshed_s < _CACHE_TTL_S:
            return None
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_started_s = now_s
            self._refresh_task = asyncio.create_task(self._refresh(), name="engine access")
        return self._refresh_task

    async def _refresh(self) -> None:
        before = self.access
        try:
            async with self._cluster.client() as client:
                reported = (await client.get_cluster_info()).engine_access
        except DrayError as error:
            if error.code in _REFUSAL_CODES:
                self.access, self._refusal, self._outage = None, str(error), ""
            else:
                self._outage = str(error)
        else:
            self.access = reported
            self._refusal = self._outage = ""
        self._refreshed_s = self._clock.monotonic_s()
        if before is not None and (self.access is None or self.access.value < before.value):
            for abort in tuple(self._aborts):
                abort()
        if self._store is not None and self.access is not before:
            await asyncio.to_thread(self._store.write, self.access)


@dataclass(frozen=True, slots=True)
class AccessStore:
    """A task's last known access on disk, for a restart while no scheduler responds.

    It is a cache: without it, the task waits for a scheduler.
    """

    directory: Path
    task_id: TaskId

    def read(self) -> EngineAccess | None:
        """Return the stored access; None if it is missing or damaged. Blocks."""
        path = self.directory / self.task_id
        try:
            access = EngineAccess[path.read_text()]
            path.touch()
        except OSError, KeyError, ValueError:  # a missing or damaged file counts as none
            return None
        return access

    def write(self, access: EngineAccess | None) -> None:
        """Replace the stored access; None deletes it. Blocks."""
        path = self.directory / self.task_id
        with contextlib.suppress(OSError):
            path.unlink(missing_ok=True)  # first, so that a full disk cannot keep the old one
            if access is None:
                return
            self.directory.mkdir(mode=0o700, exist_ok=True)
            path.write_text(access.name)
            files = sorted(self.directory.iterdir(), key=lambda file: file.stat().st_mtime)
            for file in files[:-_FILES_MAX]:
                file.unlink()


class GuardedEngine:
    """The engine as one caller sees it. Without access, handlers see a host without an engine."""

    def __init__(self, engine: EngineProxy, get_access: Callable[[], EngineAccess]) -> None:
        """Check each request against the access that `get_access` returns at that moment."""
        self._engine = engine
        self._get_access = get_access

    @property
    def is_hidden(self) -> bool:
        """Whether the caller has no access at all."""
        return self._get_access() is EngineAccess.NONE

    async def proxy_request(
        self, request: IncomingRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Proxy a request; return whether the client's connection can have another one.

        Raises:
            PermissionDenied: The caller may not send it.
        """
        if self.is_hidden:
            raise PermissionDenied(_NO_ACCESS_MESSAGE, hint="use `docker service` or `dray`")
        if self._get_access() is EngineAccess.FULL:
            return await self._engine.proxy_request(request, reader, writer)
        self._check(request.method, request.uri)
        # The engine could take any other byte from the client for a second, unchecked request.
        await request.read_body(reader, writer)
        request.strip_to_head(_READ_HEADERS)
        return await self._engine.proxy_request(request, reader, writer, may_tunnel=False)

    async def request(self, method: str, uri: str) -> EngineReply:
        """Send a handler's request, whose URI may be the caller's."""
        self._check(method, uri)
        return await self._engine.request(method, uri)

    def stream_lines(self, uri: str) -> AsyncGenerator[bytes]:
        """Return the lines of a stream."""
        self._check("GET", uri)
        return self._engine.stream_lines(uri)

    def _check(self, method: str, uri: str) -> None:
        if self.is_hidden:
            raise Unavailable(_NO_ACCESS_MESSAGE)
        if self._get_access() is EngineAccess.READ and not is_engine_read(method, uri):
            raise PermissionDenied(
                "this socket is read-only: it returns only the engine's metadata and logs",
                hint="other calls need a deployer or an admin, and a socket without `:ro`",
            )
