"""Reconciles one service (replicated, global or a job): its rollout, volume pins and slots."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from dray.data.databases import is_store
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    SlotKey,
    UpdateOrder,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    DeleteVerdict,
    MoveTask,
    StatusNote,
    StoreVerdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.budget import slots_over_budget
from dray.scheduler.planning.reconcile.completed_slots import (
    find_completed_slots,
    read_lost_result,
    withhold_new_tasks,
)
from dray.scheduler.planning.reconcile.data.anonymous_pins import (
    list_awaited_nodes,
    list_database_waits,
    update_anonymous_pins,
)
from dray.scheduler.planning.reconcile.data.handovers import follows_handover
from dray.scheduler.planning.reconcile.data.layer_databases import find_move_obstacle
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.volumes import (
    VolumePinning,
    compute_volume_pinning,
    nodes_with_network_data,
    per_slot_pinnings,
    pinning_volume_keys,
)
from dray.scheduler.planning.reconcile.dependencies import (
    unmet_dependency_for_start,
    unmet_dependency_for_update,
)
from dray.scheduler.planning.reconcile.failover import (
    find_starting_replacement,
    list_failover_delays,
    list_outcome_waits,
    list_share_waits,
    list_singleton_waits,
)
from dray.scheduler.planning.reconcile.global_slots import (
    global_slot_nodes,
    global_stop_reason,
    is_global_job_unfinished,
    node_slot_numbers,
    should_keep_until_update_proven,
    should_wait_for_node_return,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.shares import find_written_share
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.job_results import find_job_result
from dray.scheduler.planning.reconcile.listening_ports import update_ports_verdict
from dray.scheduler.planning.reconcile.paused_updates import (
    has_paused_update_recovered,
    is_fully_rolled_out,
    is_retry_of_server,
)
from dray.scheduler.planning.reconcile.release_review import (
    drop_unproven_suspicion,
    record_old_release,
    review_release,
)
from dray.scheduler.planning.reconcile.restarts import plan_restarts
from dray.scheduler.planning.reconcile.slots import (
    DesiredSlot,
    UnchangedSlotCheck,
    create_first_task,
    find_files_left_by_move,
    plan_container,
    plan_slot,
    stop_or_forget_tasks,
)
from dray.scheduler.planning.reconcile.task_limits import (
    TASK_CAPACITY_BOUND_MIN,
    addresses_taken_by_other_services,
    surplus_tasks_to_keep,
    task_capacity_bound,
)
from dray.scheduler.planning.reconcile.update_order import (
    choose_standing_order,
    find_file_conflict,
    get_listening_ports,
    with_stop_first_reason,
    with_update_order,
)
from dray.scheduler.planning.reconcile.updates import (
    UNFINISHED_ROLLOUT_STATES,
    confirm_reports,
    defer_end_of_rollback,
    find_revision_fallback,
    gather_canary_inputs,
    rollout_status_by_slot,
    with_safe_rollback_target,
)
from dray.scheduler.planning.rollout import (
    RolloutStep,
    SlotRolloutStatus,
    advance_rollout,
    is_update_paused,
    target_revision,
)
from dray.scheduler.store.core.records import JobVerdict, RolloutVerdict
from dray.views import RolloutState

_ACTIVE_ROLLOUT_STATES: Final = (RolloutState.RUNNING, RolloutState.ROLLING_BACK)
NO_REVISION: Final = ServiceRevision(0)


@dataclass(slots=True)
class ServicePlan:
    """The plan of one service.

    Attributes:
        has_unfinished_rollout: It has a rollout that is not over.
        target_revision: The revision that its tasks are updated to; 0 for scheduled jobs and runs.
    """

    stop_actions: list[Action] = field(default_factory=list)
    start_actions: list[Action] = field(default_factory=list)
    verdicts: list[VerdictChange] = field(default_factory=list)
    notes: list[StatusNote] = field(default_factory=list)
    has_unfinished_rollout: bool = False
    target_revision: ServiceRevision = NO_REVISION

    def add_actions(self, ends: list[Action], begins: list[Action]) -> None:
        """Add the actions of one slot."""
        self.stop_actions += ends
        self.start_actions += begins

    def add_note(self, key: ServiceKey, reason: Reason) -> None:
        """Add a note about the service."""
        self.notes.append(StatusNote(service_display_name(key), reason))


def service_display_name(key: ServiceKey) -> str:
    """Return a service's name for users, such as "shop/web"."""
    return f"{key.project}/{key.service}"


