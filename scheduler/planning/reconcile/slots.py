"""Reconciles one slot (replica): stops and creates tasks until it has exactly one.

- Of several tasks, the one that need not be replaced is kept, then one that serves, then one that
  may be healthy, then one that has not exited, then the highest (epoch, task id). While it does not
  serve, others stay as standbys: one that serves, or else all that may be healthy.
- STOP_FIRST: the next task waits until the last one is reported stopped. START_FIRST: the last one
  is kept until the next one runs. Tasks leave a node that is drained, isolated, no longer eligible
  or without a Docker Engine start-first whatever the service says, unless two tasks would write the
  same data; a singleton never has a second task.
- A stop that relies on a successor may reach its node late. If the node doubts the successor, the
  task keeps running until the stop is confirmed: when a task of the slot serves.
- A task on a node that is down or was removed is not waited for. Unless it has data, it stays
  assigned until its replacement serves: if the node returns first, it is kept and the replacement
  is stopped. A singleton is waited for until its last lease has expired; then it is replaced,
  whatever its node's condition. A task that writes to a share is waited for while its node is down.
- A task of a job, or with `restart: "no"`, that may have started is not replaced for its node's
  sake. It waits for a node that is down, and runs to its end on one that is drained or isolated.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace

from dray.model import (
    AttemptState,
    Health,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    SlotKey,
    UpdateOrder,
)
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.eligibility import is_eligible
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    StopTask,
)
from dray.scheduler.planning.reconcile.data.anonymous_pins import find_unpinned_files
from dray.scheduler.planning.reconcile.data.layer_databases import find_reported_layer
from dray.scheduler.planning.reconcile.data.volumes import VolumePinning
from dray.scheduler.planning.reconcile.failover import (
    awaits_handover,
    find_project_wait,
    is_blocked_by_full_disk,
    is_blocked_by_unresponsive_engine,
    is_outcome_awaited,
)
from dray.scheduler.planning.reconcile.inputs.observed import is_attempt_ready
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.snapshot import VolumeKey

_PLANNED_MOVE_REASONS = frozenset(
    {ActionReason.NODE_DRAINED, ActionReason.NODE_ISOLATED, ActionReason.REBALANCED}
)


class _LastReportedHealth(enum.IntEnum):
    """What a task's last report says, however old it is; a higher value is better."""

    NOT_READY = 0
    UNKNOWN = 1  # a new leader has no reports of nodes that are down
    READY = 2


@dataclass(frozen=True, slots=True)
class DesiredSlot:
    """The desired state of one slot.

    Attributes:
        revision: The revision of its next task.
        spec: The specification, for conditions on its node, or None.
        may_update_now: A task of another revision is replaced now; otherwise it waits for its turn.
        update_order: Whether the old or the new task comes first when the revision changes.
        is_singleton: There must never be two tasks at once.
        pinned_to: The only possible node, or None.
        volumes_to_pin: Volumes to pin to the node of its next task.
        waits_for_pinned_node: It waits while the node that it is pinned to is down.
        may_create_task: A new task may be created now.
        may_leave_node: It may leave a drained node now; otherwise it waits for its turn. Of shared
            data also an isolated one: its old task ends before there is another.
        has_shared_data: Several nodes reach its data, or it is a job or a member of a set:
            a move also obeys `update_order`.
        replacement_reason: The reason given for replacing a task of another revision.
        keeps_old_task: Its old task stays beside a new one that serves without a health check,
            because that may still crash and there is no other replica.
        is_store: Two tasks would split its state, so a planned move also obeys `update_order`.
    """

    key: SlotKey
    revision: ServiceRevision
    spec: ServiceSpec | None = None
    may_update_now: bool = True
    update_order: UpdateOrder = UpdateOrder.STOP_FIRST
    is_singleton: bool = False
    pinned_to: NodeId | None = None
    volumes_to_pin: tuple[VolumeKey, ...] = ()
    waits_for_pinned_node: bool = False
    may_create_task: bool = True
    may_leave_node: bool = True
    has_shared_data: bool = False
    replacement_reason: ActionReason = ActionReason.NEW_REVISION
    keeps_old_task: bool = False
    is_store: bool = False

    @property
    def may_run_two_tasks(self) -> bool:
        """Whether two of its tasks may run on different nodes without harm to its data."""
        has_data = self.has_shared_data or self.pinned_to is not None or bool(self.volumes_to_pin)
        return not self.is_singleton and not has_data


