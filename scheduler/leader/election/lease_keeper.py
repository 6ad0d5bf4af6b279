"""Renews the election lease from a separate thread while the event loop is blocked.

The election renews the lease every third of its TTL, from the event loop that also serves nodes and
users. When a very large response or a garbage collection blocks that loop, this thread notices the
missed renewal and sends it. The thread has its own event loop and store client, and shares only the
GIL with the scheduler.

A hung scheduler must not lead forever: after `HEARTBEAT_TIMEOUT_S` without a heartbeat from the
election, the lease is left to expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final, Protocol

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.scheduler.leader.election.core import LeaseRenewed
from dray.scheduler.store.interface import LeaseId, LeaseLost

HEARTBEAT_TIMEOUT_S: Final = (
    20.0  # without a heartbeat; far longer than the event loop is ever blocked
)
RENEWAL_LATE_AFTER_TTL_FRACTION: Final = 0.4  # a healthy election has renewed the lease by then
POLLS_PER_TTL: Final = 20  # while the lease may be late, or there is none


class LeaseRenewalClient(Protocol):
    """The part of a store that is needed here."""

    async def renew_lease(self, lease: LeaseId) -> float:
        """Renew a lease, and return how long it lasts, seconds."""
        ...

    async def close(self) -> None:
        """End all connections."""
        ...


@dataclass(frozen=True, slots=True)
class _HeldLease:
    """The lease, and when its last renewal was sent, on the monotonic clock."""

    lease: LeaseId
    sent_at_s: float


class LeaseKeeper:
    """Renews one lease when the election is late. `run_in_thread` owns the thread.

    Its attributes are immutable values that are replaced, so that both threads may read them.
    """

    def __init__(
        self, renewer: Callable[[], LeaseRenewalClient], *, ttl_s: float, clock: Clock, log: Logger
    ) -> None:
        """Prepare a keeper.

        Args:
            renewer: Makes the client when it is needed; called in the thread, within its loop.
            ttl_s: How long the lease lasts without renewal.
            log: Gets a line when a renewal was late.
        """
        self._make_client = renewer
        self._ttl_s = ttl_s
        self._clock = clock
        self._log = log
        self._held_lease: _HeldLease | None = None
        self._last_renewal: LeaseRenewed | None = None
        self._heartbeat_at_s = 0.0
        self._stop_requested: Future[None] = Future()

    @contextlib.asynccontextmanager
    async def run_in_thread(self) -> AsyncIterator[LeaseKeeper]:
        """Keep the lease until the block ends."""
        thread = threading.Thread(
            target=lambda: asyncio.run(self._run_loop()), name="lease", daemon=True
        )
        thread.start()
        try:
            yield self
        finally:
            self._stop_requested.set_result(None)
            await asyncio.to_thread(thread.join)

    # ---- for the election, in its thread

    def heartbeat(self) -> None:
        """Note that the election is running."""
        self._heartbeat_at_s = self._clock.monotonic_s()

    def track_lease(self, lease: LeaseId, sent_at_s: float) -> None:
        """Note that a lease was granted or renewed, by a request sent at that time."""
        self._held_lease = _HeldLease(lease, sent_at_s)

    def forget_lease(self) -> None:
        """Forget the lease: it has ended."""
        self._held_lease = None

    def pop_last_renewal(self) -> LeaseRenewed | None:
        """Return the last renewal of this thread that was not returned yet, or None."""
        renewed, self._last_renewal = self._last_renewal, None
        return renewed

    # ---- in its own thread

    async def _run_loop(self) -> None:
        ending = asyncio.wrap_future(self._stop_requested)
        renewer: LeaseRenewalClient | None = (
            None  # until it is needed: gRPC wakes every loop that has one
        )
        try:
            while not ending.done():
                pausing = asyncio.ensure_future(self._clock.sleep(self._next_poll_delay_s()))
                await asyncio.wait({pausing, ending}, return_when=asyncio.FIRST_COMPLETED)
                pausing.cancel()
                held, now_s = self._held_lease, self._clock.monotonic_s()
                is_late = (
                    held is not None
                    and now_s - held.sent_at_s > self._ttl_s * RENEWAL_LATE_AFTER_TTL_FRACTION
                )
                if (
                    held is not None
                    and is_late
                    and now_s - self._heartbeat_at_s < HEARTBEAT_TIMEOUT_S
                ):
                    renewer = renewer or self._make_client()
                    await self._renew(renewer, held, now_s)
        finally:
            if renewer is not None:
                await renewer.close()

    def _next_poll_delay_s(self) -> float:
        """Return the time until the lease that is held now is late, if nobody renews it."""
        interval_s, held = self._ttl_s / POLLS_PER_TTL, self._held_lease
        if held is None:
            return interval_s
        late_at_s = held.sent_at_s + self._ttl_s * RENEWAL_LATE_AFTER_TTL_FRACTION
        return interval_s + max(0.0, late_at_s - self._clock.monotonic_s())

    async def _renew(self, renewer: LeaseRenewalClient, held: _HeldLease, now_s: float) -> None:
        try:
            ttl_s = await renewer.renew_lease(held.lease)
        except LeaseLost:
            if self._held_lease is held:
                self._held_lease = None
            return
        except DrayError:
            return  # the next poll retries
        self._last_renewal = LeaseRenewed(held.lease, ttl_s, now_s)
        if self._held_lease is held:  # otherwise the election has a newer one, or dropped it
            self._held_lease = _HeldLease(held.lease, now_s)
        self._log.info(
            "lease renewed late",
            reason="the event loop was blocked, or etcd was slow",
            duration_ms=round((self._clock.monotonic_s() - held.sent_at_s) * 1000),
        )
