"""Tables of docs/reference/metrics.md, from what the daemons' collectors export."""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client.core import Metric

from dray.model import NodeUsage
from dray.node.dns.core.config import ServerCounts
from dray.node.features.monitoring.core.containers import CONTAINER_LABELS
from dray.node.features.monitoring.metrics import NodeMetrics
from dray.scheduler.features.monitoring.exposition import MetricsCollector
from dray.scheduler.metrics import Metrics
from tests.tools.manual.markdown import table


def list_container_metrics() -> str:
    """Return the metrics of containers, without the labels that they all have."""
    families = (family for family in collect_node() if family.name.startswith("container_"))
    return _tabulate(families, CONTAINER_LABELS)


def list_node_metrics() -> str:
    """Return a node's other metrics."""
    return _tabulate(item for item in collect_node() if not item.name.startswith("container_"))


def list_cluster_metrics() -> str:
    """Return the metrics that the leader computes for the whole cluster."""
    return _tabulate(item for item in collect_scheduler() if "_scheduler_" not in item.name)


def list_scheduler_metrics() -> str:
    """Return a scheduler's own metrics."""
    return _tabulate(item for item in collect_scheduler() if "_scheduler_" in item.name)


def collect_node() -> Iterable[Metric]:
    """Return the metric families of an idle node."""
    return NodeMetrics(
        states=tuple,
        faults=tuple,
        usage=NodeUsage,
        is_connected=bool,
        loops=tuple,
        counted=dict,
        members=dict,
        lateness_s=float,
        names=ServerCounts,
        requests=tuple,
    ).collect()


def collect_scheduler() -> Iterable[Metric]:
    """Return the metric families of an idle scheduler."""
    return MetricsCollector(Metrics(), 0.0).collect()


def format_name(family: Metric) -> str:
    """Return a family's name as queries have it."""
    return family.name + "_total" * (family.type == "counter")


def _tabulate(families: Iterable[Metric], common_labels: tuple[str, ...] = ()) -> str:
    rows = []
    for family in sorted(families, key=format_name):
        labels = ",".join(name for name in family._labelnames if name not in common_labels)
        series = f"{format_name(family)}{{{labels}}}" if labels else format_name(family)
        rows.append((f"`{series}`", family.type, family.documentation.removesuffix(".")))
    return table(("metric", "type", "meaning"), rows)
