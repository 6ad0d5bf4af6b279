"""What the cluster's proxies have answered: by service and revision, and how fast each route is.

Nodes report counts that only grow, and start anew with their daemon. What they had counted before
this term is part of the sums, and of no rate.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.model import DURATIONS_S, RequestCounts, RouteRequests, ServiceKey, ServiceRevision
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask

__all__ = ["ENTRIES_MAX", "RATES_OVER_S", "Tally", "Traffic", "TrafficRates"]

RATES_OVER_S: Final = 60.0
RATES_EVERY_S: Final = 2.0  # as often as nodes report
SLICE_S: Final = 5.0
ENTRIES_MAX: Final = 20_000  # pairs of route and task of one node; tasks; services
REVISIONS_MAX: Final = 16  # of one service: those that were updated from are history

RouteKey: TypeAlias = tuple[ServiceKey, str]


@dataclass(frozen=True, slots=True)
class Tally:
    """Requests by outcome, as in `RouteRequests`, and by how long they took (`DURATIONS_S`)."""

    requests: int = 0
    errors: int = 0
    durations: tuple[int, ...] = (0,) * len(DURATIONS_S)
    silent_errors: int = 0
    client_errors: int = 0

    def plus(self, other: Tally, sign: int = 1) -> Tally:
        """Return the sum, or with the sign -1 the difference."""
        pairs = zip(self.durations, other.durations, strict=False)
        return Tally(
            self.requests + sign * other.requests,
            self.errors + sign * other.errors,
            tuple(one + sign * two for one, two in pairs),
            self.silent_errors + sign * other.silent_errors,
            self.client_errors + sign * other.client_errors,
        )

    def percentile_s(self, percent: float) -> float:
        """Return how long so many per cent of the requests took at most; 0: there are none."""
        left, below_s = self.requests * percent / 100, 0.0
        for limit_s, count in zip(DURATIONS_S, self.durations, strict=False):
            if left <= count and count:
                # The last class has no end: all that is known is that it took longer.
                is_last = limit_s == DURATIONS_S[-1]
                return below_s if is_last else below_s + (limit_s - below_s) * left / count
            left, below_s = left - count, limit_s
        return 0.0


@dataclass(frozen=True, slots=True)
class TrafficRates:
    """What was answered within `passed_s`.

    Attributes:
        routes: By service and URL.
        tasks: Numbers of requests by the task that answered.
        passed_s: The time that they are of; 0: nothing is known yet.
    """

    routes: Mapping[RouteKey, Tally] = field(default_factory=dict)
    tasks: Mapping[TaskId, int] = field(default_factory=dict)
    passed_s: float = 0.0

    def per_s(self, count: int) -> float:
        """Return a number of requests as so many a second."""
        return count / self.passed_s if self.passed_s else 0.0

    def of_service(self, service: ServiceKey) -> float:
        """Return the requests a second to all routes of a service."""
        found = (each.requests for (key, _), each in self.routes.items() if key == service)
        return self.per_s(sum(found))


@dataclass(frozen=True, slots=True)
class _Slice:
    """What was reported within `SLICE_S`."""

    began_s: float
    routes: dict[RouteKey, Tally] = field(default_factory=dict)
    tasks: Counter[TaskId] = field(default_factory=Counter)


class Traffic:
    """The counts of one term."""

    def __init__(self) -> None:
        """Know nothing yet."""
        self._reported: dict[NodeId, dict[tuple[str, TaskId | None], Tally]] = {}
        self._revisions: dict[TaskId, ServiceRevision] = {}
        self._unknown: dict[TaskId, tuple[ServiceKey, RequestCounts]] = {}
        self._sums: dict[ServiceKey, dict[ServiceRevision, RequestCounts]] = {}
        self._view: Mapping[ServiceKey, Mapping[ServiceRevision, RequestCounts]] | None = None
        self._since_s: float | None = None
        self._slices: deque[_Slice] = deque()
        self._rates = TrafficRates()
        self._rates_at_s = 0.0

    def take(self, node_id: NodeId, routes: Iterable[RouteRequests], now_s: float) -> None:
        """Add what a node has counted since its last report."""
        self._since_s = now_s if self._since_s is None else self._since_s
        is_first = node_id not in self._reported  # it begins with all that it has counted
        known = self._reported.setdefault(node_id, {})
        for each in routes:
            now = Tally(
                each.requests, each.errors, each.durations, each.silent_errors, each.client_errors
            )
            before = known.pop((each.url, each.task_id), Tally())
            known[each.url, each.task_id] = now
            _limit(known, ENTRIES_MAX)
            new = now.plus(before, -1) if now.requests >= before.requests else now
            if not is_first:
                self._note(each, new, now_s)
            if each.task_id is not None:
                errors = new.errors + new.silent_errors
                counts = RequestCounts(new.requests, errors, new.client_errors)
                self._count(each.service, each.task_id, counts)

    def learn(self, find: Callable[[TaskId], AssignedTask | None]) -> None:
        """Find the revisions of tasks that answer requests; `find` returns an assigned task."""
        for task_id, (service, counts) in list(self._unknown.items()):
            found = find(task_id)
            if found is not None:
                del self._unknown[task_id]
                self._revisions[task_id] = found.task.service_revision
                _limit(self._revisions, ENTRIES_MAX)  # whoever answers again is found again
                self._count(service, task_id, counts)

    def by_revision(self) -> Mapping[ServiceKey, Mapping[ServiceRevision, RequestCounts]]:
        """Return the sums over all nodes."""
        if self._view is None:
            self._view = {service: dict(found) for service, found in self._sums.items()}
        return self._view

    def rates(self, now_s: float) -> TrafficRates:
        """Return what was answered in the last `RATES_OVER_S`, or since there are reports."""
        if self._since_s is None or now_s - self._rates_at_s < RATES_EVERY_S:
            return self._rates
        while self._slices and now_s - self._slices[0].began_s > RATES_OVER_S:
            self._slices.popleft()
        routes: dict[RouteKey, Tally] = {}
        tasks: Counter[TaskId] = Counter()
        for part in self._slices:
            tasks.update(part.tasks)
            for key, tally in part.routes.items():
                routes[key] = routes[key].plus(tally) if key in routes else tally
        passed_s = min(max(SLICE_S, now_s - self._since_s), RATES_OVER_S)
        self._rates, self._rates_at_s = TrafficRates(routes, tasks, passed_s), now_s
        return self._rates

    def forget(self, node_id: NodeId) -> None:
        """Forget a node that was removed; what it has counted stays in the sums."""
        self._reported.pop(node_id, None)

    def _note(self, counted: RouteRequests, new: Tally, now_s: float) -> None:
        """Note requests of now, for rates."""
        if not self._slices or now_s - self._slices[-1].began_s >= SLICE_S:
            self._slices.append(_Slice(now_s))
            while now_s - self._slices[0].began_s > RATES_OVER_S:
                self._slices.popleft()
        part, key = self._slices[-1], (counted.service, counted.url)
        part.routes[key] = part.routes.get(key, Tally()).plus(new)
        if counted.task_id is not None:
            part.tasks[counted.task_id] += new.requests

    def _count(self, service: ServiceKey, task_id: TaskId, new: RequestCounts) -> None:
        """Add to the sums; until the task's revision is known, to what waits for it."""
        revision = self._revisions.get(task_id)
        if revision is not None:
            sums = self._sums.setdefault(service, {})
            sums[revision] = sums.pop(revision, RequestCounts()).plus(new)
            _limit(sums, REVISIONS_MAX)
            _limit(self._sums, ENTRIES_MAX)
            self._view = None
            return
        _, before = self._unknown.pop(task_id, (service, RequestCounts()))
        self._unknown[task_id] = service, before.plus(new)
        _limit(self._unknown, ENTRIES_MAX)


def _limit(entries: dict[Any, Any], count_max: int) -> None:
    """Drop the entry that was written least lately if there is one too many."""
    if len(entries) > count_max:
        del entries[next(iter(entries))]
