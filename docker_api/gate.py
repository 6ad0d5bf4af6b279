"""Tracks a caller's access to the engine, and ends its open requests when that shrinks.

The scheduler authorizes calls to the cluster itself. The engine authorizes nothing, so this module
asks the scheduler on its behalf. While no scheduler responds, the last response stays in force.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from typing import Final

from dray.clock import Clock
from dray.docker_api.access_store import AccessStore
from dray.docker_api.cluster import CachedCluster
from dray.errors import DrayError, ErrorCode, PermissionDenied, Unavailable
from dray.views import EngineAccess

__all__ = ["AccessGate"]

_CACHE_TTL_S: Final = 1.0
_RECHECK_INTERVAL_S: Final = 2.5  # with the cache, a stream outlives its rights by at most 3.5 s
_REFRESH_WAIT_S: Final = 1.0  # then a request goes on with the last response
_REFUSAL_CODES: Final = (ErrorCode.PERMISSION_DENIED, ErrorCode.UNAUTHENTICATED)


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
            self._refresh_task.cancel()
            await asyncio.wait({self._refresh_task})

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
        else:  # an older scheduler reports none, and must not undo the limit of a newer one
            self.access, self._refusal, self._outage = (
                reported or before or EngineAccess.FULL,
                "",
                "",
            )
        self._refreshed_s = self._clock.monotonic_s()
        if before is not None and (self.access is None or self.access.value < before.value):
            for abort in tuple(self._aborts):
                abort()
        if self._store is not None and self.access is not before:
            await asyncio.to_thread(self._store.write, self.access)
