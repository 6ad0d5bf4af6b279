"""Measures a service's load, and recommends a replica count for each autoscaling target."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from dray.model import ServiceRecord, TaskUsage
from dray.names import TaskId
from dray.scheduler.planning.reconcile import AssignedTask, ObservedState
from dray.scheduler.planning.scaling.metric_values import MetricValue
from dray.scheduler.planning.scaling.recommendations import recommend_by_average, recommend_by_total
from dray.views import ScalingWish

__all__ = ["WARMUP_S", "first_serving_task", "recommend_replicas"]

WARMUP_S: Final = 30.0  # usage before this reflects startup, not load


def recommend_replicas(
    record: ServiceRecord,
    held: Mapping[int, list[AssignedTask]],
    observed: ObservedState,
    usage: Mapping[TaskId, TaskUsage],
    metric_values: Mapping[str, MetricValue],
    requests_per_s: float | None,
    now_unix_s: float,
) -> tuple[ScalingWish, ...]:
    """Return the recommendation of each autoscaling target of a service.

    Args:
        record: The service; it is replicated.
        held: Its tasks by slot.
        observed: The node reports.
        usage: Resource usage by task; an absent task is unknown.
        metric_values: External metric values, by target.
        requests_per_s: The service's ingress request rate; None: no proxy has reported yet.
        now_unix_s: Wall clock.
    """
    autoscale, replicas = record.spec.dray.autoscale, record.spec.mode.replicas
    assert autoscale is not None, record.spec.name
    warm = [
        usage[task_id]
        for task_id in _warmed_up_tasks(held, replicas, observed, now_unix_s)
        if task_id in usage
    ]
    task = record.spec.task
    recommendations = []
    if goal := autoscale.cpu_percent_target:
        cpu = [100 * sample.cpu_millis / task.cpu_share_millis for sample in warm]
        recommendations.append(recommend_by_average("cpu_percent", goal, cpu, replicas))
    if (goal := autoscale.memory_percent_target) and (base := task.memory_share_bytes):
        memory = [100 * sample.memory_bytes / base for sample in warm]
        recommendations.append(recommend_by_average("memory_percent", goal, memory, replicas))
    if goal := autoscale.connections_target:
        known = [usage[task_id] for task_id in _task_ids(held) if task_id in usage]
        total = MetricValue(sum(sample.connections_millis for sample in known) / 1000)
        total = total if known else MetricValue(problem="no replica is running")
        recommendations.append(_recommend_from_metric("connections", goal, total, replicas))
    if goal := autoscale.requests_target:
        counted = MetricValue(
            requests_per_s,
            "" if requests_per_s is not None else "no ingress proxy has reported yet",
        )
        recommendations.append(_recommend_from_metric("requests", goal, counted, replicas))
    for target, setting in (("prometheus", autoscale.prometheus), ("queue", autoscale.queue)):
        if setting is not None:
            recommendations.append(
                _recommend_from_metric(target, setting.target, metric_values[target], replicas)
            )
    return tuple(recommendations)


def first_serving_task(
    held: Mapping[int, list[AssignedTask]], observed: ObservedState
) -> AssignedTask | None:
    """Return the task of the lowest slot that serves; None: none does."""
    for _, items in sorted(held.items()):
        for item in items:
            if not item.task.stop and observed.is_task_serving(item.node_id, item.task.task_id):
                return item
    return None


def _recommend_from_metric(
    target: str, goal: float, metric: MetricValue, replicas: int
) -> ScalingWish:
    if metric.value is None:
        return ScalingWish(target, goal, problem=metric.problem)
    return recommend_by_total(target, goal, metric.value, replicas)


def _task_ids(held: Mapping[int, list[AssignedTask]]) -> Iterator[TaskId]:
    return (item.task.task_id for items in held.values() for item in items)


def _warmed_up_tasks(
    held: Mapping[int, list[AssignedTask]],
    replicas: int,
    observed: ObservedState,
    now_unix_s: float,
) -> Iterator[TaskId]:
    """Yield the tasks that have served for a while, at most one of each slot."""
    for number, items in held.items():
        if number > replicas:
            continue
        for item in items:
            task_id = item.task.task_id
            if item.task.stop or not observed.is_task_serving(item.node_id, task_id):
                continue
            if observed.attempts[task_id].started_unix_s <= now_unix_s - WARMUP_S:
                yield task_id
                break
