"""Invents a week of metrics for the front ends: a slow release, a memory leak and an outage."""

from __future__ import annotations

import math

from dray.views import GetMetricsResponse, Mark, MetricHistory, MetricSeries
from dray.views.metrics import NO_DATA

HOUR_S = 3_600
MIB = 1 << 20
ROUTE = "https://shop.example.com"
SERVICES = ("web", "db", "worker", "cache")
REQUEST_METRICS = ("requests_per_s", "errors_per_s", "p95_s")
USAGE_METRICS = ("cpu_millis", "memory_bytes", "received_bytes_per_s", "sent_bytes_per_s")
# In hours before now.
RELEASE, REVERT, LEAK, KILL, OUTAGE, RECOVERY = 14.2, 12.9, 11.0, 6.5, 3.4, 2.7


def measure(service, metric, ago_s):
    """Return a service's value in a minute."""
    hours, size = ago_s / HOUR_S, 1 / (1 + SERVICES.index(service))
    load = 1.3 + math.cos(hours / 24 * math.tau) / 2 + math.sin(hours * 31 + size * 9) ** 3 / 8
    is_slow = service == "web" and REVERT < hours <= RELEASE
    if RECOVERY < hours <= OUTAGE:
        return NO_DATA
    if metric == "memory_bytes":
        leaked = (LEAK - hours) * 190 * (service == "worker" and KILL < hours < LEAK)
        return (380 * size + load * 9 + leaked) * MIB
    return {
        "cpu_millis": 140 * size * load * (4 if is_slow else 1),
        "requests_per_s": 22 * load,
        "errors_per_s": load * 0.8 * is_slow,
        "p95_s": load * (1.1 if is_slow else 0.06),
    }.get(metric, 300_000 * size * load)


def list_marks(now_s):
    """Return the marks of the week."""
    rows = (
        (RELEASE, 0, "release", "shop/web", "release 7 of shop by ann: web (image)", False),
        (REVERT, 0, "release", "shop/web", "release 8 of shop by bob: back to release 6", False),
        (KILL, 0, "restart", "shop/worker", "shop/worker.1 failed: it ran out of memory", True),
        (OUTAGE, RECOVERY, "node", "node n2", "node n2 is down", True),
        (0.4, 0, "backup", "shop/data", "volume shop/data was backed up", False),
        *(
            (
                day * 24 + 9,
                0,
                "job",
                "shop/backup",
                f"run {7 - day} of shop/backup has completed",
                False,
            )
            for day in range(7)
        ),
    )
    return [
        Mark(
            now_s - at * HOUR_S,
            end and now_s - end * HOUR_S,
            kind,
            subject,
            text,
            "shop" * (kind != "node"),
            failed,
        )
        for at, end, kind, subject, text, failed in sorted(rows, reverse=True)
    ]


def build_history(
    header,
    now_s,
    project,
    service,
    *,
    route,
    node,
    since_unix_s,
    until_unix_s,
    points_max,
    with_parts,
):
    """Return the response to `get_metrics`."""
    until_s = until_unix_s or now_s
    steps_s = (minutes * 60 for minutes in (1, 2, 5, 10, 30, 60, 720))
    step_s = next(step_s for step_s in steps_s if (until_s - since_unix_s) / step_s <= points_max)
    start_s = since_unix_s // step_s * step_s
    count = math.ceil((until_s - start_s) / step_s)

    def build_series(metric, names):
        points = []
        for at in range(count):
            ages_s = (now_s - start_s - at * step_s - step_s * part / 3 for part in range(3))
            sums = (sum(measure(name, metric, ago_s) for name in names) for ago_s in ages_s)
            known = [value for value in sums if value >= 0][: step_s // 60] or [NO_DATA]
            points.append((sum(known) / len(known), max(known)))
        return MetricSeries(metric, *zip(*points, strict=True))

    def build(names):
        usage = [build_series(metric, names) for metric in USAGE_METRICS if not route]
        has_requests = "web" in names and not node
        return (*usage, *(build_series(m, ["web"]) for m in REQUEST_METRICS if has_requests))

    total = MetricHistory(project, service, route, node, build([service] if service else SERVICES))
    parts = [
        MetricHistory(project, name, series=build([name]))
        for name in SERVICES
        if with_parts and not service
    ]
    if with_parts and service == "web":
        parts = [MetricHistory(project, service, ROUTE, series=total.series[-3:])]
    marks = tuple(mark for mark in list_marks(now_s) if since_unix_s <= mark.unix_s <= until_s)
    return GetMetricsResponse(header, start_s, step_s, count, total, tuple(parts), marks)
