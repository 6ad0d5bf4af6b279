"""Reads a service's autoscaling settings from `x-dray.autoscale` or from labels.

The labels are those of docker-swarm-autoscaler: `swarm.autoscaler: "true"` with
`swarm.autoscaler.minimum` and `.maximum`. That program adds a replica when each uses more than 85 %
of its CPU.
"""

from __future__ import annotations

from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import Autoscale, PrometheusTarget, QueueTarget, ServiceExtensions

SWARM_AUTOSCALER_LABEL: Final = "swarm.autoscaler"
_SWARM_AUTOSCALER_CPU_PERCENT: Final = 77  # with the tolerance of 10 %: more from 85 % on
_REPLICAS_MAX: Final = 1_000_000


def convert_autoscale(cursor: ConfigCursor) -> Autoscale | None:
    """Convert `x-dray.autoscale`, which is already validated; None if it is absent."""
    if not cursor.is_set:
        return None
    prometheus, queue = cursor.child("prometheus"), cursor.child("queue")
    return Autoscale(
        cursor.child("min").as_int(),
        cursor.child("max").as_int(),
        cursor.child("cpu_percent").as_int(),
        cursor.child("memory_percent").as_int(),
        cursor.child("connections").as_int(),
        _convert_prometheus_target(prometheus) if prometheus.is_set else None,
        _convert_queue_target(queue) if queue.is_set else None,
        cursor.child("requests").as_int(),
    )


def _convert_prometheus_target(cursor: ConfigCursor) -> PrometheusTarget:
    return PrometheusTarget(
        cursor.child("url").as_str(),
        cursor.child("query").as_str(),
        cursor.child("target").as_float(),
    )


def _convert_queue_target(cursor: ConfigCursor) -> QueueTarget:
    return QueueTarget(cursor.child("command").as_str(), cursor.child("target").as_float())


def resolve_autoscale_settings(
    service: ConfigCursor, extensions: ServiceExtensions
) -> Autoscale | None:
    """Return the autoscaling settings from `x-dray`, else from labels, else None."""
    if extensions.autoscale is not None or extensions.singleton or extensions.schedule:
        return extensions.autoscale
    labels = service.child("deploy", "labels")
    label = labels.child(SWARM_AUTOSCALER_LABEL)
    if (
        label.as_str() != "true"
        or service.child("deploy", "mode").as_str("replicated") != "replicated"
    ):
        return None
    low, high = (
        _parse_replica_label(labels.child(f"{SWARM_AUTOSCALER_LABEL}.{name}"))
        for name in ("minimum", "maximum")
    )
    if high is None:
        label.report_ignored(
            f"there would be no upper limit; add the label {SWARM_AUTOSCALER_LABEL}.maximum"
        )
        return None
    low = min(max(1, low or 1), high)  # that program cannot scale up from 0
    return Autoscale(low, high, _SWARM_AUTOSCALER_CPU_PERCENT)


def _parse_replica_label(label: ConfigCursor) -> int | None:
    text = label.as_str()
    is_number = text.isascii() and text.isdecimal() and len(text) <= len(str(_REPLICAS_MAX))
    if text and not (is_number and 0 < int(text) <= _REPLICAS_MAX):
        if text != "0":
            label.report_ignored(f"{text[:40]!r} is not a number of replicas")
        return None
    return int(text) if text else None