def plan_service(context: PlanningContext, key: ServiceKey, record: ServiceRecord) -> ServicePlan:
    """Return the plan of a service.

    Args:
        record: Its newest revision.
    """
    plan = ServicePlan()
    # Like Docker, a `docker start` ignores dependencies.
    is_started = any(map(context.is_started_by_user, context.list_kept_tasks(key).values()))
    waits = None if is_started else unmet_dependency_for_start(context, record)
    plan.notes += _waiting_notes(context, key, record, waits)
    # The revision that tasks are updated to decides where they may be, and where their data is.
    rollout = _carry_over_rollout(context, record, context.snapshot.rollouts.get(key))
    target_record = (
        context.snapshot.service_revision(key, target_revision(record, rollout)) or record
    )
    plan.target_revision = target_record.revision
    before = _revision_before_pause(context, record, rollout)
    wanted, pinning, per_slot = _desired_slots(context, record, target_record, before)
    pinnings = (pinning, *per_slot.values())
    plan.verdicts += update_anonymous_pins(
        context, key
    )  # of two changes of a pin, the first counts
    plan.verdicts += dict.fromkeys(change for data in pinnings for change in data.pin_changes)
    plan.notes += dict.fromkeys(note for data in pinnings for note in data.notes)
    base = DesiredSlot(
        SlotKey(key.project, key.service, 0),
        target_record.revision,
        update_order=choose_standing_order(context.snapshot, record, target_record.spec),
        is_singleton=record.spec.dray.singleton,
        spec=target_record.spec,
        volumes_to_pin=pinning.volumes_to_pin,
        waits_for_pinned_node=True,
        may_create_task=not waits and not pinning.is_unsatisfiable,
        has_shared_data=any(data.has_network_data for data in pinnings)
        or bool(find_written_share(context.snapshot, target_record)),
        is_store=key in context.assigned_tasks
        and is_store(target_record.spec.task.container, get_listening_ports(context.snapshot, key)),
    )
    for number in context.snapshot.list_uncreated_slots(record):
        plan.start_actions += plan_container(context, record, number, wanted.pop(number), pinning)
    if record.spec.mode.kind in JOB_KINDS:
        # A rollout from before it became a job would never end.
        _record_rollout_change(plan, key, None, context.snapshot.rollouts.get(key))
        _plan_job(context, record, base, wanted, plan, is_open=pinning.is_node_undecided)
    else:
        is_open = pinning.is_node_undecided
        _plan_long_running_service(
            context, record, rollout, base, wanted, plan, before, is_open=is_open
        )
        is_paused = is_update_paused(record, rollout)
        completed = find_completed_slots(context, target_record, wanted, is_paused=is_paused)
        plan.verdicts += completed.changes
        plan.stop_actions, plan.start_actions = withhold_new_tasks(
            context, completed, plan.stop_actions, plan.start_actions
        )
        # A task that could not start again keeps running, and an update finishes first.
        if base.may_create_task and not (rollout and rollout.state in _ACTIVE_ROLLOUT_STATES):
            planned = (*plan.stop_actions, *plan.start_actions)
            stops, delays = plan_restarts(context, target_record, wanted, planned)
            plan.stop_actions += stops
            plan.notes += [StatusNote(service_display_name(key), delay) for delay in delays]
    if per_slot:
        plan.start_actions = list(_with_per_slot_pins(plan.start_actions, per_slot))
    _stop_surplus_tasks(context, record, target_record, wanted, plan)
    plan.verdicts = defer_end_of_rollback(context, key, plan.verdicts, plan.stop_actions)
    plan.verdicts += update_ports_verdict(context, key)
    return plan


def _waiting_notes(
    context: PlanningContext, key: ServiceKey, record: ServiceRecord, dependency: Reason | None
) -> list[StatusNote]:
    """Return notes on what a service waits for: an unmet dependency, and unreachable nodes."""
    list_waits = list_singleton_waits if record.spec.dray.singleton else list_failover_delays
    shares = () if record.spec.dray.singleton else list_share_waits(context, key)
    # No delay ends the wait for an outcome.
    outcomes = dict.fromkeys(list_outcome_waits(context, record))
    for_nodes = outcomes or (*shares, *list_waits(context, key))
    waits = (dependency, *for_nodes, *list_database_waits(context, key))
    return [StatusNote(service_display_name(key), wait) for wait in waits if wait]


