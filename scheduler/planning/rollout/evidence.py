"""Decides whether a canary has shown that it works. Time alone never shows that.

Behind routes the evidence is a successful request in each step. Requests are counted when they end,
so while the proxies have counted none for either revision, a reply on a TCP connection will do: all
traffic may be WebSockets, or may not pass the proxies. Without routes such a reply or a passing
health check is the evidence.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.model import RequestCounts

__all__ = ["ERROR_RATE_REQUESTS_MIN", "CanaryTaskHealth", "missing_canary_success_signal"]

ERROR_RATE_REQUESTS_MIN: Final = 20  # below this, an error rate is not meaningful


@dataclass(frozen=True, slots=True)
class CanaryTaskHealth:
    """What nodes report of the running tasks of the new revision.

    Attributes:
        closed_port: A TCP port that clients need and a task does not listen on; 0: none.
        are_ports_unknown: A task has just started, and its ports are not known yet.
        is_healthy: A task has a health check, and passes it.
        has_replied_over_tcp: A task has accepted a TCP connection and sent data.
    """

    closed_port: int = 0
    are_ports_unknown: bool = False
    is_healthy: bool = False
    has_replied_over_tcp: bool = False


def missing_canary_success_signal(
    tasks: CanaryTaskHealth,
    old: RequestCounts | None,
    new: RequestCounts | None,
    *,
    successes: int,
    error_percent: float,
    has_routes: bool,
) -> str:
    """Return what a step still waits for, in words; empty: nothing.

    Args:
        tasks: What is known of the new tasks.
        old: Recent requests to the old revision; None: unknown.
        new: Recent requests to the new revision; None: unknown.
        successes: Successful requests to the new revision in this step.
        error_percent: By how many percentage points its error rate may be higher.
        has_routes: The proxies lead to the service.
    """
    if not has_routes:
        is_shown = tasks.is_healthy or tasks.has_replied_over_tcp
        return "" if is_shown else "a reply on a TCP connection, as it has no health check"
    if old is None or new is None:
        return "the request counts of all proxies"
    if not successes:
        is_uncounted = not old.requests and not new.requests
        return "" if is_uncounted and tasks.has_replied_over_tcp else "a successful request"
    allowed = (old.errors / old.requests if old.requests else 0.0) + error_percent / 100
    if new.requests < ERROR_RATE_REQUESTS_MIN and new.errors > allowed * new.requests:
        return f"{ERROR_RATE_REQUESTS_MIN} requests, as some of the first ones failed"
    return ""
