"""Tells placement where the other members of each new task's project group are, or will be."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from dray.model import ServiceKey, has_data
from dray.names import NodeId, TaskId
from dray.scheduler.planning.placement.columns.request import ProjectMember, ProjectTie
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.reconcile import CreateTask, MoveTask
from dray.scheduler.planning.reconcile.actions import UPDATE_REASONS
from dray.scheduler.planning.reconcile.data.project_groups import (
    ProjectGroup,
    get_project_group,
    list_service_pins,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.records import VolumePin


class ProjectTies:
    """The ties of one round's new tasks, computed per project on first use."""

    def __init__(self, context: PlanningContext, actions: Sequence[CreateTask | MoveTask]) -> None:
        """Keep all the actions that need a node."""
        self._context, self._actions = context, actions
        self._by_project: dict[str, tuple[ProjectGroup, ProjectTie] | None] = {}

    def find(self, action: CreateTask | MoveTask) -> ProjectTie | None:
        """Return the tie of a member's task, or of another task that decides a member's node."""
        key = action.slot.service_key
        if key.project not in self._by_project:
            group = get_project_group(self._context.snapshot, key.project)
            self._by_project[key.project] = (group, self._build_tie(group)) if group else None
        if (found := self._by_project[key.project]) is None:
            return None
        sharing = action.household.tasks if action.household else ()
        is_tied = key in found[0].specs or any(task[0] in found[0].specs for task in sharing)
        return found[1] if is_tied else None

    @cached_property
    def _leaving_tasks(self) -> set[TaskId]:
        return {
            action.old_task_id
            for action in self._actions
            if isinstance(action, MoveTask) and action.reason not in UPDATE_REASONS
        }

    def _build_tie(self, group: ProjectGroup) -> ProjectTie:
        snapshot, members = self._context.snapshot, []
        for key, spec in group.specs.items():
            pins = list_service_pins(snapshot, key)
            node_id = self._locate_data(pins[0]) if pins else self._locate_task(key)
            is_stateful = bool(pins) or has_data(spec.task.container)
            need = find_need(snapshot, key, spec)
            members.append(ProjectMember(key, spec, need, node_id, is_stateful))
        pins = [pin for key in group.anchors for pin in list_service_pins(snapshot, key)]
        return ProjectTie(tuple(members), group.weigh_link, frozenset(map(self._locate_data, pins)))

    def _locate_data(self, pin: VolumePin) -> NodeId:
        """Return the node that a volume moves to, would fail over to, or else stays on."""
        context, operation = self._context, pin.running_operation
        if operation and operation.node_id and operation.kind in ("move", "transfer"):
            return operation.node_id
        is_lost = context.is_down(pin.node_id) or not context.is_registered(pin.node_id)
        if pin.replication and (is_lost or context.is_drained(pin.node_id)):
            return next(filter(context.is_schedulable, pin.replication.holders), pin.node_id)
        return pin.node_id

    def _locate_task(self, key: ServiceKey) -> NodeId | None:
        for item in self._context.assigned_tasks.get(key, {}).get(1, ()):
            if (
                self._context.keeps_tasks(item.node_id)
                and item.task.task_id not in self._leaving_tasks
            ):
                return item.node_id
        return None