def _desired_slots(
    context: PlanningContext,
    record: ServiceRecord,
    target: ServiceRecord,
    before_pause: ServiceRecord | None,
) -> tuple[dict[int, NodeId | None], VolumePinning, dict[int, VolumePinning]]:
    """Return each slot's required node (None: any), and the shared and per-slot pinnings."""
    key = ServiceKey(record.project, record.spec.name)
    held = context.assigned_tasks.get(key, {})
    if record.spec.mode.kind in GLOBAL_KINDS:
        if record.spec.is_stopped:
            return {}, VolumePinning(), {}
        latest = _latest_equivalent_revision(context, key, target.revision, record.revision)
        homes = global_slot_nodes(context, latest or target, held, before_pause)
        nodes: dict[int, NodeId | None] = dict(homes)
        return nodes, VolumePinning(), {}
    tasks = [item for items in held.values() for item in items]
    pinning = compute_volume_pinning(context, key, target.spec, tasks)
    slots = context.snapshot.list_uncreated_slots(record) or range(1, record.spec.scale + 1)
    wanted: dict[int, NodeId | None] = dict.fromkeys(slots, pinning.node_id)
    per_slot = per_slot_pinnings(context, key, target.spec, wanted, held)
    wanted |= {
        number: data.node_id for number, data in per_slot.items() if data.node_id is not None
    }
    for number, node_id in list_awaited_nodes(context, key).items():
        if number in wanted:
            wanted[number] = wanted[number] or node_id
    return wanted, pinning, per_slot


def _with_per_slot_pins(
    begins: Iterable[Action], per_slot: Mapping[int, VolumePinning]
) -> Iterator[Action]:
    """Yield the actions that make tasks, with the volumes that only their slots have."""
    for action in begins:
        assert isinstance(action, CreateTask | MoveTask), action
        data = per_slot.get(action.slot.slot, VolumePinning())
        if not data.is_unsatisfiable:
            yield replace(action, pins=(*action.pins, *data.volumes_to_pin))


def _stop_surplus_tasks(
    context: PlanningContext,
    record: ServiceRecord,
    target_record: ServiceRecord,
    wanted: Mapping[int, NodeId | None],
    plan: ServicePlan,
) -> None:
    """Stop the tasks of surplus slots, except those that must outlast an update."""
    key = ServiceKey(record.project, record.spec.name)
    held = context.assigned_tasks.get(key, {})
    unwanted = [items for number, items in held.items() if number not in wanted]
    stay: set[TaskId] = set()
    is_global = record.spec.mode.kind in GLOBAL_KINDS and not record.spec.is_stopped
    if is_global and record.spec.mode.kind is ServiceModeKind.GLOBAL:
        earlier = [item for items in unwanted for item in items]
        stay = {
            task.task.task_id
            for task in earlier
            if should_keep_until_update_proven(context, target_record, task)
        }
        if (
            stay
            and not plan.has_unfinished_rollout
            and _has_revision_proved_healthy(context, target_record, wanted)
        ):
            stay.clear()
    if stay:
        plan.add_note(key, reasons.RevisionUnproven(len(stay), target_record.revision))
    if unwanted and record.spec.mode.kind is ServiceModeKind.REPLICATED:
        stay = surplus_tasks_to_keep(context, wanted, held)
        if stay:
            plan.add_note(key, reasons.SurplusKept(len(stay)))
    for items in unwanted:
        if is_global:
            stay |= {
                item.task.task_id
                for item in items
                if should_wait_for_node_return(context, target_record, item)
                or is_global_job_unfinished(context, target_record, item)
            }
        reason = global_stop_reason(context, items) if is_global else ActionReason.SCALED_DOWN
        leaving = [item for item in items if item.task.task_id not in stay]
        plan.stop_actions += stop_or_forget_tasks(
            context, leaving, reason, is_singleton=record.spec.dray.singleton
        )


def _has_revision_proved_healthy(
    context: PlanningContext, target_record: ServiceRecord, wanted: Iterable[int]
) -> bool:
    """Return whether a task of a revision has served for `monitor_s` on a wanted slot."""
    key = ServiceKey(target_record.project, target_record.spec.name)
    held = context.assigned_tasks.get(key, {})
    began = [
        attempt.started_unix_s
        for number in wanted
        for item in held.get(number, [])
        if context.is_task_serving(item)
        and context.are_revisions_equivalent(
            key, item.task.service_revision, target_record.revision
        )
        and (attempt := context.latest_attempt(item)) is not None
    ]
    if not began:
        return False
    proven_at_s = min(began) + target_record.spec.update.monitor_s
    if context.now_unix_s < proven_at_s:
        context.request_wakeup_at(proven_at_s)
        return False
    return True


# ---- services that are not jobs