class UnchangedSlotCheck:
    """A fast check for slots that need no change, which is nearly all of them.

    A slot that fails it may still need none: `plan_slot` decides.
    """

    def __init__(
        self, context: PlanningContext, spec: ServiceSpec, revision: ServiceRevision
    ) -> None:
        """Check slots whose tasks should run `revision`."""
        self._context = context
        self._spec = spec
        self._revision = revision
        self._is_sidecar = bool(spec.task.lenders)
        self._departures_by_task = context.departures_by_task
        self._may_stay_by_node: dict[NodeId, bool] = {}

    def needs_no_change(self, items: list[AssignedTask], pinned_to: NodeId | None) -> bool:
        """Return whether a slot has exactly the right task, on a node where it may stay.

        Args:
            pinned_to: The only possible node, or None.
        """
        if len(items) != 1:
            return False
        node_id, task = items[0].node_id, items[0].task
        if task.service_revision != self._revision or task.stop:
            return False
        if self._departures_by_task and task.task_id in self._departures_by_task:
            return False
        if pinned_to is not None and pinned_to != node_id:
            return False
        if self._is_sidecar and _is_sidecar_left_behind(self._context, self._spec, items[0]):
            return False
        is_home = self._may_stay_by_node.get(node_id)
        if is_home is None:
            is_home = self._may_stay_by_node[node_id] = self._may_stay_on(node_id)
        return is_home

    def _may_stay_on(self, node_id: NodeId) -> bool:
        """Return whether a task of the service may stay on a node."""
        context = self._context
        return (
            context.keeps_tasks(node_id)
            and not context.is_engine_unavailable(node_id)
            and not (self._spec.dray.singleton and context.has_singleton_lease_expired(node_id))
            and _is_node_still_eligible(context, self._spec, node_id)
        )


def plan_slot(
    context: PlanningContext, slot: DesiredSlot, items: list[AssignedTask]
) -> tuple[list[Action], list[Action]]:
    """Return the actions that stop tasks, and those that create one.

    Args:
        slot: The desired state.
        items: The slot's tasks, highest (epoch, task id) first.
    """
    leaving = [item for item in items if item.task.stop or _is_exited_old_task(context, slot, item)]
    live = [item for item in items if item not in leaving]
    ends = [end for item in leaving for end in _finish_stop(context, slot, item, live)]
    if not live:
        return ends, _create_task_if_allowed(context, slot, leaving)
    live.sort(key=lambda item: _task_retention_rank(context, slot, item), reverse=True)  # stable
    keep, *others = live
    standbys = _choose_standby_tasks(context, slot, keep, others)
    for item in others:
        if item not in standbys:
            is_beaten = context.is_task_serving(keep) and not context.is_task_serving(item)
            spare = ActionReason.NOT_NEEDED if is_beaten else ActionReason.DUPLICATE
            reason = _reason_to_move(context, slot, item) or spare
            ends += stop_or_forget_tasks(
                context,
                [item],
                reason,
                is_singleton=slot.is_singleton,
                needs_successor=slot.may_run_two_tasks and keep.node_id != item.node_id,
            )
    # A new leader cannot tell yet which of two tasks to stop, and an update must not add a third.
    awaits_report = _reason_to_move(context, slot, keep) is slot.replacement_reason and any(
        context.latest_attempt(item) is None and not context.is_given_up(item) for item in standbys
    )
    if not slot.may_create_task or awaits_report:
        return ends, []
    if slot.is_singleton:
        return _replace_singleton(context, slot, keep, items, ends)
    return ends, _move_task_if_needed(context, slot, keep)


def create_first_task(
    context: PlanningContext,
    slot: SlotKey,
    revision: ServiceRevision,
    pinned_to: NodeId | None = None,
    pins: tuple[VolumeKey, ...] = (),
) -> CreateTask:
    """Return the action that creates the first task of a slot."""
    return CreateTask(slot, context.new_task_id(), revision, ActionReason.NEW_SLOT, pinned_to, pins)


def plan_container(
    context: PlanningContext,
    record: ServiceRecord,
    number: int,
    node_id: NodeId | None,
    pinning: VolumePinning,
) -> list[Action]:
    """Return the task that gets a stopped replica its container; `kept_tasks` then keeps it.

    A task that is told to stop reserves nothing, so replicas are spread by being placed together.
    """
    slot = SlotKey(record.project, record.spec.name, number)
    has_task = context.assigned_tasks.get(slot.service_key, {}).get(number)
    if has_task or slot in context.snapshot.kept_tasks or pinning.is_unsatisfiable:
        return []
    action = create_first_task(context, slot, record.revision, node_id, pinning.volumes_to_pin)
    return [replace(action, is_stopped=True)]


