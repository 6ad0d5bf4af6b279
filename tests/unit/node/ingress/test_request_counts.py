"""How the requests that a proxy has answered are counted."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest

from dray.clock import ManualClock
from dray.cluster.ingress import REQUESTS
from dray.model import DURATIONS_S, RouteRequests, ServiceKey
from dray.names import TaskId
from dray.node.features.ingress.core import requests
from dray.node.features.ingress.core.requests import (
    SAMPLE_EVERY_NTH,
    SAMPLING_THRESHOLD_PER_S,
    RequestCounter,
)
from dray.node.features.ingress.feature import AccessLogTailer
from tests.support.builders import task_id
from tests.support.clusters.dns import World

WEB: Final = ServiceKey("shop", "web")
URL: Final = "https://a.test/api"


def _line(
    status: int = 200, *, at_s: float = 1.0, took_s: float = 0.003, to: str = "10.0.0.1:80"
) -> bytes:
    said = {
        "level": "info" if status < 500 else "error",
        "ts": at_s,
        "user_id": f"shop/web {URL} {to}",
        "duration": took_s,
        "status": status,
    }
    return json.dumps(said).encode() + b"\n"


def _task_of(service: ServiceKey, address: str) -> TaskId | None:
    assert service == WEB
    return {"10.0.0.1": task_id(1), "fd00::2": task_id(2)}.get(address)


def test_requests_are_counted_by_route_and_task() -> None:
    """Also when a line comes in two pieces; what belongs to no route is left out."""
    counter = RequestCounter()
    said = _line(0) + _line(503) + _line(to="[fd00::2]:80") + _line(502, to="") + _line(to="x:1")
    said += b'{"level":"error","ts":1,"user_id":"","duration":0,"status":404}\nnonsense\n[]\n'
    counter.consume_log_chunk(said[:100], _task_of)
    counter.consume_log_chunk(said[100:], _task_of)
    found = {each.task_id: each for each in counter.route_counts()}
    assert {each: (it.requests, it.errors) for each, it in found.items()} == {
        task_id(1): (2, 1),
        task_id(2): (1, 0),
        None: (2, 1),
    }
    one = found[task_id(1)]
    assert (one.service, one.url) == (WEB, URL)
    assert dict(zip(DURATIONS_S, one.durations, strict=True))[0.005] == 2


def test_a_sampled_log_line_counts_as_many_requests() -> None:
    """From where Caddy leaves lines out; failures have a sample of their own."""
    counter = RequestCounter()
    counter.consume_log_chunk(
        _line() * (SAMPLING_THRESHOLD_PER_S + 2) + _line(500) + _line(at_s=2.0), _task_of
    )
    (found,) = counter.route_counts()
    assert (found.requests, found.errors) == (
        SAMPLING_THRESHOLD_PER_S + 2 * SAMPLE_EVERY_NTH + 2,
        1,
    )


def test_the_least_recently_used_counters_are_evicted_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """However many containers come and go."""
    monkeypatch.setattr(requests, "COUNTER_ENTRIES_MAX", 1)
    counter = RequestCounter()
    counter.consume_log_chunk(_line() + _line(to="[fd00::2]:80"), _task_of)
    assert [each.task_id for each in counter.route_counts()] == [task_id(2)]


def test_log_reading_continues_after_rotation(tmp_path: Path) -> None:
    """What was written before the daemon started was counted by the one before."""
    world, path, to = World(), tmp_path / "ingress" / REQUESTS, "10.192.0.1:80"
    world.web(1)
    path.parent.mkdir()
    path.write_bytes(_line(to=to))
    proxy = AccessLogTailer(tmp_path, world.view, ManualClock())
    proxy.seek_to_end()
    proxy.read_new_lines()
    assert not proxy.route_counts()
    with path.open("ab") as log:
        log.write(_line(to=to))
    path.rename(path.with_suffix(".old"))
    path.write_bytes(_line(to=to) * 2)
    proxy.read_new_lines()
    proxy.close()
    (found,) = proxy.route_counts()
    assert (found.task_id, found.requests) == (world.view().endpoints(WEB)[0].endpoint.task_id, 3)


def test_counts_of_long_routes_are_split_into_reports_that_fit_in_a_message() -> None:
    """Without counts there is still one report, which starts the leader's window."""
    counts = [RouteRequests(ServiceKey("shop", "web"), "x" * 250_000)] * 30
    assert [len(report.routes) for report in requests.split_into_reports(counts)] == [14, 14, 2]
    assert [report.routes for report in requests.split_into_reports(())] == [()]
