"""Aggregates ingress request metrics: totals by service revision, and rates and latency by route.

Nodes report cumulative counters that reset when their daemon restarts. Requests counted before this
leader term are part of the totals, but not of any rate.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, Final, TypeAlias

from dray.model import DURATIONS_S, RequestCounts, RouteRequests, ServiceKey, ServiceRevision
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask

RATE_WINDOW_S: Final = 60.0
RATE_REFRESH_INTERVAL_S: Final = 2.0  # as often as nodes report
BUCKET_WIDTH_S: Final = 5.0
TRACKED_ENTRIES_MAX: Final = 20_000  # pairs of route and task of one node; tasks; services
REVISIONS_MAX: Final = 16  # per service; older ones no longer matter

RouteKey: TypeAlias = tuple[ServiceKey, str]
_StatsByTask: TypeAlias = "dict[TaskId, RequestStats]"


@dataclass(frozen=True, slots=True)
class RequestStats:
    """Requests by outcome, as in `RouteRequests`, and by how long they took (`DURATIONS_S`)."""

    requests: int = 0
    errors: int = 0
    duration_buckets: tuple[int, ...] = (0,) * len(DURATIONS_S)
    silent_errors: int = 0
    client_errors: int = 0

    @property
    def failures(self) -> int:
        """The requests that failed, with or without a status of 5xx."""
        return self.errors + self.silent_errors

    def plus(self, other: RequestStats, sign: int = 1) -> RequestStats:
        """Return the sum, or with the sign -1 the difference."""
        pairs = zip(self.duration_buckets, other.duration_buckets, strict=False)
        return RequestStats(
            self.requests + sign * other.requests,
            self.errors + sign * other.errors,
            tuple(one + sign * two for one, two in pairs),
            self.silent_errors + sign * other.silent_errors,
            self.client_errors + sign * other.client_errors,
        )

    def percentile_s(self, percent: float) -> float:
        """Return a percentile of request duration; 0 if there are no requests."""
        remaining, below_s = self.requests * percent / 100, 0.0
        for bound_s, count in zip(DURATIONS_S, self.duration_buckets, strict=False):
            if remaining <= count and count:
                # The last bucket has no upper bound, so report its lower bound.
                is_last = bound_s == DURATIONS_S[-1]
                return below_s if is_last else below_s + (bound_s - below_s) * remaining / count
            remaining, below_s = remaining - count, bound_s
        return 0.0


@dataclass(frozen=True, slots=True)
class TrafficRates:
    """The requests served within a time window.

    Attributes:
        routes: By service and URL.
        tasks: Request counts by the task that served them.
        window_s: The length of the window; 0: no data yet.
        periods: For each of `routes`, every `BUCKET_WIDTH_S` with requests, oldest first.
        failed_by_task: For each of `periods`, the part from tasks that reported failures.
    """

    routes: Mapping[RouteKey, RequestStats] = field(default_factory=dict)
    tasks: Mapping[TaskId, int] = field(default_factory=dict)
    window_s: float = 0.0
    periods: Mapping[RouteKey, Sequence[RequestStats]] = field(default_factory=dict)
    failed_by_task: Mapping[RouteKey, Sequence[_StatsByTask]] = field(default_factory=dict)

    def select_routes(
        self, keys: Iterable[RouteKey], is_live: Callable[[TaskId], bool]
    ) -> TrafficRates:
        """Return the requests of some routes, without the failures of tasks that are gone."""
        periods: dict[RouteKey, list[RequestStats]] = {}
        for key in self.periods.keys() & keys:
            for period, failed in zip(self.periods[key], self.failed_by_task[key], strict=True):
                rest = period
                for task_id, stats in failed.items():
                    rest = rest if is_live(task_id) else rest.plus(stats, -1)
                if rest.requests:
                    periods.setdefault(key, []).append(rest)
        routes = {key: reduce(RequestStats.plus, items) for key, items in periods.items()}
        return TrafficRates(routes, window_s=self.window_s, periods=periods)

    def per_second(self, count: int) -> float:
        """Convert a request count to requests per second."""
        return count / self.window_s if self.window_s else 0.0

    def service_request_rate(self, service: ServiceKey) -> float:
        """Return the requests per second over all routes of a service."""
        counts = (tally.requests for (key, _), tally in self.routes.items() if key == service)
        return self.per_second(sum(counts))


@dataclass(frozen=True, slots=True)
class _Bucket:
    """What was reported within `BUCKET_WIDTH_S`."""

    started_s: float
    routes: dict[RouteKey, RequestStats] = field(default_factory=dict)
    tasks: Counter[TaskId] = field(default_factory=Counter)
    failed_by_task: dict[RouteKey, _StatsByTask] = field(default_factory=dict)


class TrafficAggregator:
    """The ingress request counts of one leader term."""

    def __init__(self) -> None:
        """Start with no counts."""
        self._last_totals_by_node: dict[NodeId, dict[tuple[str, TaskId | None], RequestStats]] = {}
        self._revision_by_task: dict[TaskId, ServiceRevision] = {}
        self._counts_without_revision: dict[TaskId, tuple[ServiceKey, RequestCounts]] = {}
        self._totals_by_service: dict[ServiceKey, dict[ServiceRevision, RequestCounts]] = {}
        self._cached_totals: Mapping[ServiceKey, Mapping[ServiceRevision, RequestCounts]] | None = (
            None
        )
        self._first_report_at_s: float | None = None
        self._buckets: deque[_Bucket] = deque()
        self._cached_rates = TrafficRates()
        self._rates_computed_at_s = 0.0
        self._new_requests: dict[RouteKey, RequestStats] = {}
        self._returned_nodes: set[NodeId] = set()

    def add_report(self, node_id: NodeId, routes: Iterable[RouteRequests], now_s: float) -> None:
        """Add what a node has counted since its last report."""
        self._first_report_at_s = (
            now_s if self._first_report_at_s is None else self._first_report_at_s
        )
        is_first = (
            node_id not in self._last_totals_by_node
        )  # it begins with all that it has counted
        is_first |= node_id in self._returned_nodes
        self._returned_nodes.discard(node_id)
        known = self._last_totals_by_node.setdefault(node_id, {})
        for route in routes:
            total = RequestStats(
                route.requests,
                route.errors,
                route.durations,
                route.silent_errors,
                route.client_errors,
            )
            before = known.pop((route.url, route.task_id), RequestStats())
            known[route.url, route.task_id] = total
            _evict_oldest(known, TRACKED_ENTRIES_MAX)
            delta = total.plus(before, -1) if total.requests >= before.requests else total
            if delta.requests and not is_first:
                self._add_to_bucket(route, delta, now_s)
            if route.task_id is not None:
                counts = RequestCounts(delta.requests, delta.failures, delta.client_errors)
                self._add_to_totals(route.service, route.task_id, counts)

    def resolve_revisions(self, find: Callable[[TaskId], AssignedTask | None]) -> None:
        """Find the revisions of tasks that answer requests; `find` returns an assigned task."""
        for task_id, (service, counts) in list(self._counts_without_revision.items()):
            assigned = find(task_id)
            if assigned is not None:
                del self._counts_without_revision[task_id]
                self._revision_by_task[task_id] = assigned.task.service_revision
                _evict_oldest(
                    self._revision_by_task, TRACKED_ENTRIES_MAX
                )  # an evicted task is looked up again
                self._add_to_totals(service, task_id, counts)

    def counts_by_revision(self) -> Mapping[ServiceKey, Mapping[ServiceRevision, RequestCounts]]:
        """Return the sums over all nodes."""
        if self._cached_totals is None:
            self._cached_totals = {
                service: dict(sums) for service, sums in self._totals_by_service.items()
            }
        return self._cached_totals

    def rates(self, now_s: float) -> TrafficRates:
        """Return the requests of the last `RATE_WINDOW_S`, or since the first report."""
        if (
            self._first_report_at_s is None
            or now_s - self._rates_computed_at_s < RATE_REFRESH_INTERVAL_S
        ):
            return self._cached_rates
        while self._buckets and now_s - self._buckets[0].started_s > RATE_WINDOW_S:
            self._buckets.popleft()
        routes: dict[RouteKey, RequestStats] = {}
        periods: dict[RouteKey, list[RequestStats]] = {}
        failed: dict[RouteKey, list[_StatsByTask]] = {}
        tasks: Counter[TaskId] = Counter()
        for bucket in self._buckets:
            tasks.update(bucket.tasks)
            for key, tally in bucket.routes.items():
                periods.setdefault(key, []).append(tally)
                failed.setdefault(key, []).append(dict(bucket.failed_by_task.get(key, {})))
                routes[key] = routes[key].plus(tally) if key in routes else tally
        passed_s = min(max(BUCKET_WIDTH_S, now_s - self._first_report_at_s), RATE_WINDOW_S)
        self._cached_rates = TrafficRates(routes, tasks, passed_s, periods, failed)
        self._rates_computed_at_s = now_s
        return self._cached_rates

    def take_new_requests(self) -> dict[RouteKey, RequestStats]:
        """Return the requests that were reported since the last call."""
        taken, self._new_requests = self._new_requests, {}
        return taken

    def note_long_absence(self, node_id: NodeId) -> None:
        """Keep a node's next report out of the rates: it has the requests of all that time."""
        self._returned_nodes.add(node_id)

    def forget_node(self, node_id: NodeId) -> None:
        """Forget a node that was removed; what it has counted stays in the sums."""
        self._last_totals_by_node.pop(node_id, None)
        self._returned_nodes.discard(node_id)

    def _add_to_bucket(self, counted: RouteRequests, new: RequestStats, now_s: float) -> None:
        """Add new requests to the current time bucket."""
        if not self._buckets or now_s - self._buckets[-1].started_s >= BUCKET_WIDTH_S:
            self._buckets.append(_Bucket(now_s))
            while now_s - self._buckets[0].started_s > RATE_WINDOW_S:
                self._buckets.popleft()
        bucket, key = self._buckets[-1], (counted.service, counted.url)
        bucket.routes[key] = bucket.routes.get(key, RequestStats()).plus(new)
        self._new_requests[key] = self._new_requests.get(key, RequestStats()).plus(new)
        _evict_oldest(self._new_requests, TRACKED_ENTRIES_MAX)
        if counted.task_id is not None:
            bucket.tasks[counted.task_id] += new.requests
            if new.failures:
                failed = bucket.failed_by_task.setdefault(key, {})
                failed[counted.task_id] = failed.get(counted.task_id, RequestStats()).plus(new)

    def _add_to_totals(self, service: ServiceKey, task_id: TaskId, new: RequestCounts) -> None:
        """Add to the totals, or hold the counts until the task's revision is known."""
        revision = self._revision_by_task.get(task_id)
        if revision is not None:
            sums = self._totals_by_service.setdefault(service, {})
            sums[revision] = sums.pop(revision, RequestCounts()).plus(new)
            _evict_oldest(sums, REVISIONS_MAX)
            _evict_oldest(self._totals_by_service, TRACKED_ENTRIES_MAX)
            self._cached_totals = None
            return
        _, before = self._counts_without_revision.pop(task_id, (service, RequestCounts()))
        self._counts_without_revision[task_id] = service, before.plus(new)
        _evict_oldest(self._counts_without_revision, TRACKED_ENTRIES_MAX)


def _evict_oldest(entries: dict[Any, Any], count_max: int) -> None:
    """Drop the least recently written entry if there is one too many."""
    if len(entries) > count_max:
        del entries[next(iter(entries))]