def stop_or_forget_tasks(
    context: PlanningContext,
    items: list[AssignedTask],
    reason: ActionReason,
    *,
    is_singleton: bool = False,
    needs_successor: bool = False,
) -> list[Action]:
    """Return the actions that remove tasks.

    Tasks that have exited or are lost with their node are forgotten; the others are told to stop
    once, and again if their node awaits a successor.
    """
    ends: list[Action] = []
    for item in items:
        task = item.task
        if context.has_exited_or_is_lost(item, is_singleton=is_singleton):
            ends.append(ForgetTask(task.slot, task.task_id, item.node_id, reason))
        elif not task.stop or _awaits_successor(context, item):
            stop = StopTask(task.slot, task.task_id, item.node_id, reason)
            ends.append(replace(stop, needs_successor=needs_successor))
    return ends


def _awaits_successor(context: PlanningContext, item: AssignedTask) -> bool:
    attempt = context.latest_attempt(item)
    return item.task.needs_successor and attempt is not None and attempt.awaits_successor


def _finish_stop(
    context: PlanningContext, slot: DesiredSlot, item: AssignedTask, live: list[AssignedTask]
) -> list[Action]:
    """Return the next action for a task that has exited or has a stop order."""
    reason = ActionReason.ENDED
    if _awaits_successor(context, item):
        is_broken = context.observed.is_task_broken(item.task.task_id)
        if live and not is_broken and not any(map(context.is_task_serving, live)):
            return []
        reason = _reason_to_move(context, slot, item) or ActionReason.NOT_NEEDED
    return stop_or_forget_tasks(context, [item], reason, is_singleton=slot.is_singleton)


def must_leave_node(context: PlanningContext, item: AssignedTask) -> bool:
    """Return whether a task's node is a reason to replace it, whatever its revision."""
    task = item.task
    record = context.snapshot.service_revision(task.slot.service_key, task.service_revision)
    slot = DesiredSlot(task.slot, task.service_revision, record.spec if record else None)
    return _reason_to_move(context, slot, item) is not None


def _needs_new_revision(context: PlanningContext, slot: DesiredSlot, item: AssignedTask) -> bool:
    return slot.may_update_now and not context.matches_revision(item, slot.revision)


def _is_exited_old_task(context: PlanningContext, slot: DesiredSlot, item: AssignedTask) -> bool:
    """Return whether a task of another revision has exited, so that it needs no replacing."""
    return (
        _needs_new_revision(context, slot, item)
        and context.has_reported_final_exit(item)
        and not context.is_given_up(item)
    )


def _task_retention_rank(
    context: PlanningContext, slot: DesiredSlot, item: AssignedTask
) -> tuple[int, ...]:
    """Return the rank of a task among several of one slot, before (epoch, task id).

    A task that need not be replaced wins, since ids within an epoch do not tell which of two is
    newer. Then one that serves wins, then one that would if its node returned.
    """
    reason = _reason_to_move(context, slot, item)
    is_present = not context.is_given_up(item)
    may_return = reason is ActionReason.NODE_DOWN and slot.may_run_two_tasks
    return (
        is_present and reason is None,
        context.is_task_serving(item),
        _last_reported_health(context, item)
        if is_present or may_return
        else _LastReportedHealth.NOT_READY,
        is_present,
        not context.has_exited_or_is_lost(item, is_singleton=slot.is_singleton),
    )


def _last_reported_health(context: PlanningContext, item: AssignedTask) -> _LastReportedHealth:
    attempt = context.latest_attempt(item)
    if attempt is None:
        return _LastReportedHealth.UNKNOWN
    return _LastReportedHealth.READY if is_attempt_ready(attempt) else _LastReportedHealth.NOT_READY


def _choose_standby_tasks(
    context: PlanningContext, slot: DesiredSlot, keep: AssignedTask, others: list[AssignedTask]
) -> list[AssignedTask]:
    """Return the tasks that stay beside the one to keep until it serves."""
    attempt = context.latest_attempt(keep)
    is_unproven = slot.keeps_old_task and attempt is not None and attempt.health is Health.NONE
    if slot.is_singleton or (context.is_task_serving(keep) and not is_unproven):
        return []
    has_completed = attempt is not None and attempt.state is AttemptState.COMPLETED

    def may_stay(item: AssignedTask) -> bool:
        reason = _reason_to_move(context, slot, item)
        if reason in (None, ActionReason.NODE_DOWN):
            is_over = has_completed or context.has_reported_final_exit(item)
            return slot.may_run_two_tasks and not is_over
        return _update_order(context, slot, item, reason) is UpdateOrder.START_FIRST

    candidates = list(filter(may_stay, others))
    if serving := [item for item in candidates if context.is_task_serving(item)]:
        return serving[:1]
    maybe_healthy = [
        item
        for item in candidates
        if _last_reported_health(context, item) is not _LastReportedHealth.NOT_READY
    ]
    if maybe_healthy or _reason_to_move(context, slot, keep) is not None:
        return maybe_healthy
    return candidates[:1]  # it may become ready before the one to keep


