"""Turns a plan and its placement into steps: atomic changes to node assignments.

A step changes the assignments of one or two nodes. Both tasks of a moved slot are in one step, so
that a partly committed plan never stores a slot twice or loses it.

How much of a move happens in one round:

- From a node that is gone: the old task is removed in the step that adds the new one. If the new
  one does not fit, nothing happens. A start-first failover is the exception: the old task stays
  assigned, so that its node does not stop it if it returns.
- START_FIRST: the new task is added; a later plan stops the old one when the new one runs.
- STOP_FIRST: the old task is told to stop; a later plan adds the new one once it has stopped.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import repeat, starmap
from typing import NamedTuple, TypeAlias, assert_never

from dray.model import Epoch, NodeCondition, SlotKey, TaskAssignment, UpdateOrder
from dray.names import NodeId, TaskId
from dray.scheduler.planning.placement import PlacementResult
from dray.scheduler.planning.placement.result import NodeChoice
from dray.scheduler.planning.reconcile import (
    Action,
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    ObservedState,
    StopTask,
)
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.planning.round.stop_gate import GateDecision
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


@dataclass(frozen=True, slots=True)
class AddTaskEdit:
    """Add a task to a node's assignment."""

    node_id: NodeId
    task: TaskAssignment


@dataclass(frozen=True, slots=True)
class StopTaskEdit:
    """Mark a task in a node's assignment to be stopped."""

    node_id: NodeId
    task_id: TaskId
    needs_successor: bool = False


@dataclass(frozen=True, slots=True)
class RemoveTaskEdit:
    """Remove a task from a node's assignment."""

    node_id: NodeId
    task_id: TaskId


AssignmentEdit: TypeAlias = AddTaskEdit | StopTaskEdit | RemoveTaskEdit


@dataclass(frozen=True, slots=True)
class AssignmentStep:
    """Changes that apply together or not at all.

    Attributes:
        action: The action that they carry out.
        edits: Changes of the assignments of one or two nodes.
        volume_pins: Volumes that are pinned with it, by key: new ones, and those that start empty.
        node_choice: What decided the node of a new task.
    """

    action: Action
    edits: tuple[AssignmentEdit, ...]
    volume_pins: tuple[tuple[str, VolumePin], ...] = ()
    node_choice: NodeChoice | None = field(default=None, compare=False)

    @property
    def node_ids(self) -> tuple[NodeId, ...]:
        """The nodes whose assignments it changes, each once."""
        if len(self.edits) == 1:
            return (self.edits[0].node_id,)
        return tuple(dict.fromkeys(edit.node_id for edit in self.edits))


def needs_node(snapshot: Snapshot, observed: ObservedState, action: Action) -> bool:
    """Return whether an action needs a node in this round."""
    match action:
        case CreateTask():
            return True
        case MoveTask():
            is_first = action.order is UpdateOrder.START_FIRST
            return is_first or _is_old_task_lost(snapshot, observed, action)
        case StopTask() | ForgetTask():
            return False
        case _:
            assert_never(action)


def build_steps(
    snapshot: Snapshot,
    observed: ObservedState,
    gate: GateDecision,
    placement: PlacementResult,
    *,
    epoch: Epoch,
    now_unix_s: float,
) -> list[AssignmentStep]:
    """Return the steps of a plan, in its order.

    Args:
        snapshot: The store that the plan was made from.
        observed: The reports that it was made from.
        gate: The actions that have passed the stop gate.
        placement: The nodes of new tasks; those without a node are left for a later round.
        epoch: The leader's term, for new tasks.
        now_unix_s: Wall clock, for pins.
    """
    targets = _targets_by_slot(placement)
    steps: list[AssignmentStep] = []
    pinned: dict[VolumeKey, NodeId] = {}
    for action in (*gate.evictions, *gate.actions):
        match action:
            case StopTask():
                edit = StopTaskEdit(action.node_id, action.task_id, action.needs_successor)
                steps.append(AssignmentStep(action, (edit,)))
            case ForgetTask():
                steps.append(
                    AssignmentStep(action, (RemoveTaskEdit(action.node_id, action.task_id),))
                )
            case CreateTask() | MoveTask():
                start, target = _resume_kept_task(action, targets.get(action.slot))
                edits = _edits_for_action(snapshot, observed, start, target, epoch)
                node_id = None if target is None else target.node_id
                if edits and (node_id is None or _are_pins_consistent(start.pins, node_id, pinned)):
                    pins = _claim_new_volume_pins(snapshot, start.pins, node_id, pinned, now_unix_s)
                    steps.append(
                        AssignmentStep(start, edits, pins, target.choice if target else None)
                    )
            case _:
                assert_never(action)
    return steps


