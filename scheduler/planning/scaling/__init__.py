"""Service autoscaling: computes how many replicas a service needs for its load."""

from dray.scheduler.planning.scaling.decision import SHRINK_AFTER_S, Course, decide
from dray.scheduler.planning.scaling.loads import serving_task, wishes_of
from dray.scheduler.planning.scaling.wishes import by_average, by_total, described

__all__ = [
    "SHRINK_AFTER_S",
    "Course",
    "by_average",
    "by_total",
    "decide",
    "described",
    "serving_task",
    "wishes_of",
]