def _create_task_if_allowed(
    context: PlanningContext, slot: DesiredSlot, leaving: list[AssignedTask]
) -> list[Action]:
    """Return the new task of a slot without a live one, once the order allows it."""
    if not slot.may_create_task:
        return []
    waits = slot.is_singleton or slot.update_order is UpdateOrder.STOP_FIRST
    are_stopped = all(
        context.has_exited_or_is_lost(item, is_singleton=slot.is_singleton)
        or (slot.may_run_two_tasks and context.is_engine_unavailable(item.node_id))
        for item in leaving
    )
    if waits and not are_stopped:
        return []
    if not leaving:
        return [
            create_first_task(context, slot.key, slot.revision, slot.pinned_to, slot.volumes_to_pin)
        ]
    reason = _reason_to_move(context, slot, leaving[0]) or ActionReason.ENDED
    task_id = context.new_task_id()
    return [
        CreateTask(slot.key, task_id, slot.revision, reason, slot.pinned_to, slot.volumes_to_pin)
    ]


def _replace_singleton(
    context: PlanningContext,
    slot: DesiredSlot,
    keep: AssignedTask,
    items: list[AssignedTask],
    ends: list[Action],
) -> tuple[list[Action], list[Action]]:
    """Return the actions that replace a singleton's task.

    A plan never contains both its end and its successor, since a round could then run both.
    """
    reason = _reason_to_move(context, slot, keep)
    if reason is None:
        return ends, []
    if not context.is_given_up(keep, is_singleton=True):
        task_id = keep.task.task_id  # the successor gets its id in a later plan
        move = MoveTask(
            slot.key,
            task_id,
            keep.node_id,
            task_id,
            slot.revision,
            reason,
            UpdateOrder.STOP_FIRST,
            slot.pinned_to,
        )
        ends += [
            replace(end, next_move=move) if isinstance(end, StopTask) else end
            for end in stop_or_forget_tasks(context, [keep], reason, is_singleton=True)
        ]
        return ends, []
    others = [item for item in items if item is not keep]
    is_alone = all(context.has_exited_or_is_lost(item, is_singleton=True) for item in others)
    return ends, _move_task_if_needed(context, slot, keep) if is_alone else []


def _move_task_if_needed(
    context: PlanningContext, slot: DesiredSlot, keep: AssignedTask
) -> list[Action]:
    """Return the move of a slot's only live task, if there is a reason for it."""
    reason = _reason_to_move(context, slot, keep)
    key = slot.key.service_key
    if reason is None or find_project_wait(context, key, keep.node_id):
        return []
    order = _update_order(context, slot, keep, reason)
    if reason is ActionReason.NODE_DRAINED and awaits_handover(
        context, key, keep.node_id, stops_first=order is UpdateOrder.STOP_FIRST
    ):
        return []
    target = slot.pinned_to
    if reason is ActionReason.REBALANCED:
        target = context.departures_by_task[keep.task.task_id].to_node
    return [
        MoveTask(
            slot.key,
            keep.task.task_id,
            keep.node_id,
            context.new_task_id(),
            slot.revision,
            reason,
            order,
            target,
            slot.volumes_to_pin,
        )
    ]


def _update_order(
    context: PlanningContext, slot: DesiredSlot, item: AssignedTask, reason: ActionReason | None
) -> UpdateOrder:
    """Return whether a task ends before or after its successor starts."""
    if slot.is_singleton or reason is ActionReason.NODE_REMOVED:
        return UpdateOrder.STOP_FIRST
    if reason is ActionReason.NODE_DOWN:
        may_return = slot.may_run_two_tasks and not context.has_reported_final_exit(item)
        return UpdateOrder.START_FIRST if may_return else UpdateOrder.STOP_FIRST
    is_stuck = reason is ActionReason.DISK_FULL or context.is_engine_unavailable(item.node_id)
    if slot.may_run_two_tasks and is_stuck:
        return UpdateOrder.START_FIRST  # the node could not stop it, or not report that
    is_planned = reason in _PLANNED_MOVE_REASONS or (
        reason is ActionReason.NODE_UNSUITABLE and slot.pinned_to is None
    )
    may_overlap = not (slot.has_shared_data or slot.is_store)
    return UpdateOrder.START_FIRST if is_planned and may_overlap else slot.update_order