def _plan_long_running_service(
    context: PlanningContext,
    record: ServiceRecord,
    stored: RolloutVerdict | None,
    base: DesiredSlot,
    wanted: dict[int, NodeId | None],
    plan: ServicePlan,
    before: ServiceRecord | None,
    *,
    is_open: bool,
) -> None:
    key = base.key.service_key
    held = context.assigned_tasks.get(key, {})
    views = rollout_status_by_slot(context, key, target_revision(record, stored), wanted, stored)
    stored = None if has_paused_update_recovered(context, record, stored, views) else stored
    is_update = _has_outdated_tasks(context, key, target_revision(record, stored), views)
    awaits = unmet_dependency_for_update(context, record) if is_update else None
    step = _advance_service_rollout(context, record, stored, views, awaits, plan)
    plan.has_unfinished_rollout = (
        step.verdict is not None and step.verdict.state in UNFINISHED_ROLLOUT_STATES
    )
    if step.wake_at_unix_s is not None:
        context.request_wakeup_at(step.wake_at_unix_s)
    is_back = step.verdict is not None and step.verdict.state is RolloutState.ROLLING_BACK
    base, reason = with_update_order(context, record, base, step, partial(plan.add_note, key))
    if member_set := find_set(context.snapshot, key):  # one identity, so never two tasks
        base = replace(base, update_order=UpdateOrder.STOP_FIRST, has_shared_data=True)
        reason = (member_set.is_presumed and reason) or "it is a member of a set"
    verdict = with_stop_first_reason(step, reason)
    _record_rollout_change(plan, key, verdict, context.snapshot.rollouts.get(key))
    if step.canary_slots is not None:
        _plan_canary_slots(context, record, base, wanted, plan, step)
        return
    if awaits and step.verdict is None:  # its old tasks have ended, so there is no rollout to hold
        base = replace(base, may_create_task=False)
        plan.add_note(key, awaits)
    elif awaits and not is_back and step.verdict is not None:  # new slots get the old revision
        before = before or context.snapshot.service_revision(key, step.verdict.from_revision)
    fallback = find_revision_fallback(context, key, step, views)
    plan.stop_actions += stop_or_forget_tasks(
        context, fallback.failed_tasks, ActionReason.ROLLED_BACK, is_singleton=base.is_singleton
    )
    held = fallback.without_failed_tasks(held)
    kept = (
        _revisions_of_waiting_slots(context, key, step, views, before) | fallback.revision_by_slot
    )
    _plan_slots(
        context,
        record,
        base,
        wanted,
        plan,
        step.target_service_revision,
        kept,
        held,
        is_open=is_open,
    )


def _advance_service_rollout(
    context: PlanningContext,
    record: ServiceRecord,
    stored: RolloutVerdict | None,
    views: Mapping[int, SlotRolloutStatus],
    awaits: Reason | None,
    plan: ServicePlan,
) -> RolloutStep:
    key = ServiceKey(record.project, record.spec.name)
    traffic, review = gather_canary_inputs(context, record), review_release(context, stored, views)
    confirm = partial(confirm_reports, context, key, target_revision(record, stored), plan.notes)
    step = advance_rollout(
        record,
        review.verdict,
        review.slots,
        context.now_unix_s,
        wall_clock=context.observed.wall_clock,
        no_way_back=_rollback_blocker(context, key, stored) if stored is not None else "",
        awaits=describe(awaits) if awaits else review.awaits,
        traffic=traffic,
        confirm=lambda slots, after_unix_s: not review.is_pending and confirm(slots, after_unix_s),
        begins_by_degrees=traffic is not None
        and _needs_canary(context, record, stored)
        and _are_old_revisions_stored(context, key, views),
        is_retry=is_retry_of_server(context, stored, views),
    )
    return record_old_release(context, stored, drop_unproven_suspicion(review, step))


def _plan_canary_slots(
    context: PlanningContext,
    record: ServiceRecord,
    base: DesiredSlot,
    wanted: dict[int, NodeId | None],
    plan: ServicePlan,
    step: RolloutStep,
) -> None:
    """Plan the slots of a canary update: each keeps its task, and some get a new one as well.

    Tasks of neither revision belong to an update that this one has superseded, and are stopped.
    """
    key = base.key.service_key
    assert step.verdict is not None, key
    assert step.canary_slots is not None, key
    held = context.assigned_tasks.get(key, {})
    before = context.snapshot.service_revision(key, step.verdict.from_revision)
    assert before is not None, key  # else it would go on task by task
    old, new = _split_canary_tasks(context, key, wanted, before, step, plan)
    has_old, has_new = set(_live_task_by_slot(old)), set(_live_task_by_slot(new))
    # Where both tasks did not fit, the old one was stopped to make space, and does not come back.
    lacking = sorted(wanted.keys() - has_old - has_new)
    missing = max(0, step.old_tasks_min - len(has_old))
    comes_old = (wanted.keys() - step.canary_slots) | has_old | set(lacking[:missing])
    comes_new = step.canary_slots - comes_old | has_new
    for number in comes_new - comes_old:  # the next task waits for the end of the last one
        new[number] = [*new.get(number, []), *old.pop(number, [])]
    home = _pinned_node(context, key, before.spec, held)
    kept = replace(base, revision=before.revision, spec=before.spec, volumes_to_pin=())
    homes: dict[int, NodeId | None] = dict.fromkeys(comes_old, home)
    _plan_slots(context, record, kept, homes, plan, before.revision, {}, old, is_open=False)
    busy = {action.slot.slot for action in plan.start_actions}  # a slot begins one task at a time
    coming = {number: wanted[number] for number in comes_new - busy}
    _plan_slots(
        context, record, base, coming, plan, step.target_service_revision, {}, new, is_open=False
    )
    busy |= {action.slot.slot for action in plan.start_actions}
    if base.may_create_task:
        spare = len(has_old) - step.old_tasks_min
        for number, item in sorted(_live_task_by_slot(old).items()):
            if number in step.canary_slots - has_new - busy:
                reason = ActionReason.NEW_REVISION if spare > 0 else ActionReason.CANARY_STARTED
                plan.start_actions.append(
                    _start_task_alongside(context, base, item, reason, wanted[number])
                )
                spare -= 1
        alone = sorted(
            (n, item) for n, item in _live_task_by_slot(new).items() if n not in has_old | busy
        )
        for _, item in alone[: max(0, missing - len(lacking))]:
            plan.start_actions.append(
                _start_task_alongside(context, kept, item, ActionReason.CANARY_STARTED, home)
            )
    plan.start_actions.sort(key=lambda action: action.slot)
    plan.notes = list(dict.fromkeys(plan.notes))


