"""Counts the ingress proxy's requests, errors and latencies from its sampled access log.

Each line names the route, the last upstream address tried, and its response. Caddy logs the first
`SAMPLED_FROM` requests of each second and then every `SAMPLE_EVERY`th, separately for failed and
successful ones; such a line counts for that many requests.
"""

from __future__ import annotations

import enum
import json
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from dray.cluster.node_messages import IngressTarget
from dray.model import DURATIONS_S, RouteRequests, ServiceKey
from dray.names import TaskId

__all__ = ["ENTRIES_MAX", "SAMPLED_FROM", "SAMPLE_EVERY", "RequestCounter", "route_tag"]

SAMPLED_FROM: Final = 500
SAMPLE_EVERY: Final = 20
ENTRIES_MAX: Final = 10_000  # (route, task) pairs; the least recently used are evicted

# UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, DATA_LOSS
_GRPC_SERVER_FAULTS: Final = frozenset({"2", "4", "12", "13", "14", "15"})
_CLIENT_CLOSED: Final = 499

_Key = tuple[str, TaskId | None]


class _Outcome(enum.Enum):
    SUCCESS = enum.auto()
    CLIENT_ERROR = enum.auto()
    ERROR = enum.auto()
    SILENT_ERROR = enum.auto()


def _outcome(status: int, details: list[str]) -> _Outcome:
    """Classify a request by its status, and the latency and gRPC status of its log line.

    Caddy logs status 0 when the client gave up first. Version 2.6 does for a WebSocket, too.
    """
    latency, grpc_status, *_ = (*details, "", "")
    if status >= 500:
        return _Outcome.ERROR
    if (status in (0, _CLIENT_CLOSED) and not latency) or grpc_status in _GRPC_SERVER_FAULTS:
        return _Outcome.SILENT_ERROR
    if status >= 400 or grpc_status not in ("", "0"):
        return _Outcome.CLIENT_ERROR
    return _Outcome.SUCCESS


def route_tag(target: IngressTarget) -> str:
    """Return how a route is named in the log of requests, as Caddy's configuration has it."""
    service = target.service
    return f"{service.project}/{service.service} {target.route.url}"


class RequestCounter:
    """The counts of one node."""

    def __init__(self) -> None:
        """Start at zero."""
        self._entries: dict[_Key, RouteRequests] = {}
        self._rest = b""
        self._seconds: dict[str, tuple[float, int]] = {}  # by level: its begin, lines until now

    def entries(self) -> tuple[RouteRequests, ...]:
        """Return all counts; may be called from any thread."""
        return tuple(self._entries.copy().values())

    def take(self, data: bytes, task_of: Callable[[ServiceKey, str], TaskId | None]) -> None:
        """Count the requests of a piece of the log, which may end within a line.

        Args:
            data: What follows the last piece.
            task_of: Returns the task of a service that has an address.
        """
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            try:
                record = json.loads(line)
                weight = self._weight(str(record["level"]), float(record["ts"]))
                name, url, *details, upstream = str(record["user_id"]).split(" ")
                status, took_s = int(record["status"]), float(record["duration"])
            except (ValueError, LookupError, TypeError):
                continue  # of no route, or cut off when the file was full
            project, _, service = name.partition("/")
            key = ServiceKey(project, service)
            task_id = task_of(key, upstream.rpartition(":")[0].strip("[]")) if upstream else None
            self._add(RouteRequests(key, url, task_id), weight, _outcome(status, details), took_s)

    def _weight(self, level: str, at_s: float) -> int:
        """Return how many requests a log line represents."""
        since_s, lines = self._seconds.get(level, (0.0, 0))
        if not since_s <= at_s < since_s + 1.0:
            since_s, lines = at_s, 0
        self._seconds[level] = since_s, lines + 1
        return 1 if lines < SAMPLED_FROM else SAMPLE_EVERY

    def _add(self, new: RouteRequests, count: int, outcome: _Outcome, took_s: float) -> None:
        key = (new.url, new.task_id)
        known = self._entries.pop(key, new)
        durations = list(known.durations or (0,) * len(DURATIONS_S))
        durations[bisect_left(DURATIONS_S, took_s)] += count
        self._entries[key] = RouteRequests(
            new.service,
            new.url,
            new.task_id,
            known.requests + count,
            known.errors + count * (outcome is _Outcome.ERROR),
            tuple(durations),
            known.silent_errors + count * (outcome is _Outcome.SILENT_ERROR),
            known.client_errors + count * (outcome is _Outcome.CLIENT_ERROR),
        )
        if len(self._entries) > ENTRIES_MAX:
            del self._entries[next(iter(self._entries))]
