"""Stops tasks on a node whose copy of a volume is outdated, and keeps new tasks off that node.

A pin records which node has the current copy. A service is planned with the volumes of the revision
that it is updated to, but a task may keep an older one. So each task is checked here against the
pins of its own revision. No task runs on a volume that is held for a move or a conversion.

Services also wait while a project's data is reverted. One that does not mount a volume may still
reach its database over the network. So no task of an undone revision may outlast the revert of the
data.
"""

from __future__ import annotations

from dataclasses import replace

from dray.model import GLOBAL_KINDS, ServiceKey, ServiceRecord, ServiceRevision, TaskAssignment
from dray.names import NodeId
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    DeleteVerdict,
    MoveTask,
    StoreVerdict,
)
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.copies import stale_copy_on
from dray.scheduler.planning.reconcile.data.handovers import awaits_other_moves
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.volumes import (
    external_volume_pins,
    is_node_down_or_removed,
    local_volume_pins,
    may_have_per_slot_data,
    nodes_without_copy,
    pins_to_restart_empty,
    task_volume_keys,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.services import ServicePlan
from dray.scheduler.planning.reconcile.slots import stop_or_forget_tasks
from dray.scheduler.store.core.records import RolloutVerdict, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey

_POSTPONABLE_KINDS = frozenset({"move", "transfer", "conversion"})  # the others restore data


class StaleCopyGuard:
    """The checks of one plan."""

    def __init__(self, context: PlanningContext) -> None:
        """Find the projects that need them: nearly always none."""
        self._context = context
        self._projects_to_check = {
            pin.project
            for pin in context.snapshot.volume_pins.values()
            if pin.stale_copies
            or pin.is_removed
            or pin.is_held
            or is_node_down_or_removed(context, pin.node_id)
        }
        self._pins_cache: dict[tuple[ServiceKey, ServiceRevision, int], list[VolumePin]] = {}

    def correct_plan(self, key: ServiceKey, plan: ServicePlan) -> None:
        """Stop tasks on stale copies, and keep new tasks away from them."""
        if key.project not in self._projects_to_check:
            return
        context = self._context
        held = context.assigned_tasks.get(key, {}).values()
        stale = [item for items in held for item in items if self._is_task_on_stale_copy(item)]
        is_waiting = waits_for_reverted_data(context.snapshot, context.snapshot.services[key])
        if is_waiting:
            self._suspend_service(key, plan)
        ending = {action.task_id for action in plan.stop_actions}
        is_singleton = context.snapshot.services[key].spec.dray.singleton
        others = [item for item in stale if item.task.task_id not in ending]
        plan.stop_actions += stop_or_forget_tasks(
            context, others, ActionReason.STALE_DATA, is_singleton=is_singleton
        )
        ending |= {item.task.task_id for item in stale}
        paused = [
            item
            for items in held
            for item in items
            if item.task.task_id not in ending
            and (
                self._uses_held_volume(item)
                or (is_waiting and is_task_undone(context.snapshot, item.task))
            )
        ]
        for item in paused:
            can_wait = not is_waiting and self._moves_alone(item)
            reason = ActionReason.MEMBER_VOLUME_MOVED if can_wait else ActionReason.VOLUME_HELD
            plan.stop_actions += stop_or_forget_tasks(
                context, [item], reason, is_singleton=is_singleton
            )
        stale_ids = {item.task.task_id for item in stale}
        begins = (
            self._restrict_to_data_nodes(action)
            for action in plan.start_actions
            if not (isinstance(action, MoveTask) and action.old_task_id in stale_ids)
        )
        plan.start_actions = [action for action in begins if action is not None]

    def _suspend_service(self, key: ServiceKey, plan: ServicePlan) -> None:
        """Start nothing, and end the rollout, whose rollback would start the undone revision."""
        plan.start_actions = []
        plan.verdicts = [
            change
            for change in plan.verdicts
            if not isinstance(change, StoreVerdict | DeleteVerdict)
            or not isinstance(change.verdict, RolloutVerdict)
        ]
        if (rollout := self._context.snapshot.rollouts.get(key)) is not None:
            plan.verdicts.append(DeleteVerdict(rollout, "its data is reverted"))

    def _is_task_on_stale_copy(self, item: AssignedTask) -> bool:
        """Return whether a task has a stale copy, or waits for one that a user has given up."""
        context, slot = self._context, item.task.slot
        is_waiting = is_node_down_or_removed(context, item.node_id) and not context.is_given_up(
            item
        )
        return any(
            pin.is_given_up and is_waiting
            if pin.node_id == item.node_id
            else stale_copy_on(context.snapshot, pin, item.node_id) is not None
            for pin in self.list_volume_pins(
                slot.service_key, item.task.service_revision, slot.slot
            )
        )

    def _uses_held_volume(self, item: AssignedTask) -> bool:
        slot = item.task.slot
        pins = self.list_volume_pins(slot.service_key, item.task.service_revision, slot.slot)
        return any(
            pin.is_held and (item.task.stop or not awaits_other_moves(self._context.snapshot, pin))
            for pin in pins
        )

    def _moves_alone(self, item: AssignedTask) -> bool:
        """Return whether a task stops for a move or conversion that leaves its peers running."""
        slot, revision = item.task.slot, item.task.service_revision
        operations = [
            pin.running_operation
            for pin in self.list_volume_pins(slot.service_key, revision, slot.slot)
            if pin.is_held
        ]
        ids = {op.operation_id for op in operations if op and op.kind in _POSTPONABLE_KINDS}
        snapshot, key = self._context.snapshot, slot.service_key
        others = [(key, revision, n) for n in self._context.assigned_tasks[key] if n != slot.slot]
        if member_set := find_set(snapshot, key):
            peers = (member for member in member_set.members if member.service_key != key)
            others += [
                (m.service_key, snapshot.services[m.service_key].revision, m.slot) for m in peers
            ]
        return bool(ids and others) and not any(
            pin.running_operation and pin.running_operation.operation_id in ids
            for other in others
            for pin in self.list_volume_pins(*other)
        )

    def _restrict_to_data_nodes(self, action: Action) -> Action | None:
        """Return a new task with the nodes that its data allows; None: there are none."""
        assert isinstance(action, CreateTask | MoveTask), action
        context, key, slot = self._context, action.slot.service_key, action.slot.slot
        pins = self.list_volume_pins(key, action.service_revision, slot)
        if any(pin.is_held for pin in pins):
            return None
        released = pins_to_restart_empty(context, key, pins, slot)
        homes: set[NodeId | None] = {pin.node_id for pin in pins if pin not in released}
        homes = (homes | {action.pinned_to}) - {None}
        home = next(iter(homes), None)
        empty = nodes_without_copy(context, released) if released else None
        if len(homes) > 1 or (home is not None and empty is not None and home not in empty):
            return None
        new = (volume for volume in action.pins if volume not in context.snapshot.volume_pins)
        renewed = (VolumeKey(pin.project, pin.volume) for pin in released)
        among = empty if home is None else None
        return replace(action, pinned_to=home, pins=(*new, *renewed), among=among)

    def list_volume_pins(
        self, key: ServiceKey, revision: ServiceRevision, slot: int
    ) -> list[VolumePin]:
        """Return the pins of the data that a slot's task of a revision mounts."""
        record = self._context.snapshot.service_revision(key, revision)
        if record is None or record.spec.mode.kind in GLOBAL_KINDS:
            return []
        is_per_slot = may_have_per_slot_data(self._context.snapshot, key, record.spec)
        kind = (key, revision, slot if is_per_slot else 0)
        if kind not in self._pins_cache:
            keys = task_volume_keys(self._context, key, record.spec, slot)
            external = external_volume_pins(self._context, key, record.spec)
            held = (pin for pin in external if pin.is_external and pin.is_held)
            self._pins_cache[kind] = [*local_volume_pins(self._context, keys), *held]
        return self._pins_cache[kind]


def waits_for_reverted_data(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether a service's newest revision is meant for data that is not in place yet."""
    volumes = list_project_volumes(snapshot, record.project)
    pins = (snapshot.volume_pins.get(VolumeKey(record.project, spec.name)) for spec in volumes)
    return any(
        pin is not None and pin.is_reverting and record.created_unix_s >= pin.since_unix_s
        for pin in pins
    )


def is_task_undone(snapshot: Snapshot, task: TaskAssignment) -> bool:
    """Return whether a task must be gone before its project's reverted data is used."""
    key = task.slot.service_key
    newest = snapshot.services.get(key)
    if newest is None:
        return True
    own = snapshot.service_revision(key, task.service_revision)
    is_current = own is not None and (own is newest or newest.spec.keeps_tasks_of(own.spec))
    return not is_current and waits_for_reverted_data(snapshot, newest)
