"""Defines the reconciler's output: task actions, changes to stored verdicts, and notes for users.

A *verdict* is a conclusion of the leader that is stored so that it survives a failover, such as a
job's result or a rollout's state.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dray.model import (
    ServiceRecord,
    ServiceRevision,
    SlotKey,
    StoreRevision,
    UpdateOrder,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.placement.columns.request import ColocationGroup
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile.node_checks import NodeNeed
from dray.scheduler.store.core.kept_records import KeptTask, ReplacedSlots
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import (
    CronVerdict,
    JobVerdict,
    NodeVerdict,
    RolloutVerdict,
    RunVerdict,
    VolumePin,
)
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.usage_records import PortsVerdict
from dray.scheduler.store.core.volume_records import DatabasePin


class ActionReason(enum.Enum):
    """The reason for an action; the value is the phrase that users see."""

    NEW_SLOT = "new slot"
    SCALED_DOWN = "scaled down"
    RESTARTED = "restarted in place"
    SERVICE_REMOVED = "service removed"
    NEW_REVISION = "new revision"
    CANARY_STARTED = "new revision next to the old one"
    NODE_DOWN = "node down"
    NODE_ISOLATED = "node isolated"
    NODE_UNREACHABLE = "node out of reach"
    NODE_REMOVED = "node removed"
    NODE_DRAINED = "node drained"
    ENGINE_UNAVAILABLE = "engine unavailable"
    DISK_FULL = "disk full"
    DUPLICATE = "slot held twice"
    NOT_NEEDED = "another task of the slot serves"
    NODE_UNSUITABLE = "node no longer fits"
    STALE_DATA = "its copy of a volume was replaced"
    VOLUME_HELD = "its volume is being moved, converted or reverted"
    MEMBER_VOLUME_MOVED = "its own volume is being moved or converted"
    JOB_DONE = "job done"
    ROLLED_BACK = "rolled back"
    ENDED = "task ended"
    DISPLACED = "displaced by a higher priority"
    REBALANCED = "rebalanced"
    MOVE_FAILED = "its move failed"


UPDATE_REASONS: Final = frozenset({ActionReason.NEW_REVISION, ActionReason.ROLLED_BACK})


@dataclass(frozen=True, slots=True)
class CreateTask:
    """Place a new task for a slot that has none.

    Attributes:
        task_id: Id of the new task.
        service_revision: The revision that it runs.
        pinned_to: The only possible node (a volume's data is there, or the slot belongs to it), or
            None.
        pins: Volumes that get their data on the task's node: the transaction that assigns the task
            also writes a `VolumePin` for each. Of services that share one the first decides.
        household: The tasks that it shares a node with, while its own data has none; or None.
        among: The nodes that its data allows: with its network data mounted, and without a stale
            copy. None: any.
        kept: The stopped task that takes the new one's place if that goes to its node, or None.
        is_stopped: It is assigned with its stop, so it only gets a container to keep.
    """

    slot: SlotKey
    task_id: TaskId
    service_revision: ServiceRevision
    reason: ActionReason
    pinned_to: NodeId | None = None
    pins: tuple[VolumeKey, ...] = ()
    household: ColocationGroup | None = None
    among: frozenset[NodeId] | None = None
    kept: KeptTask | None = None
    is_stopped: bool = False


@dataclass(frozen=True, slots=True)
class StopTask:
    """Tell a node to stop a task, which stays assigned until the node reports that it stopped.

    Attributes:
        next_move: For a singleton, the move that later plans complete. It is never carried out;
            it shows whether the successor would have a node.
        needs_successor: As with `TaskAssignment`. A later stop without it confirms the order.
    """

    slot: SlotKey
    task_id: TaskId
    node_id: NodeId
    reason: ActionReason
    next_move: MoveTask | None = field(default=None, compare=False)
    needs_successor: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class MoveTask:
    """Replace a slot's task by a new one, on the same node or another.

    A round may carry out only a part of it; the next plan continues from there. STOP_FIRST: the old
    task is told to stop, and a later plan makes the new one when that end was reported.
    START_FIRST: the new task is made, and a later plan stops the old one when the new one runs. A
    task on a node that is down is not waited for: with STOP_FIRST it leaves its assignment in the
    commit that adds the new one; with START_FIRST it stays there, in case its node returns.

    Attributes:
        old_task_id: The task that ends.
        task_id: Id of the new task.
        service_revision: The revision that the new task runs.
        order: Whether the old one ends first.
        pinned_to: The only possible node, or None.
        pins: As with `CreateTask`.
        household: As with `CreateTask`.
        among: As with `CreateTask`.
    """

    slot: SlotKey
    old_task_id: TaskId
    old_node_id: NodeId
    task_id: TaskId
    service_revision: ServiceRevision
    reason: ActionReason
    order: UpdateOrder
    pinned_to: NodeId | None = None
    pins: tuple[VolumeKey, ...] = ()
    household: ColocationGroup | None = None
    among: frozenset[NodeId] | None = None


@dataclass(frozen=True, slots=True)
class ForgetTask:
    """Remove a task from its node's assignment: it has exited, or its node is down.

    A node that returns stops all tasks that are not assigned to it.
    """

    slot: SlotKey
    task_id: TaskId
    node_id: NodeId
    reason: ActionReason


Action: TypeAlias = CreateTask | StopTask | MoveTask | ForgetTask

Verdict: TypeAlias = (
    CronVerdict
    | DatabasePin
    | JobVerdict
    | KeptTask
    | NodeVerdict
    | PortsVerdict
    | ReplacedSlots
    | RolloutVerdict
    | RunVerdict
    | VolumePin
)


@dataclass(frozen=True, slots=True)
class StoreVerdict:
    """Store a verdict, which is a lasting conclusion of the leader."""

    verdict: Verdict
    reason: str


@dataclass(frozen=True, slots=True)
class DeleteVerdict:
    """Delete a stored verdict: its subject is gone, or it is no longer true."""

    verdict: Verdict
    reason: str


@dataclass(frozen=True, slots=True)
class DeleteAssignment:
    """Delete the empty assignment of a node that is no longer registered."""

    node_id: NodeId
    reason: str


@dataclass(frozen=True, slots=True)
class DeleteProject:
    """Delete the record of a removed project of which nothing else is left.

    Its old revisions and contents are deleted as well.
    """

    project: str
    reason: str


@dataclass(frozen=True, slots=True)
class StoreJobRun:
    """Store a run of a job, which is a service, or change it."""

    record: ServiceRecord
    reason: str


@dataclass(frozen=True, slots=True)
class DeleteJobRun:
    """Delete a finished run of a job."""

    record: ServiceRecord
    reason: str


VerdictChange: TypeAlias = (
    StoreVerdict | DeleteVerdict | DeleteAssignment | DeleteProject | StoreJobRun | DeleteJobRun
)
"""A plan's writes other than assignments. Fenced like all of the leader's writes."""


@dataclass(frozen=True, slots=True)
class StatusNote:
    """A remark for users about a subject, such as "shop/web"."""

    subject: str
    reason: Reason

    @property
    def message(self) -> str:
        """The reason as a sentence."""
        return describe(self.reason)


@dataclass(frozen=True, slots=True, eq=False)
class PlanningFailure:
    """Planning a project failed, because of a bug. Its tasks stay as they are."""

    project: str
    error: Exception


@dataclass(frozen=True, slots=True)
class VolumeRemoval:
    """Tell a node to remove volumes; repeated until it reports that they are gone."""

    node_id: NodeId
    project: str
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that must change. Only the nodes of new tasks are left to decide.

    Attributes:
        base_revision: Revision of the snapshot that it was made from.
        actions: Changes to tasks, stops first, so that new tasks can use the freed capacity.
        verdicts: Changes to verdicts, at most one per key. They do not depend on the actions: an
            action that needs a verdict is planned after the verdict was stored.
        notes: Remarks for users.
        volume_removals: Volumes to remove with their project.
        wake_at_unix_s: When the next round is due even if nothing happens, or None.
        failures: Projects that could not be planned.
        projects_with_wakeup: The projects that requested a wake-up time; an empty name means all
            planned ones.
        node_needs: The responses of nodes that rollouts wait for.
    """

    base_revision: StoreRevision
    actions: tuple[Action, ...] = ()
    verdicts: tuple[VerdictChange, ...] = ()
    notes: tuple[StatusNote, ...] = ()
    volume_removals: tuple[VolumeRemoval, ...] = ()
    wake_at_unix_s: PlannerTime | None = None
    failures: tuple[PlanningFailure, ...] = ()
    projects_with_wakeup: frozenset[str] = frozenset()
    node_needs: frozenset[NodeNeed] = frozenset()

    def log_fields(self) -> dict[str, int]:
        """Return the size of the plan, for the round's log line."""
        return {
            "base_revision": self.base_revision,
            "planned": len(self.actions),
            "verdicts": len(self.verdicts),
        }
