"""Reads a service's autoscaling settings from `x-dray.autoscale` or from labels.

The labels are those of docker-swarm-autoscaler: `swarm.autoscaler: "true"` with
`swarm.autoscaler.minimum` and `.maximum`. That program adds a replica when each uses more than 85 %
of its CPU.
"""

from __future__ import annotations

from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import Autoscale, PrometheusTarget, QueueTarget, ServiceExtensions

__all__ = ["LABEL", "autoscale", "autoscale_by_labels"]

LABEL: Final = "swarm.autoscaler"
_SWARM_AUTOSCALER_CPU_PERCENT: Final = 77  # with the tolerance of 10 %: more from 85 % on
_REPLICAS_MAX: Final = 1_000_000


def autoscale(cursor: ConfigCursor) -> Autoscale | None:
    """Convert `x-dray.autoscale`, which is already validated; None if it is absent."""
    if not cursor.is_given:
        return None
    prometheus, queue = cursor.at("prometheus"), cursor.at("queue")
    return Autoscale(
        cursor.at("min").whole(),
        cursor.at("max").whole(),
        cursor.at("cpu_percent").whole(),
        cursor.at("memory_percent").whole(),
        cursor.at("connections").whole(),
        _convert_prometheus_target(prometheus) if prometheus.is_given else None,
        _convert_queue_target(queue) if queue.is_given else None,
        cursor.at("requests").whole(),
    )


def _convert_prometheus_target(cursor: ConfigCursor) -> PrometheusTarget:
    return PrometheusTarget(
        cursor.at("url").text(), cursor.at("query").text(), cursor.at("target").ratio()
    )


def _convert_queue_target(cursor: ConfigCursor) -> QueueTarget:
    return QueueTarget(cursor.at("command").text(), cursor.at("target").ratio())


def autoscale_by_labels(service: ConfigCursor, extensions: ServiceExtensions) -> Autoscale | None:
    """Return the autoscaling settings from `x-dray`, else from labels, else None."""
    if extensions.autoscale is not None or extensions.singleton or extensions.schedule:
        return extensions.autoscale
    labels = service.at("deploy", "labels")
    label = labels.at(LABEL)
    if label.text() != "true" or service.at("deploy", "mode").text("replicated") != "replicated":
        return None
    low, high = (
        _parse_replica_label(labels.at(f"{LABEL}.{name}")) for name in ("minimum", "maximum")
    )
    if high is None:
        label.ignore(f"there would be no upper limit; add the label {LABEL}.maximum")
        return None
    low = min(max(1, low or 1), high)  # that program cannot scale up from 0
    return Autoscale(low, high, _SWARM_AUTOSCALER_CPU_PERCENT)


def _parse_replica_label(label: ConfigCursor) -> int | None:
    text = label.text()
    is_number = text.isascii() and text.isdecimal() and len(text) <= len(str(_REPLICAS_MAX))
    if text and not (is_number and 0 < int(text) <= _REPLICAS_MAX):
        if text != "0":
            label.ignore(f"{text[:40]!r} is not a number of replicas")
        return None
    return int(text) if text else None
