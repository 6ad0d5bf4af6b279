"""Counts the ingress proxy's requests, errors and latencies from its sampled access log.

Each line names the route, the last upstream address tried, and its response. Caddy logs the first
`SAMPLING_THRESHOLD_PER_S` requests of each second and then every `SAMPLE_EVERY_NTH`th, separately
for failed and successful ones; such a line counts for that many requests.
"""

from __future__ import annotations

import enum
import json
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from dray.cluster.node_messages import IngressTarget, RequestReport
from dray.model import DURATIONS_S, RouteRequests, ServiceKey
from dray.names import TaskId

SAMPLING_THRESHOLD_PER_S: Final = 500
SAMPLE_EVERY_NTH: Final = 20
COUNTER_ENTRIES_MAX: Final = 10_000  # (route, task) pairs; the least recently used are evicted
REPORT_BYTES_MAX: Final = 3_500_000  # a message has at most 4 MiB
_ENTRY_BYTES_MAX: Final = 300  # without the URL

# UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, DATA_LOSS
_GRPC_SERVER_FAULTS: Final = frozenset({"2", "4", "12", "13", "14", "15"})
_STATUS_CLIENT_CLOSED: Final = 499

_CounterKey = tuple[str, TaskId | None]


class _RequestOutcome(enum.Enum):
    SUCCESS = enum.auto()
    CLIENT_ERROR = enum.auto()
    ERROR = enum.auto()
    SILENT_ERROR = enum.auto()


def _classify_request(status: int, details: list[str]) -> _RequestOutcome:
    """Classify a request by its status, and the latency and gRPC status of its log line.

    Caddy logs status 0 when the client gave up first. Version 2.6 does for a WebSocket, too.
    """
    latency, grpc_status, *_ = (*details, "", "")
    if status >= 500:
        return _RequestOutcome.ERROR
    if (status in (0, _STATUS_CLIENT_CLOSED) and not latency) or grpc_status in _GRPC_SERVER_FAULTS:
        return _RequestOutcome.SILENT_ERROR
    if status >= 400 or grpc_status not in ("", "0"):
        return _RequestOutcome.CLIENT_ERROR
    return _RequestOutcome.SUCCESS


def route_log_tag(target: IngressTarget) -> str:
    """Return how a route is named in the log of requests, as Caddy's configuration has it."""
    service = target.service
    return f"{service.project}/{service.service} {target.route.url}"


def build_log_tag_handler(text: str) -> dict[str, Any]:
    """Return the Caddy handler that adds a text to the request's log line; the first one counts.

    In Caddy 2.6 the user id is the only field of that log that a route can set.
    """
    return {
        "handler": "map",
        "source": "-",
        "destinations": ["{http.auth.user.id}"],
        "mappings": [{"input": "-", "outputs": [text]}],
    }


def split_into_reports(counts: Iterable[RouteRequests]) -> Iterator[RequestReport]:
    """Yield at least one report; each fits in a message, however long the routes' paths are."""
    batch: list[RouteRequests] = []
    size_bytes = 0
    for entry in counts:
        if size_bytes >= REPORT_BYTES_MAX:
            yield RequestReport(tuple(batch))
            batch, size_bytes = [], 0
        batch.append(entry)
        size_bytes += _ENTRY_BYTES_MAX + len(entry.url)
    yield RequestReport(tuple(batch))


class RequestCounter:
    """The counts of one node."""

    def __init__(self) -> None:
        self._counts_by_route_and_task: dict[_CounterKey, RouteRequests] = {}
        self._partial_line = b""
        self._sampling_windows_by_level: dict[str, tuple[float, int]] = {}  # (start, line count)

    def route_counts(self) -> tuple[RouteRequests, ...]:
        """Return all counts; may be called from any thread."""
        return tuple(self._counts_by_route_and_task.copy().values())

    def consume_log_chunk(
        self, data: bytes, task_of: Callable[[ServiceKey, str], TaskId | None]
    ) -> None:
        """Count the requests of a piece of the log, which may end within a line.

        Args:
            data: What follows the last piece.
            task_of: Returns the task of a service that has an address.
        """
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in lines:
            try:
                record = json.loads(line)
                weight = self._sample_weight(str(record["level"]), float(record["ts"]))
                name, url, *details, upstream = str(record["user_id"]).split(" ")
                status, duration_s = int(record["status"]), float(record["duration"])
            except ValueError, LookupError, TypeError:
                continue  # not from a route, or truncated when the file rotated
            project, _, service = name.partition("/")
            if not service:  # refused before a route was chosen
                continue
            key = ServiceKey(project, service)
            task_id = task_of(key, upstream.rpartition(":")[0].strip("[]")) if upstream else None
            self._add_requests(
                RouteRequests(key, url, task_id),
                weight,
                _classify_request(status, details),
                duration_s,
            )

    def _sample_weight(self, level: str, at_s: float) -> int:
        """Return how many requests a log line represents."""
        since_s, lines = self._sampling_windows_by_level.get(level, (0.0, 0))
        if not since_s <= at_s < since_s + 1.0:
            since_s, lines = at_s, 0
        self._sampling_windows_by_level[level] = since_s, lines + 1
        return 1 if lines < SAMPLING_THRESHOLD_PER_S else SAMPLE_EVERY_NTH

    def _add_requests(
        self, new: RouteRequests, count: int, outcome: _RequestOutcome, duration_s: float
    ) -> None:
        key = (new.url, new.task_id)
        totals = self._counts_by_route_and_task.pop(key, new)
        durations = list(totals.durations or (0,) * len(DURATIONS_S))
        durations[bisect_left(DURATIONS_S, duration_s)] += count
        self._counts_by_route_and_task[key] = RouteRequests(
            new.service,
            new.url,
            new.task_id,
            totals.requests + count,
            totals.errors + count * (outcome is _RequestOutcome.ERROR),
            tuple(durations),
            totals.silent_errors + count * (outcome is _RequestOutcome.SILENT_ERROR),
            totals.client_errors + count * (outcome is _RequestOutcome.CLIENT_ERROR),
        )
        if len(self._counts_by_route_and_task) > COUNTER_ENTRIES_MAX:
            del self._counts_by_route_and_task[next(iter(self._counts_by_route_and_task))]