def _split_canary_tasks(
    context: PlanningContext,
    key: ServiceKey,
    wanted: Iterable[int],
    before: ServiceRecord,
    step: RolloutStep,
    plan: ServicePlan,
) -> tuple[dict[int, list[AssignedTask]], dict[int, list[AssignedTask]]]:
    """Return the old and the new revision's tasks by slot, and stop all others."""
    assert step.canary_slots is not None, key
    held = context.assigned_tasks.get(key, {})
    old: dict[int, list[AssignedTask]] = {}
    new: dict[int, list[AssignedTask]] = {}
    for number in wanted:
        for item in held.get(number, []):
            revision = item.task.service_revision
            if number in step.canary_slots and context.are_revisions_equivalent(
                key, revision, step.target_service_revision
            ):
                new.setdefault(number, []).append(item)
            elif context.are_revisions_equivalent(key, revision, before.revision):
                old.setdefault(number, []).append(item)
            else:
                plan.stop_actions += stop_or_forget_tasks(
                    context, [item], ActionReason.NEW_REVISION
                )
    return old, new


def _live_task_by_slot(held: Mapping[int, list[AssignedTask]]) -> dict[int, AssignedTask]:
    """Return one task of each slot that is not told to stop."""
    return {
        number: next(item for item in items if not item.task.stop)
        for number, items in held.items()
        if any(not item.task.stop for item in items)
    }


def _start_task_alongside(
    context: PlanningContext,
    slot: DesiredSlot,
    item: AssignedTask,
    reason: ActionReason,
    node_id: NodeId | None,
) -> MoveTask:
    """Return the action that starts a task of another revision alongside a slot's current one."""
    return MoveTask(
        item.task.slot,
        item.task.task_id,
        item.node_id,
        context.new_task_id(),
        slot.revision,
        reason,
        UpdateOrder.START_FIRST,
        node_id,
        slot.volumes_to_pin,
    )


def _needs_canary(
    context: PlanningContext, record: ServiceRecord, last: RolloutVerdict | None
) -> bool:
    """Return whether an update introduces an unproven revision, and a canary can run.

    A revert is proven, and so is a mere restart, unless its own update is unfinished.
    """
    key = ServiceKey(record.project, record.spec.name)
    if record.reverted_from or find_file_conflict(context.snapshot, key, record.spec):
        return False
    if last is None or last.state is RolloutState.COMPLETED:
        return not record.is_restart
    return not context.are_revisions_equivalent(key, last.from_revision, record.revision)


def _are_old_revisions_stored(
    context: PlanningContext, key: ServiceKey, views: Mapping[int, SlotRolloutStatus]
) -> bool:
    """Return whether the revisions of the tasks to be replaced are still stored."""
    olds = {view.old_revision for view in views.values() if view.old_revision is not None}
    return all(context.snapshot.service_revision(key, old) is not None for old in olds)


def _has_outdated_tasks(
    context: PlanningContext,
    key: ServiceKey,
    target: ServiceRevision,
    views: Mapping[int, SlotRolloutStatus],
) -> bool:
    """Return whether a service has a live task of another revision, or only such tasks."""
    if any(view.old_revision is not None for view in views.values()):
        return True
    held = context.assigned_tasks.get(key, {}) if views else {}
    tasks = [item for items in held.values() for item in items]
    return bool(tasks) and not any(context.matches_revision(item, target) for item in tasks)