def _reason_to_move(
    context: PlanningContext, slot: DesiredSlot, item: AssignedTask
) -> ActionReason | None:
    """Return why a task must be replaced, or None. An unknown node is not a reason."""
    is_lost = context.is_given_up(item, is_singleton=slot.is_singleton)
    if not context.is_registered(item.node_id):
        return ActionReason.NODE_REMOVED if is_lost else None
    is_down = context.is_down(item.node_id)
    is_awaited = (
        slot.spec is not None
        and is_outcome_awaited(context, slot.spec, item)
        and not _needs_new_revision(context, slot, item)
    )
    if is_lost or is_down:
        if (
            not is_lost
            or is_awaited
            or (slot.waits_for_pinned_node and slot.pinned_to == item.node_id)
        ):
            return None
        return ActionReason.NODE_DOWN if is_down else ActionReason.NODE_UNREACHABLE
    if _needs_new_revision(context, slot, item):
        return slot.replacement_reason
    if slot.pinned_to is not None:
        return ActionReason.NODE_UNSUITABLE if item.node_id != slot.pinned_to else None
    if slot.spec is not None and is_blocked_by_unresponsive_engine(context, slot.spec, item):
        return ActionReason.ENGINE_UNAVAILABLE
    if slot.spec and slot.may_run_two_tasks and is_blocked_by_full_disk(context, slot.spec, item):
        return ActionReason.DISK_FULL
    # An attached run cannot start again elsewhere, because its input is used up.
    is_attached = slot.spec and slot.spec.dray.run and slot.spec.dray.run.is_attached
    if slot.may_leave_node and context.is_drained(item.node_id) and not (is_attached or is_awaited):
        return ActionReason.NODE_DRAINED
    is_isolated = context.is_isolated(item.node_id) and not is_awaited
    if is_isolated and (slot.may_leave_node or not slot.has_shared_data):
        return ActionReason.NODE_ISOLATED
    if slot.spec is not None and not _is_node_still_eligible(context, slot.spec, item.node_id):
        return (
            None
            if find_files_left_by_move(context, slot.spec, item)
            else ActionReason.NODE_UNSUITABLE
        )
    if slot.spec is not None and _is_sidecar_left_behind(context, slot.spec, item):
        return ActionReason.NODE_UNSUITABLE
    leaving = context.departures_by_task.get(item.task.task_id)
    return (
        leaving.reason if leaving is not None and slot.may_leave_node and not is_awaited else None
    )


def find_files_left_by_move(
    context: PlanningContext, spec: ServiceSpec, item: AssignedTask
) -> reasons.Reason | None:
    """Return the files that keep a task on a drained or unsuitable node; None: it may leave.

    A drain also waits until the node has inspected the container (`find_move_obstacle`).
    """
    node = context.node_observation(item.node_id)
    if item.task.stop or node is None or not (node.anonymous_data or node.layers):
        return None
    is_unsuitable = not _is_node_still_eligible(context, spec, item.node_id)
    if not (is_unsuitable or context.is_drained(item.node_id)):
        return None
    if path := find_unpinned_files(context.snapshot, node, item.task.slot):
        return reasons.AnonymousVolumeStays(path, spec.name)
    layer = find_reported_layer(context, item.node_id, item.task) if is_unsuitable else None
    return (
        reasons.LayerDatabaseStays(layer.databases[0].path) if layer and layer.databases else None
    )


def _is_sidecar_left_behind(
    context: PlanningContext, spec: ServiceSpec, item: AssignedTask
) -> bool:
    """Return whether a service whose namespace a task shares has tasks only on other nodes."""
    key = item.task.slot.service_key
    record = context.snapshot.service_revision(key, item.task.service_revision)
    for name in (record.spec if record else spec).task.lenders:
        slots = context.assigned_tasks.get(ServiceKey(key.project, name), {})
        nodes = {other.node_id for tasks in slots.values() for other in tasks}
        if nodes and item.node_id not in nodes:
            return True
    return False


def _is_node_still_eligible(context: PlanningContext, spec: ServiceSpec, node_id: NodeId) -> bool:
    """Return whether a node still suits a service; True if the node is unknown."""
    record, node = context.snapshot.nodes.get(node_id), context.node_observation(node_id)
    if record is None or node is None or node.info is None:
        return True
    return is_eligible(spec, record, node.info, has_task=True)
