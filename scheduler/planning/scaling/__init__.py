"""Service autoscaling: computes how many replicas a service needs for its load."""

from dray.scheduler.planning.scaling.decision import (
    SCALE_DOWN_WINDOW_S,
    ScalingState,
    decide_replicas,
)
from dray.scheduler.planning.scaling.loads import first_serving_task, recommend_replicas
from dray.scheduler.planning.scaling.recommendations import (
    describe_recommendation,
    recommend_by_average,
    recommend_by_total,
)

__all__ = [
    "SCALE_DOWN_WINDOW_S",
    "ScalingState",
    "decide_replicas",
    "describe_recommendation",
    "first_serving_task",
    "recommend_by_average",
    "recommend_by_total",
    "recommend_replicas",
]
