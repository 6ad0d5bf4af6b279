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
_CPU_PERCENT: Final = 77  # with the tolerance of 10 %: more from 85 % on
_REPLICAS_MAX: Final = 1_000_000


def autoscale(place: ConfigCursor) -> Autoscale | None:
    """Convert `x-dray.autoscale`, which is already validated; None if it is absent."""
    if not place.is_given:
        return None
    prometheus, queue = place.at("prometheus"), place.at("queue")
    return Autoscale(
        place.at("min").whole(),
        place.at("max").whole(),
        place.at("cpu_percent").whole(),
        place.at("memory_percent").whole(),
        place.at("connections").whole(),
        _prometheus_target(prometheus) if prometheus.is_given else None,
        _queue_target(queue) if queue.is_given else None,
        place.at("requests").whole(),
    )


def _prometheus_target(place: ConfigCursor) -> PrometheusTarget:
    return PrometheusTarget(
        place.at("url").text(), place.at("query").text(), place.at("target").ratio()
    )


def _queue_target(place: ConfigCursor) -> QueueTarget:
    return QueueTarget(place.at("command").text(), place.at("target").ratio())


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
    return Autoscale(low, high, _CPU_PERCENT)


def _parse_replica_label(label: ConfigCursor) -> int | None:
    text = label.text()
    is_number = text.isascii() and text.isdecimal() and len(text) <= len(str(_REPLICAS_MAX))
    if text and not (is_number and 0 < int(text) <= _REPLICAS_MAX):
        if text != "0":
            label.ignore(f"{text[:40]!r} is not a number of replicas")
        return None
    return int(text) if text else None
