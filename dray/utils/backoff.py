"""Computes capped exponential back-offs. It is pure, so cores may use it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Protocol

_BACKOFF_EXPONENT_MAX: Final = 64  # keeps the power within a float; any cap is reached long before


class _Random(Protocol):
    def uniform(self, a: float, b: float) -> float: ...


@dataclass(frozen=True, slots=True)
class Backoff:
    """Capped exponential backoff with jitter.

    A delay lies between half of its step and the full step. The fixed half keeps a failing peer
    from being hammered; the random half keeps callers that failed together from retrying together.

    Attributes:
        first_s: Step after the first failure, > 0. Smaller finds a healed peer sooner and costs it
            more calls.
        max_s: Largest step, >= `first_s`.
        factor: Growth from step to step, >= 1.
    """

    first_s: float = 0.1
    max_s: float = 5.0
    factor: float = 2.0

    def __post_init__(self) -> None:
        """Assert the bounds."""
        assert 0 < self.first_s <= self.max_s, (self.first_s, self.max_s)
        assert 1 <= self.factor <= 1_000, self.factor

    def step_s(self, failures: int) -> float:
        """Return the step, before jitter, after this many consecutive failures (>= 1)."""
        assert failures >= 1, failures
        return min(
            self.max_s, self.first_s * self.factor ** min(failures - 1, _BACKOFF_EXPONENT_MAX)
        )

    def delay_s(self, failures: int, rng: _Random) -> float:
        """Return how long to wait after so many failures in a row, >= 1."""
        return self.step_s(failures) * rng.uniform(0.5, 1.0)

    def step_after_s(self, previous_s: float) -> float:
        """Return the step that follows another, without jitter; the first one follows 0."""
        return min(self.max_s, max(self.first_s, self.factor * previous_s))