def _plan_slots(
    context: PlanningContext,
    record: ServiceRecord,
    base: DesiredSlot,
    wanted: dict[int, NodeId | None],
    plan: ServicePlan,
    target: ServiceRevision,
    kept: Mapping[int, ServiceRevision],
    held: Mapping[int, list[AssignedTask]],
    *,
    is_open: bool,
) -> None:
    """Plan each slot: those in `kept` keep that revision for now, all others get the target.

    `held` has the tasks to consider.
    """
    key, spec = base.key.service_key, base.spec
    assert spec is not None, key
    stay = _slots_that_must_stay(context, base, wanted, held, plan)
    steady = UnchangedSlotCheck(context, spec, target)
    steady_by_revision = {
        revision: UnchangedSlotCheck(context, old.spec, revision)
        for revision in set(kept.values())
        if (old := context.snapshot.service_revision(key, revision)) is not None
    }
    budget = _new_task_limit(context, record, wanted, held, plan)
    first = min(wanted, default=0)
    own_homes: dict[ServiceRevision, NodeId | None] = {}  # of tasks that keep their revision
    awaited = list_awaited_nodes(context, key) if kept else {}
    for number, node_id in sorted(wanted.items()):
        items = held.get(number, [])
        if steady.needs_no_change(items, node_id):
            continue
        slot_key = SlotKey(key.project, key.service, number)
        may_begin = base.may_create_task and (not is_open or number == first)
        revision, is_waiting = kept.get(number, target), number in kept
        if not items:
            budget -= 1
            if may_begin and budget >= 0:
                plan.start_actions.append(
                    create_first_task(context, slot_key, revision, node_id, base.volumes_to_pin)
                )
            continue
        own_record = context.snapshot.service_revision(key, revision)
        slot_spec = own_record.spec if own_record is not None else spec
        pins = base.volumes_to_pin if not is_open or number == first else ()
        if is_waiting and slot_spec.mode.kind not in GLOBAL_KINDS:
            if revision not in own_homes:
                own_homes[revision] = _pinned_node(context, key, slot_spec, held)
            node_id, pins = own_homes[revision], ()
            if node_id is None:  # it may have data of its own
                node_id = compute_volume_pinning(context, key, slot_spec, items, number).node_id
            node_id = node_id or awaited.get(number)
        if (check := steady_by_revision.get(revision)) and check.needs_no_change(items, node_id):
            continue
        slot = replace(
            base,
            key=slot_key,
            revision=revision,
            spec=slot_spec,
            may_update_now=not is_waiting,
            pinned_to=node_id,
            volumes_to_pin=pins,
            may_create_task=may_begin,
            may_leave_node=number not in stay,
        )
        _add_slot_actions(context, slot, items, plan)


def _add_slot_actions(
    context: PlanningContext, slot: DesiredSlot, items: list[AssignedTask], plan: ServicePlan
) -> None:
    stops, starts = plan_slot(context, slot, items)
    if obstacle := find_move_obstacle(context, (*stops, *starts), items):
        move, reason = obstacle
        (stops if move in stops else starts).remove(move)
        if all(note.reason != reason for note in plan.notes):
            plan.add_note(slot.key.service_key, reason)
    plan.add_actions(stops, starts)


def _slots_that_must_stay(
    context: PlanningContext,
    base: DesiredSlot,
    wanted: Collection[int],
    held: Mapping[int, list[AssignedTask]],
    plan: ServicePlan,
) -> frozenset[int]:
    """Return the slots that may not leave their nodes now, and note why."""
    key, spec = base.key.service_key, base.spec
    assert spec is not None, key
    stay = slots_over_budget(context, key, wanted, held)
    if stay:
        plan.add_note(key, reasons.DrainOverBudget(len(stay)))
    # A stop could reach a starting replacement when it is the only task of its slot that serves.
    starting = {
        number: item.node_id
        for number, items in held.items()
        if len(items) > 1
        and (item := find_starting_replacement(context, items))
        and (context.is_drained(item.node_id) or item.task.task_id in context.departures_by_task)
    }
    if starting:
        stay, first = stay.union(starting), min(starting)
        node = context.node_name(starting[first])
        plan.add_note(key, reasons.ReplacementStarting(key.service, first, node))
    for item in (item for items in held.values() for item in items):
        node_state = context.observed.nodes.get(item.node_id)
        if wait := find_files_left_by_move(context, spec, item):
            stay |= {item.task.slot.slot}
            if all(note.reason != wait for note in plan.notes):
                plan.add_note(key, wait)
        if (
            node_state is not None
            and node_state.is_shutting_down
            and not context.must_be_emptied(item.node_id)
            and not follows_handover(context.snapshot, item.node_id, node_state, item.task.slot)
        ):
            stay |= {item.task.slot.slot}
    if base.has_shared_data and _is_stuck_without_network_mount(context, key, spec, held):
        stay = frozenset(wanted)
        plan.add_note(key, reasons.NetworkMountMissing())
    return stay


