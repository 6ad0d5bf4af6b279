"""Remembers for which of its objects an engine keeps failing, so that the node can name them."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from dray.errors import Unavailable

CONFIRMATION_S: Final = 5.0  # a failure that is not repeated after this long was a race
EXPIRY_S: Final = 150.0  # callers retry within 30 s, and a call may hang for 60 s
FAILURES_MAX: Final = 1_024


class EngineFailed(Unavailable):
    """The engine responded to one call with an error of its own, or with a malformed body.

    It says nothing about other objects, nor about whether a container runs.
    """


@dataclass(frozen=True, slots=True, order=True)
class EngineObject:
    """What a call is about.

    Attributes:
        kind: "container", "volume", "image" or "network"; "request" for a call about none.
        name: Its id or name, as the call gave it; the path of such a request.
    """

    kind: str
    name: str


@dataclass(frozen=True, slots=True)
class _Failure:
    cause: str
    first_at_s: float
    last_at_s: float


class EngineFailures:
    """The calls that have failed since they last succeeded. Times are monotonic.

    Attributes:
        silent_until_s: Until then, `ask_briefly` expects no response from the engine.
    """

    def __init__(self, confirmation_s: float = CONFIRMATION_S) -> None:
        self._confirmation_s = confirmation_s
        self._failures: dict[tuple[EngineObject, str], _Failure] = {}
        self.silent_until_s = -math.inf

    def record_failure(self, subject: EngineObject, action: str, cause: str, now_s: float) -> None:
        """Note that a call has failed or is overdue; `action` tells an object's calls apart."""
        known = self._failures.pop((subject, action), None)
        if known is None or now_s - known.last_at_s > EXPIRY_S:
            known = _Failure(cause, now_s, now_s)
        self._failures[subject, action] = replace(known, cause=cause, last_at_s=now_s)
        if len(self._failures) > FAILURES_MAX:
            del self._failures[next(iter(self._failures))]

    def record_response(self, subject: EngineObject, action: str) -> None:
        """Note that a call has got a proper response."""
        self._failures.pop((subject, action), None)

    def forget(self, subject: EngineObject | None = None) -> None:
        """Forget an object that does not exist; None: all, as the whole engine is away."""
        for key in [key for key in self._failures if subject in (None, key[0])]:
            del self._failures[key]

    def list_suspects(self, now_s: float) -> set[EngineObject]:
        """Return the objects with a recent failure."""
        failures = self._failures.items()
        return {key[0] for key, failure in failures if now_s - failure.last_at_s <= EXPIRY_S}

    def list_lasting(self, now_s: float) -> dict[EngineObject, str]:
        """Return the objects whose failure has recurred, with its cause."""
        return {
            subject: failure.cause
            for (subject, _), failure in sorted(self._failures.items(), key=lambda item: item[0])
            if failure.last_at_s - failure.first_at_s >= self._confirmation_s
            and now_s - failure.last_at_s <= EXPIRY_S
        }
