"""Exports the node's Prometheus metrics, computing them at each scrape."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from dray.cluster.metrics import Sample
from dray.daemon.exposition import build_families
from dray.daemon.tasks import LoopStatus
from dray.model import (
    DURATIONS_S,
    AttemptState,
    Fault,
    MemberState,
    NodeUsage,
    RouteRequests,
)
from dray.node.agent.core.task import TaskState
from dray.node.dns.core.config import ServerCounts
from dray.node.features.monitoring.core import containers


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class NodeMetrics(Collector):
    """The node's metrics.

    The functions are called from the server's thread: each returns immutable values, or copies made
    in one step.
    """

    states: Callable[[], Iterable[TaskState]]
    faults: Callable[[], Iterable[Fault]]
    usage: Callable[[], NodeUsage]
    is_connected: Callable[[], bool]
    loops: Callable[[], Iterable[LoopStatus]]
    counted: Callable[[], dict[str, int]]
    members: Callable[[], Mapping[MemberState, int]]
    lateness_s: Callable[[], float]
    names: Callable[[], ServerCounts]
    requests: Callable[[], Iterable[RouteRequests]]
    samples: Callable[[], Iterable[Sample]] = tuple

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        states = tuple(self.states())
        yield from _task_metrics(states)
        connected = GaugeMetricFamily(
            "dray_node_leader_connected", "Whether the stream to the leader is up."
        )
        connected.add_metric([], float(self.is_connected()))
        yield connected
        faults = GaugeMetricFamily("dray_node_fault", "Active faults of the node.", labels=["kind"])
        for fault in self.faults():
            faults.add_metric([fault.kind.name.lower()], 1.0)
        yield faults
        yield from _usage_metrics(self.usage())
        restarts = CounterMetricFamily(
            "dray_node_loop_restarts", "Restarts of a daemon loop after a failure.", labels=["loop"]
        )
        for loop in self.loops():
            restarts.add_metric([loop.name], float(loop.restart_count))
        yield restarts
        yield from self._gossip_metrics()
        dns_queries = CounterMetricFamily(
            "dray_node_dns",
            "DNS server counters since its process started.",
            labels=["what"],
        )
        for what, count in dataclasses.asdict(self.names()).items():
            dns_queries.add_metric([what], float(count))
        yield dns_queries
        yield from _ingress_metrics(self.requests())
        yield from build_families(containers.METRICS, self.samples())

    def _gossip_metrics(self) -> Iterator[Metric]:
        counted = CounterMetricFamily(
            "dray_node_gossip",
            "Gossip counters: probes, suspicions, refutations, false alarms …",
            labels=["what"],
        )
        for what, count in sorted(self.counted().items()):
            counted.add_metric([what], float(count))
        yield counted
        members = GaugeMetricFamily(
            "dray_node_gossip_members", "Members by state.", labels=["state"]
        )
        counts = self.members()
        for state in MemberState:
            members.add_metric([state.name.lower()], float(counts.get(state, 0)))
        yield members
        late = GaugeMetricFamily(
            "dray_node_gossip_lateness_seconds",
            "Maximum lag of the gossip event loop in the last minute.",
        )
        late.add_metric([], self.lateness_s())
        yield late


def _task_metrics(states: tuple[TaskState, ...]) -> Iterator[Metric]:
    tasks = GaugeMetricFamily(
        "dray_node_tasks", "Tasks by the state of their newest attempt.", labels=["state"]
    )
    count = Counter(state.state for state in states)
    for state in AttemptState:
        tasks.add_metric([state.name.lower()], float(count[state]))
    yield tasks
    restarts = GaugeMetricFamily(
        "dray_node_task_restarts",
        "Container exits within the restart window.",
        labels=["project", "service", "slot"],
    )
    for task in states:
        if task.ends_unix_s:
            slot = task.slot
            labels = [slot.project, slot.service, str(slot.slot)]
            restarts.add_metric(labels, float(len(task.ends_unix_s)))
    yield restarts


def _usage_metrics(usage: NodeUsage) -> Iterator[Metric]:
    for name, text, value in (
        ("cpu_cores", "CPUs in use.", usage.cpu_millis / 1000),
        ("memory_bytes", "Memory in use.", usage.memory_bytes),
        ("disk_bytes", "Bytes in use on Docker's data disk.", usage.disk_bytes),
        ("cpu_pressure_ratio", "Share of time stalled on CPU.", usage.cpu_pressure_millis),
        ("memory_pressure_ratio", "Share of time stalled on memory.",
         usage.memory_pressure_millis),
        ("io_pressure_ratio", "Share of time stalled on I/O.", usage.io_pressure_millis),
    ):  # fmt: skip
        gauge = GaugeMetricFamily(f"dray_node_{name}", text)
        gauge.add_metric([], value / 1000 if name.endswith("_ratio") else float(value))
        yield gauge


def _ingress_metrics(route_counts: Iterable[RouteRequests]) -> Iterator[Metric]:
    """Yield the ingress proxy's request metrics, by route."""
    names = ["project", "service", "url"]
    requests = CounterMetricFamily(
        "dray_node_ingress_requests", "Requests that the node's proxy has served.", labels=names
    )
    errors = CounterMetricFamily(
        "dray_node_ingress_errors",
        "Requests to the node's proxy that got a 5xx response.",
        labels=names,
    )
    durations = HistogramMetricFamily(
        "dray_node_ingress_duration_seconds",
        "Requests that the node's proxy has served, by duration.",
        labels=names,
    )
    failed: Counter[tuple[str, str, str]] = Counter()
    buckets: dict[tuple[str, str, str], list[int]] = {}
    for entry in route_counts:
        key = (entry.service.project, entry.service.service, entry.url)
        failed[key] += entry.errors
        known = buckets.get(key, [0] * len(DURATIONS_S))
        buckets[key] = [one + other for one, other in zip(known, entry.durations, strict=True)]
    for key, counts in buckets.items():
        errors.add_metric(key, float(failed[key]))
        limits = ["+Inf" if bound == math.inf else str(bound) for bound in DURATIONS_S]
        requests.add_metric(key, float(sum(counts)))
        sums = map(float, itertools.accumulate(counts))
        durations.add_metric(key, list(zip(limits, sums, strict=True)), sum_value=None)
    yield requests
    yield errors
    yield durations