def _new_task_limit(
    context: PlanningContext,
    record: ServiceRecord,
    wanted: Collection[int],
    held: Mapping[int, list[AssignedTask]],
    plan: ServicePlan,
) -> int:
    """Return how many empty slots may get a task in this plan.

    Those of a gang are planned together or not at all.
    """
    vacant = sum(not held.get(number) for number in wanted)
    project = context.snapshot.projects.get(record.project)
    if vacant <= TASK_CAPACITY_BOUND_MIN or (project is not None and project.spec.gang):
        return vacant
    bound = task_capacity_bound(context, record.spec)
    if vacant > bound:
        key = ServiceKey(record.project, record.spec.name)
        plan.add_note(key, reasons.TooManyReplicas(vacant - bound, len(wanted)))
    return bound


def _is_stuck_without_network_mount(
    context: PlanningContext,
    key: ServiceKey,
    spec: ServiceSpec,
    held: Mapping[int, list[AssignedTask]],
) -> bool:
    """Return whether tasks must stay on a node because no other one has mounted their data."""
    leaving = [
        number
        for number, items in held.items()
        if any(
            context.is_drained(item.node_id) or context.is_isolated(item.node_id) for item in items
        )
    ]
    for number in leaving:
        keys = (
            *pinning_volume_keys(context, key, spec),
            *pinning_volume_keys(context, key, spec, number),
        )
        nodes = nodes_with_network_data(context, keys)
        if nodes is not None and not any(map(context.is_schedulable, nodes)):
            return True
    return False


def _revision_before_pause(
    context: PlanningContext, record: ServiceRecord, rollout: RolloutVerdict | None
) -> ServiceRecord | None:
    """Return the revision of a global service from before a stopped update, or None.

    A node that joins or returns must not get the revision that has failed on others.
    """
    if record.spec.mode.kind is not ServiceModeKind.GLOBAL or rollout is None:
        return None
    if rollout.state is not RolloutState.PAUSED or rollout.to_revision != record.revision:
        return None
    key = ServiceKey(record.project, record.spec.name)
    if _rollback_blocker(context, key, rollout) or is_fully_rolled_out(context, record):
        return None
    before = _latest_equivalent_revision(context, key, rollout.from_revision, record.revision)
    return before if before and before.spec.mode.kind is ServiceModeKind.GLOBAL else None


def _latest_equivalent_revision(
    context: PlanningContext, key: ServiceKey, revision: ServiceRevision, newest: ServiceRevision
) -> ServiceRecord | None:
    """Return the last record before the newest one with the same tasks as an earlier revision.

    Tasks still name the earlier one, whose placement may be outdated.
    """
    for number in range(newest - 1, revision - 1, -1):
        record = context.snapshot.service_revision(key, ServiceRevision(number))
        if record is not None and context.are_revisions_equivalent(key, record.revision, revision):
            return record
    return None


def _pinned_node(
    context: PlanningContext,
    key: ServiceKey,
    spec: ServiceSpec,
    held: Mapping[int, list[AssignedTask]],
) -> NodeId | None:
    tasks = [item for items in held.values() for item in items]
    return compute_volume_pinning(context, key, spec, tasks).node_id


def _carry_over_rollout(
    context: PlanningContext, record: ServiceRecord, known: RolloutVerdict | None
) -> RolloutVerdict | None:
    """Return a service's rollout with the newest revision as its target, if that continues it.

    A running rollout continues if the tasks are the same, whatever else is new. A stopped one stays
    stopped only if nothing but the number of replicas changed: a corrected policy or placement is
    tried, and so is `--no-compare`.
    """
    if known is None:
        return None
    key = ServiceKey(record.project, record.spec.name)
    before = context.snapshot.service_revision(key, known.to_revision)
    if known.state is RolloutState.RUNNING:
        is_same = context.are_revisions_equivalent(key, known.to_revision, record.revision)
        known = replace(known, to_revision=record.revision) if is_same else known
        return with_safe_rollback_target(context.snapshot, known)
    if before is None:
        return known
    mode = replace(before.spec.mode, replicas=record.spec.mode.replicas)
    is_scaled = replace(before.spec, mode=mode) == record.spec
    is_scaled &= before.skips_comparison == record.skips_comparison
    return replace(known, to_revision=record.revision) if is_scaled else known


def _rollback_blocker(context: PlanningContext, key: ServiceKey, rollout: RolloutVerdict) -> str:
    """Return why the revision that a rollout replaces cannot be restored; empty: it can."""
    before = context.snapshot.service_revision(key, rollout.from_revision)
    if before is None:
        return "is no longer kept"
    foreign = addresses_taken_by_other_services(context.snapshot, key, before.spec)
    return "; ".join(
        f"needs the address {address}, which {holder.project}/{holder.service} has now"
        for address, holder in foreign
    )


