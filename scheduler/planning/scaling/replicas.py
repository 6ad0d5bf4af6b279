"""Measures a service's load, and decides how many replicas it needs.

The replica count changes by the ratio of the measured value to the target value, unless the change
is within `SCALING_TOLERANCE_FRACTION`. Replicas with unknown usage (just started, or on a silent
node) count as idle when scaling up and as busy when scaling down, so missing data never enlarges a
step.

Like Kubernetes' HorizontalPodAutoscaler, it scales down to the highest recommendation within
`SCALE_DOWN_WINDOW_S`. It scales up to the lower of two consecutive recommendations, so that a brief
spike starts no tasks. A replica count set by a user or an earlier leader counts as a
recommendation.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.model import Autoscale, ServiceRecord, TaskUsage
from dray.names import TaskId
from dray.scheduler.planning.reconcile import AssignedTask, ObservedState
from dray.scheduler.planning.scaling.metric_values import MetricValue
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.views import ScalingWish
from dray.views.text import format_number

SCALING_TOLERANCE_FRACTION: Final = 0.1  # share of the present number that a change must exceed
_ROUNDING_EPSILON: Final = 1e-9  # so that 3.0000000001 replicas are 3
_REPLICAS_MAX: Final = 1_000_000  # replicas; a queue's length may be any number

WARMUP_S: Final = 30.0  # usage before this reflects startup, not load

SCALE_DOWN_WINDOW_S: Final = 300.0


def recommend_by_average(
    target: str, goal: float, used: Sequence[float], replicas_now: int
) -> ScalingWish:
    """Return the recommendation for a per-replica metric, such as CPU usage.

    Args:
        target: The target's key in the Compose file.
        goal: The target value per replica, > 0.
        used: The values of the replicas whose usage is known.
        replicas_now: The current desired replica count, >= 1.
    """
    if not used:
        return ScalingWish(target, goal, problem="no replica has been ready for long enough")
    needed, average = sum(used) / goal, sum(used) / len(used)
    if average < goal:
        needed += max(0, replicas_now - len(used))
        replicas = min(replicas_now, _round_replicas(needed, replicas_now))
    else:
        replicas = max(replicas_now, _round_replicas(needed, replicas_now))
    return ScalingWish(target, goal, average, replicas)


def recommend_by_total(target: str, goal: float, total: float, replicas_now: int) -> ScalingWish:
    """Return the recommendation for a metric shared by all replicas, such as a queue's length.

    Args:
        target: The target's key in the Compose file.
        goal: The target value per replica, > 0.
        total: The measured total, >= 0.
    """
    return ScalingWish(
        target, goal, total / max(1, replicas_now), _round_replicas(total / goal, replicas_now)
    )


def describe_recommendation(recommendation: ScalingWish) -> str:
    """Describe a recommendation's measured and target values for users."""
    if recommendation.measured is None:
        return f"{recommendation.target} is unknown: {recommendation.problem}"
    measured, goal = recommendation.measured, recommendation.goal
    numbers = f"{format_number(measured, 4)}, its target is {format_number(goal, 4)}"
    return f"{recommendation.target} is at {numbers}"


def _round_replicas(needed: float, current: int) -> int:
    """Return a number of replicas; the present one if that is close enough."""
    if abs(needed - current) <= SCALING_TOLERANCE_FRACTION * current:
        return current
    return math.ceil(min(needed, _REPLICAS_MAX) - _ROUNDING_EPSILON)


def recommend_replicas(
    record: ServiceRecord,
    held: Mapping[int, list[AssignedTask]],
    observed: ObservedState,
    usage: Mapping[TaskId, TaskUsage],
    metric_values: Mapping[str, MetricValue],
    requests_per_s: float | None,
    now_unix_s: PlannerTime,
) -> tuple[ScalingWish, ...]:
    """Return the recommendation of each autoscaling target of a service.

    Args:
        record: The service; it is replicated.
        usage: Resource usage by task; an absent task is unknown.
        metric_values: External metric values, by target.
        requests_per_s: The service's ingress request rate; None: no proxy has reported yet.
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
    now_unix_s: PlannerTime,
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


@dataclass(frozen=True, slots=True)
class ScalingState:
    """The autoscaler's state for one service.

    Attributes:
        replicas: The last decision.
        recent_recommendations: Recent recommendations with their times (monotonic clock), oldest
            first. Each is higher than all later ones; the others can no longer matter.
    """

    replicas: int
    last_recommendation: int
    recent_recommendations: tuple[tuple[float, int], ...]

    @property
    def highest_recent_recommendation(self) -> int:
        """The highest recommendation in the scale-down window."""
        return self.recent_recommendations[0][1]


def decide_replicas(
    autoscale: Autoscale,
    replicas_now: int,
    recommendations: Sequence[ScalingWish],
    previous: ScalingState | None,
    now_s: float,
) -> ScalingState:
    """Return a service's next autoscaler state, with the decision in `replicas`.

    Args:
        recommendations: One for each target; while one is unknown, it does not scale down.
        previous: The previous state; None: this leader has not evaluated the service yet.
        now_s: Monotonic clock.
    """
    if previous is None or previous.replicas != replicas_now:
        previous = ScalingState(replicas_now, replicas_now, ((now_s, replicas_now),))
    known = [
        recommendation.replicas
        for recommendation in recommendations
        if recommendation.replicas is not None
    ]
    recommended = max(known, default=replicas_now)
    if len(known) < len(recommendations):
        recommended = max(recommended, replicas_now)
    recommended = autoscale.clamped(recommended)
    higher = tuple(
        (at_s, number)
        for at_s, number in previous.recent_recommendations
        if number > recommended and now_s - at_s < SCALE_DOWN_WINDOW_S
    )
    window = (*higher, (now_s, recommended))
    replicas = max(min(recommended, previous.last_recommendation), min(replicas_now, window[0][1]))
    return ScalingState(autoscale.clamped(replicas), recommended, window)
