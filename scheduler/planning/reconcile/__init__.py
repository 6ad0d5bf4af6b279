"""The reconciler: a pure function from desired and observed state to a plan of changes."""

from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    DeleteAssignment,
    DeleteJobRun,
    DeleteProject,
    DeleteVerdict,
    ForgetTask,
    MoveTask,
    Plan,
    PlanningFailure,
    StatusNote,
    StopTask,
    StoreJobRun,
    StoreVerdict,
    Verdict,
    VerdictChange,
    VolumeRemoval,
)
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask, TaskIndex
from dray.scheduler.planning.reconcile.plan import PlanScope, reconcile
from dray.scheduler.planning.reconcile.services import service_display_name

__all__ = [
    "Action",
    "ActionReason",
    "AssignedTask",
    "CreateTask",
    "DeleteAssignment",
    "DeleteJobRun",
    "DeleteProject",
    "DeleteVerdict",
    "ForgetTask",
    "MoveTask",
    "NodeObservation",
    "ObservedState",
    "Plan",
    "PlanScope",
    "PlanningFailure",
    "StatusNote",
    "StopTask",
    "StoreJobRun",
    "StoreVerdict",
    "TaskIndex",
    "Verdict",
    "VerdictChange",
    "VolumeRemoval",
    "reconcile",
    "service_display_name",
]