def _record_rollout_change(
    plan: ServicePlan,
    key: ServiceKey,
    verdict: RolloutVerdict | None,
    stored: RolloutVerdict | None,
) -> None:
    if verdict is None and stored is not None:
        plan.verdicts.append(DeleteVerdict(stored, "the service is gone"))
    elif verdict is not None and verdict != stored:
        plan.verdicts.append(StoreVerdict(verdict, verdict.state.name.lower().replace("_", " ")))
    if verdict is not None and verdict.state is RolloutState.PAUSED:
        plan.add_note(key, reasons.UpdatePaused(verdict.message))


def _revisions_of_waiting_slots(
    context: PlanningContext,
    key: ServiceKey,
    step: RolloutStep,
    views: Mapping[int, SlotRolloutStatus],
    before: ServiceRecord | None,
) -> dict[int, ServiceRevision]:
    """Return the revisions of the slots that must not be updated yet: those of their last tasks.

    Args:
        views: The slots as the rollout sees them.
        before: The revision for slots without a task while the rollout waits or has stopped; None:
            the target.
    """
    kept = {}
    for number in step.waiting_slots:
        old = views[number].old_revision
        is_known = old is not None and context.snapshot.service_revision(key, old) is not None
        kept[number] = old if is_known and old is not None else step.target_service_revision
    if before is not None:
        vacant = {
            n for n, view in views.items() if view.old_revision is None and not view.has_new_task
        }
        # An old task in a slot whose turn has come would be replaced again at once.
        batches = step.verdict.batches if step.verdict is not None else ()
        vacant -= {number for batch in batches for number in batch.slots}
        kept |= dict.fromkeys(vacant, before.revision)
    return kept


# ---- jobs


def _plan_job(
    context: PlanningContext,
    record: ServiceRecord,
    base: DesiredSlot,
    wanted: dict[int, NodeId | None],
    plan: ServicePlan,
    *,
    is_open: bool,
) -> None:
    key = base.key.service_key
    held = context.assigned_tasks.get(key, {})
    allowed = record.spec.mode.parallel_max or len(wanted)
    under_way = sum(_has_unfinished_task(context, held.get(number, [])) for number in wanted)
    has_first = False
    for number, node_id in sorted(wanted.items()):
        slot_key, items = replace(base.key, slot=number), held.get(number, [])
        verdict = context.snapshot.job_verdicts.get(slot_key)
        if verdict and context.are_revisions_equivalent(
            key, verdict.service_revision, record.revision
        ):
            if _is_job_result_superseded(context, verdict, items):
                plan.verdicts.append(DeleteVerdict(verdict, "another revision has started since"))
            else:
                plan.stop_actions += stop_or_forget_tasks(context, items, ActionReason.JOB_DONE)
            continue
        ended = find_job_result(context, record, slot_key, items)
        for item in items:
            if item.node_id != node_id or not context.is_registered(item.node_id):
                ended = ended or read_lost_result(context, record, item)
        if ended is not None:
            plan.verdicts.append(StoreVerdict(ended, ActionReason.JOB_DONE.value))
            continue
        is_going = _has_unfinished_task(context, items)
        may_begin = base.may_create_task and (is_going or under_way < allowed)
        may_begin &= not (is_open and has_first)
        slot = replace(
            base,
            key=slot_key,
            pinned_to=node_id,
            update_order=UpdateOrder.STOP_FIRST,
            may_create_task=may_begin,
            has_shared_data=True,  # two tasks at once would do the job twice
        )
        ends, begins = plan_slot(context, slot, items)
        plan.add_actions(ends, begins)
        has_first |= bool(begins)
        under_way += bool(begins) and not is_going
    kept = set(wanted)
    if record.spec.mode.kind is ServiceModeKind.GLOBAL_JOB and not record.spec.is_stopped:
        kept |= node_slot_numbers(context)  # the node may only be away
    for verdict in context.list_job_verdicts(key):
        if verdict.slot.slot not in kept:
            plan.verdicts.append(DeleteVerdict(verdict, "slot no longer wanted"))


def _is_job_result_superseded(
    context: PlanningContext, verdict: JobVerdict, items: list[AssignedTask]
) -> bool:
    """Return whether another revision started after a result, as when a migration is reverted."""
    key, done = verdict.slot.service_key, verdict.service_revision
    revisions = (item.task.service_revision for item in items)
    return any(
        later > done and not context.are_revisions_equivalent(key, done, later)
        for later in revisions
    )


def _has_unfinished_task(context: PlanningContext, items: list[AssignedTask]) -> bool:
    return any(not item.task.stop and not context.has_reported_final_exit(item) for item in items)