class _PlacementTarget(NamedTuple):
    """The node of a slot's new task, and its GPUs."""

    node_id: NodeId
    gpu_ids: tuple[str, ...] = ()
    choice: NodeChoice | None = None


def is_restart(action: Action) -> bool:
    """Return whether a task only returns to the place that it has left for a restart."""
    return isinstance(action, CreateTask) and action.kept is not None and action.kept.is_restarting


def _resume_kept_task(
    action: CreateTask | MoveTask, target: _PlacementTarget | None
) -> tuple[CreateTask | MoveTask, _PlacementTarget | None]:
    """Return an action and its target, with the id of the kept task if its container will do."""
    if not isinstance(action, CreateTask) or (kept := action.kept) is None:
        return action, target
    if kept.is_restarting:
        target = _PlacementTarget(kept.node_id, kept.gpu_ids)
    if target is None or (target.node_id, target.gpu_ids) != (kept.node_id, kept.gpu_ids):
        return action, target
    return replace(action, task_id=kept.task_id), target


def _targets_by_slot(placement: PlacementResult) -> dict[SlotKey, _PlacementTarget]:
    targets: dict[SlotKey, _PlacementTarget] = {}
    for group in placement.groups:
        devices = group.gpu_ids or repeat(())
        rows = zip(group.node_ids, devices, group.choices or repeat(None), strict=False)
        targets.update(zip(group.slots, starmap(_PlacementTarget, rows), strict=True))
    return targets


def _edits_for_action(
    snapshot: Snapshot,
    observed: ObservedState,
    action: CreateTask | MoveTask,
    target: _PlacementTarget | None,
    epoch: Epoch,
) -> tuple[AssignmentEdit, ...]:
    """Return the edits that an action makes now; empty if its new task was not placed."""
    if not needs_node(snapshot, observed, action):
        assert isinstance(action, MoveTask)
        return (StopTaskEdit(action.old_node_id, action.old_task_id),)
    if target is None:
        return ()
    stop = isinstance(action, CreateTask) and action.is_stopped
    task = TaskAssignment(
        action.task_id, action.slot, action.service_revision, epoch, stop, target.gpu_ids
    )
    add = AddTaskEdit(target.node_id, task)
    if isinstance(action, MoveTask) and _is_old_task_lost(snapshot, observed, action):
        return (RemoveTaskEdit(action.old_node_id, action.old_task_id), add)
    return (add,)


def _is_old_task_lost(snapshot: Snapshot, observed: ObservedState, move: MoveTask) -> bool:
    """Return whether the old task is lost: its node is down, was removed, or had a singleton."""
    if move.reason is ActionReason.NODE_DOWN and move.order is UpdateOrder.START_FIRST:
        return False
    node = observed.nodes.get(move.old_node_id)
    is_down = node is not None and node.condition is NodeCondition.DOWN
    is_lost = is_down or move.reason is ActionReason.NODE_UNREACHABLE
    return is_lost or move.old_node_id not in snapshot.nodes


def _are_pins_consistent(
    volumes: tuple[VolumeKey, ...], node_id: NodeId, pinned: Mapping[VolumeKey, NodeId]
) -> bool:
    """Return whether no step of this round has pinned one of the volumes to another node."""
    return not volumes or all(pinned.get(volume, node_id) == node_id for volume in volumes)


def _claim_new_volume_pins(
    snapshot: Snapshot,
    volumes: tuple[VolumeKey, ...],
    node_id: NodeId | None,
    pinned: dict[VolumeKey, NodeId],
    now_unix_s: float,
) -> tuple[tuple[str, VolumePin], ...]:
    """Return the pins to write with a task, each once, and add them to `pinned`."""
    if node_id is None or not volumes:
        return ()
    pins: list[tuple[str, VolumePin]] = []
    for volume in volumes:
        if volume not in pinned:
            pinned[volume] = node_id
            pin = pin_volume_to_node(snapshot, volume, node_id, now_unix_s)
            pins.append((volume_key(volume.project, volume.volume), pin))
    return tuple(pins)
