"""The leader aggregates the request counts of the cluster's proxies."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import pytest

from dray.model import DURATIONS_S, RequestCounts, RouteRequests, ServiceKey, ServiceRevision
from dray.names import TaskId
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.state.core.traffic import RATE_WINDOW_S, RequestStats, TrafficAggregator
from tests.support.builders import a_task, node_id, task_id

WEB: Final = ServiceKey("shop", "web")
URL: Final = "https://a.test"
ONE: Final = RouteRequests(WEB, URL, task_id(1), 10, 2, (10,))


def _find(task: TaskId) -> AssignedTask | None:
    known = replace(a_task(1), task_id=task, service_revision=ServiceRevision(7))
    return AssignedTask(node_id(1), known) if task == task_id(1) else None


def test_counts_are_summed_by_revision_over_nodes_and_restarts() -> None:
    """A node that starts anew counts from zero; the sum goes on."""
    traffic = TrafficAggregator()
    traffic.add_report(node_id(1), [ONE], 0.0)
    assert not traffic.counts_by_revision()
    traffic.resolve_revisions(_find)
    traffic.add_report(node_id(2), [ONE, replace(ONE, task_id=task_id(2))], 1.0)
    traffic.add_report(node_id(1), [replace(ONE, requests=15)], 2.0)
    traffic.add_report(node_id(1), [replace(ONE, requests=1, errors=0)], 3.0)
    traffic.resolve_revisions(_find)
    assert traffic.counts_by_revision() == {WEB: {7: RequestCounts(26, 4)}}


def test_rates_cover_the_last_minute_and_exclude_counts_from_before_the_first_report() -> None:
    """What a node had counted before the leader was elected is no traffic of now."""
    traffic = TrafficAggregator()
    traffic.add_report(node_id(1), [ONE], 0.0)
    traffic.add_report(node_id(1), [replace(ONE, requests=40, errors=3, durations=(40,))], 10.0)
    rates = traffic.rates(20.0)
    assert rates.window_s == 20.0
    assert rates.routes == {(WEB, URL): RequestStats(30, 1, (30,))}
    assert (rates.service_request_rate(WEB), rates.tasks) == (1.5, {task_id(1): 30})
    assert not traffic.rates(20.0 + 2 * RATE_WINDOW_S).routes


def test_latency_percentiles_are_estimated_from_buckets() -> None:
    """Within the class that it falls into; what took longer than all classes took that long."""
    classes = [0] * len(DURATIONS_S)
    classes[0], classes[4] = 90, 10
    assert RequestStats(100, 0, tuple(classes)).percentile_s(95) == pytest.approx(0.015)
    classes[-1] = 100
    assert RequestStats(200, 0, tuple(classes)).percentile_s(95) == 10.0
    assert RequestStats().percentile_s(95) == 0.0
