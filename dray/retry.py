"""Retries failed calls with exponential backoff and jitter.

Only a `retryable` `DrayError` is retried. Never nest retries: the outermost caller that has a
deadline retries, and everything below reports its failure at once.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError
from dray.utils.backoff import Backoff

ATTEMPTS_MAX: Final = 1_000  # bounds the calls even when the deadline is far too late


@dataclass(frozen=True, slots=True)
class Retry:
    """A failure that will be retried: the failure count, the error and the delay."""

    failures: int
    error: DrayError
    delay_s: float


async def retry[T](
    call: Callable[[float], Awaitable[T]],
    *,
    clock: Clock,
    rng: random.Random,
    duration_s: float,
    backoff: Backoff = Backoff(),
    attempts_max: int = ATTEMPTS_MAX,
    on_retry: Callable[[Retry], None] | None = None,
) -> T:
    """Retry a call until it succeeds, fails permanently, or times out.

    Args:
        call: The call. It is given the seconds that are left, > 0, and keeps to them.
        clock: Measures the time and waits.
        rng: Draws the jitter.
        duration_s: Time for all calls and waits together.
        backoff: How long to wait after a failure.
        attempts_max: Most calls made, >= 1.
        on_retry: Called before each retry, to log or count it.

    Raises:
        DrayError: The last failure, when it is not retryable, no calls are left, or the wait before
            the next one would outlast the time.
    """
    assert duration_s > 0, duration_s
    assert attempts_max >= 1, attempts_max
    deadline_at_s = clock.monotonic_s() + duration_s
    failures = 0
    while True:
        try:
            return await call(deadline_at_s - clock.monotonic_s())
        except DrayError as error:
            failures += 1
            delay_s = backoff.delay_s(failures, rng)
            is_late = clock.monotonic_s() + delay_s >= deadline_at_s
            if not error.retryable or failures >= attempts_max or is_late:
                raise
            if on_retry is not None:
                on_retry(Retry(failures, error, delay_s))
        await clock.sleep(delay_s)
