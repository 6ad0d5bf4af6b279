"""The reconciler: a pure function from desired and observed state to a plan of changes."""

from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    AssignmentDrop,
    CreateTask,
    Failure,
    ForgetTask,
    MoveTask,
    Note,
    Plan,
    ProjectDrop,
    RunDrop,
    RunPut,
    StopTask,
    Verdict,
    VerdictChange,
    VerdictDrop,
    VerdictPut,
    VolumeRemoval,
)
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation, Observed
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask, TaskIndex
from dray.scheduler.planning.reconcile.plan import Scope, reconcile
from dray.scheduler.planning.reconcile.services import subject_of

__all__ = [
    "Action",
    "ActionReason",
    "AssignedTask",
    "AssignmentDrop",
    "CreateTask",
    "Failure",
    "ForgetTask",
    "MoveTask",
    "NodeObservation",
    "Note",
    "Observed",
    "Plan",
    "ProjectDrop",
    "RunDrop",
    "RunPut",
    "Scope",
    "StopTask",
    "TaskIndex",
    "Verdict",
    "VerdictChange",
    "VerdictDrop",
    "VerdictPut",
    "VolumeRemoval",
    "reconcile",
    "subject_of",
]
