"""Provides `reconcile`, which plans the changes that bring the cluster to the desired state.

Guarantees, whatever the input:

- Pure: the same arguments give the same plan; new ids come from `ids`, time from `now_unix_s`.
- Unknown is not dead: nothing is created, moved, forgotten or concluded because a node or task is
  unknown.
- Level-triggered: the plan depends on state alone, never on earlier events. A partly committed plan
  is ordinary input.
- Idempotent: once a plan is carried out and its verdicts are stored, the next one is empty until
  something is requested or reported, or until the plan's wake-up time (`wake_at_unix_s`).
- One task per slot (`slots`): of several, the one that need not be replaced is kept.
- A slot's task is replaced by a new revision when the service's rollout allows it
  (`planning.rollout`); one that must move earlier keeps its revision.
- A completed slot of a job never runs again for an equivalent revision: its verdict is stored
  first, and its task is forgotten after that. Nor does a move run a service again that has exited
  with 0 (`completed_slots`).
- Data pins (`volumes`): no service starts on another node with empty volumes unless it accepts
  that, and none runs on a stale copy (`stale_guard`). Services that share volumes get one node
  (`colocation_groups`). No task starts on data that its predecessor still writes (`succession`).
  An anonymous volume with data pins its slot too (`anonymous_pins`).
- No task starts beside the containers of `docker compose` that it takes over (`takeovers`).
- A scheduled job runs once for each scheduled time (`jobs`).
- Services that stop together do so in reverse dependency order (`stop_order`).
- A slot that stops for a while starts again in the container that it had (`kept_tasks`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from dray.model import ServiceKey, ServiceRecord
from dray.names import IdFactory
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    DeleteJobRun,
    Plan,
    StatusNote,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.data.colocation_groups import ColocationGroups
from dray.scheduler.planning.reconcile.data.host_groups import HostGroups
from dray.scheduler.planning.reconcile.failover import list_share_waits
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.jobs import plan_run, plan_scheduled_job
from dray.scheduler.planning.reconcile.kept_tasks import keep_stopped_tasks
from dray.scheduler.planning.reconcile.project_removal import plan_project_removals
from dray.scheduler.planning.reconcile.services import (
    ServicePlan,
    plan_service,
    service_display_name,
)
from dray.scheduler.planning.reconcile.slots import stop_or_forget_tasks
from dray.scheduler.planning.reconcile.stale_guard import StaleCopyGuard
from dray.scheduler.planning.reconcile.stop_order import drop_early_stops
from dray.scheduler.planning.reconcile.succession import wait_for_predecessors
from dray.scheduler.planning.reconcile.takeovers import restrict_to_takeover
from dray.scheduler.planning.reconcile.verdicts import housekeeping_changes, store_key_of_change
from dray.scheduler.store.core.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class PlanScope:
    """The part of the cluster that a plan covers; the rest stays as it is.

    Attributes:
        assigned_tasks: The assigned tasks of the whole cluster, as of the snapshot.
        services: The services to plan; None: all. All services of a project are planned together,
            since they depend on each other.
    """

    assigned_tasks: Mapping[ServiceKey, Mapping[int, list[AssignedTask]]]
    services: frozenset[ServiceKey] | None = None


def reconcile(
    snapshot: Snapshot,
    observed: ObservedState,
    now_unix_s: float,
    ids: IdFactory,
    scope: PlanScope | None = None,
) -> Plan:
    """Return the changes that bring the cluster to the requested state.

    Args:
        now_unix_s: The leader's wall clock, which `observed.wall_clock` converts to planner time.
        scope: The part to plan; None: everything.

    Returns:
        The plan: stops and removals before creations and moves, each by slot. Its notes name what
        is left alone, and what waits for what.
    """
    held = None if scope is None else scope.assigned_tasks
    context = PlanningContext(snapshot, observed, now_unix_s, ids, held)
    desired, removed_services = _services_in_scope(
        context, None if scope is None else scope.services
    )
    colocation = ColocationGroups(context, desired)
    host_groups = HostGroups(context)
    guard = StaleCopyGuard(context)
    unreadable = context.corrupt_records.corrupt_key_by_project
    stops: list[Action] = []
    starts: list[Action] = []
    verdicts: list[VerdictChange] = []
    notes = list(_corrupt_record_notes(context, desired))
    for key in desired:
        if key.project in unreadable:
            continue
        record, context.current_project = snapshot.services[key], key.project
        plan = _plan_service_or_job(context, key, record)
        guard.correct_plan(key, plan)
        wait_for_predecessors(context, key, plan)
        restrict_to_takeover(context, key, plan)
        if context.corrupt_records.assignment_revision_by_node:
            _skip_possibly_assigned_slots(context, key, plan)
        located = colocation.annotate_new_tasks(plan.start_actions)
        plan.start_actions = list(host_groups.annotate_new_tasks(key, located))
        keep_stopped_tasks(context, key, plan, guard.list_volume_pins)
        stops += plan.stop_actions
        starts += plan.start_actions
        verdicts += plan.verdicts
        notes += (*plan.notes, *host_groups.list_notes(key))
    context.current_project = ""
    stops += _stop_removed_services(context, removed_services)
    for key in removed_services:
        notes += [StatusNote(key.project, wait) for wait in list_share_waits(context, key)]
    stops = sorted(drop_early_stops(context, stops), key=lambda action: action.slot)
    verdicts += housekeeping_changes(context)
    removed = plan_project_removals(context)
    verdicts += removed.verdicts
    return Plan(
        snapshot.revision,
        (*stops, *starts),
        _deduplicate_changes(verdicts),
        (*notes, *removed.notes),
        tuple(removed.volume_removals),
        context.wake_at_unix_s,
        tuple(removed.failures),
        frozenset(context.projects_with_wakeup),
        frozenset(context.node_needs),
    )


def _corrupt_record_notes(
    context: PlanningContext, services: list[ServiceKey]
) -> Iterator[StatusNote]:
    """Yield a note for each project with an unreadable record, and for each of its services."""
    unreadable = context.corrupt_records.corrupt_key_by_project
    for project, damaged in unreadable.items():
        yield StatusNote(project, reasons.RecordUnreadable(damaged))
    for key in services if unreadable else ():
        if key.project in unreadable:
            reason = reasons.RecordUnreadable(unreadable[key.project], is_about_service=True)
            yield StatusNote(service_display_name(key), reason)


def _stop_removed_services(
    context: PlanningContext, services: list[ServiceKey]
) -> Iterator[Action]:
    """Yield the actions that remove all tasks of services that no longer exist."""
    for key in services:
        if key.project not in context.corrupt_records.corrupt_key_by_project:
            for items in context.assigned_tasks[key].values():
                yield from stop_or_forget_tasks(context, items, ActionReason.SERVICE_REMOVED)


def _plan_service_or_job(
    context: PlanningContext, key: ServiceKey, record: ServiceRecord
) -> ServicePlan:
    if record.spec.dray.run is not None:
        return plan_run(context, key, record)
    if record.spec.dray.schedule:
        return plan_scheduled_job(context, key, record)
    return plan_service(context, key, record)


def _skip_possibly_assigned_slots(
    context: PlanningContext, key: ServiceKey, plan: ServicePlan
) -> None:
    """Drop new tasks for slots that may have one on a node whose assignment cannot be read."""
    node_id = context.corrupt_records.node_with_unreadable_tasks(context.snapshot, key)
    held = context.assigned_tasks.get(key, {})
    if node_id is None:
        return
    kept = [
        action
        for action in plan.start_actions
        if not isinstance(action, CreateTask) or held.get(action.slot.slot)
    ]
    if len(kept) < len(plan.start_actions):
        plan.add_note(key, reasons.AssignmentUnreadable(context.node_name(node_id)))
        plan.start_actions = kept


def _services_in_scope(
    context: PlanningContext, services: frozenset[ServiceKey] | None
) -> tuple[list[ServiceKey], list[ServiceKey]]:
    """Return the services to plan, and removed services that still have tasks."""
    desired, held = context.snapshot.services, context.assigned_tasks
    if services is None:
        return sorted(desired), [key for key in held if key not in desired]
    return (
        sorted(key for key in services if key in desired),
        sorted(key for key in services if key in held and key not in desired),
    )


def _deduplicate_changes(changes: list[VerdictChange]) -> tuple[VerdictChange, ...]:
    """Return only the first change of each verdict.

    Two services may share a volume: the first one's change counts. Runs are deleted last: until
    then they say which ticks were decided.
    """
    by_key: dict[object, VerdictChange] = {}
    for change in changes:
        by_key.setdefault(store_key_of_change(change), change)
    return tuple(sorted(by_key.values(), key=lambda change: isinstance(change, DeleteJobRun)))
