"""Decides when the next certificate for a name is due."""

from __future__ import annotations

import math
from typing import Final

from dray.scheduler.ingress.core.wanted import LOCAL, Wanted
from dray.scheduler.store.core.records import IngressKey

__all__ = ["due_unix_s", "pause_s"]

RENEWED_AFTER: Final = 2 / 3  # of a certificate's life
SOON_S: Final = 5.0  # after something that is only not ready yet
# Let's Encrypt allows five failures an hour for a name: these are the 1st, 2nd … minute, and so on.
FIRST_PAUSE_S: Final = 60.0
PAUSE_GROWTH: Final = 4.0
PAUSE_MAX_S: Final = 6 * 3_600.0


def pause_s(failures: int) -> float:
    """Return how long after a failure the next try is due.

    Args:
        failures: In a row; 0: what failed was not the issuer's doing.
    """
    if not failures:
        return SOON_S
    return float(min(FIRST_PAUSE_S * PAUSE_GROWTH ** min(failures - 1, 10), PAUSE_MAX_S))


def due_unix_s(key: IngressKey | None, asked: Wanted, now_unix_s: float = math.inf) -> float:
    """Return when a certificate is to be issued, by the wall clock; infinity: it needs no other.

    Args:
        key: What there is; None: nothing.
        asked: What there should be.
        now_unix_s: Wall clock; stored times after it come from a clock that was ahead.
    """
    if key is None or key.issuer != asked.issuer:
        return 0.0
    if key.problem:
        is_misdated = key.failed_unix_s > now_unix_s + FIRST_PAUSE_S
        return 0.0 if is_misdated else key.failed_unix_s + pause_s(key.failures)
    if key.issuer == LOCAL and key.begins_unix_s > now_unix_s:  # other issuers have their own clock
        return 0.0
    if asked.project:
        return math.inf  # another secret has another name
    return key.begins_unix_s + RENEWED_AFTER * (key.ends_unix_s - key.begins_unix_s)
