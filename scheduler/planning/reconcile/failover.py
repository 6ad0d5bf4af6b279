"""Decides which tasks a failing node can no longer run, and explains what a failover waits for."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.data.databases import is_store
from dray.model import (
    JOB_KINDS,
    AttemptState,
    Health,
    NodeCondition,
    RestartCondition,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    ServiceSpec,
    has_data,
)
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile.data.handovers import list_preparing_moves
from dray.scheduler.planning.reconcile.data.project_groups import (
    list_awaited_members,
    list_service_pins,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime

PROJECT_WAIT_S: Final = 30.0  # by then a replica has taken over, if there is one
# Likewise after a host without its daemon falls silent, for which a replica waits 30 s longer.
SILENCED_HOST_WAIT_S: Final = 60.0
_UNDER_WAY_STATES: Final = frozenset(
    {AttemptState.CREATING, AttemptState.STARTING, AttemptState.RUNNING, AttemptState.STOPPING}
)


def is_outcome_awaited(context: PlanningContext, spec: ServiceSpec, item: AssignedTask) -> bool:
    """Return whether a task must not be repeated elsewhere, because it may have started.

    A node that does not report may have started it since its last report.
    """
    if not spec.awaits_outcome or item.task.stop or context.has_reported_final_exit(item):
        return False
    newest = context.snapshot.services.get(item.task.slot.service_key)
    if newest is not None and newest.awaits_restart(item.task.service_revision):
        return False  # a user has asked for another run
    attempt, node = context.latest_attempt(item), context.node_observation(item.node_id)
    is_reporting = (
        node is not None
        and node.condition in (NodeCondition.READY, NodeCondition.ISOLATED)
        and not node.is_catching_up
    )
    return attempt is None or not is_reporting or attempt.state in _UNDER_WAY_STATES


def list_outcome_waits(context: PlanningContext, record: ServiceRecord) -> Iterator[Reason]:
    """Yield why tasks that must not be repeated stay on nodes that are down or drained."""
    key, spec = ServiceKey(record.project, record.spec.name), record.spec
    if not spec.awaits_outcome:
        return
    for items in context.assigned_tasks.get(key, {}).values():
        for item in items:
            is_current = context.matches_revision(item, record.revision)
            if not (is_current and is_outcome_awaited(context, spec, item)):
                continue
            # A run cannot be restarted, and it fails when its node is given up.
            name = "" if spec.dray.run else f"{key.project}/{key.service}"
            if context.is_down(item.node_id):
                if name:
                    yield reasons.OutcomeUnknown(name, context.node_name(item.node_id))
            elif context.must_be_emptied(item.node_id):
                yield reasons.RunsToItsEnd(name)


def is_blocked_by_unresponsive_engine(
    context: PlanningContext, spec: ServiceSpec, item: AssignedTask
) -> bool:
    """Return whether a task does not serve, and cannot until its node's Docker Engine responds.

    A job or a service without restarts that has started is never stuck: only the engine knows
    whether it has done its work.
    """
    if not context.is_engine_unavailable(item.node_id) or context.has_reported_final_exit(item):
        return False
    attempt = context.latest_attempt(item)
    if attempt is None:
        return False
    if attempt.state is not AttemptState.RUNNING:
        return not attempt.is_asleep
    runs_once = spec.mode.kind in JOB_KINDS or spec.task.restart.condition is RestartCondition.NONE
    return not runs_once and attempt.health in (Health.STARTING, Health.UNHEALTHY)


def is_blocked_by_full_disk(
    context: PlanningContext, spec: ServiceSpec, item: AssignedTask
) -> bool:
    """Return whether a task does not serve, on a node whose disk is too full to restart it.

    A service without a restart policy moves too, as from a lost node, if that node cannot even
    record its failure.
    """
    if spec.awaits_outcome or not context.is_disk_full(item.node_id):
        return False
    attempt = context.latest_attempt(item)
    if attempt is None or attempt.is_asleep or context.has_reported_final_exit(item):
        return False
    if spec.task.restart.condition is RestartCondition.NONE:
        return attempt.state is AttemptState.RUNNING and bool(attempt.exit_code)
    return attempt.state is not AttemptState.RUNNING or attempt.health is Health.UNHEALTHY


def find_starting_replacement(
    context: PlanningContext, items: list[AssignedTask]
) -> AssignedTask | None:
    """Return a slot's replacement of a lost task, if it has its image but does not serve yet."""
    live = [item for item in items if not item.task.stop]
    present = [item for item in live if not context.is_given_up(item)]
    if len(present) != 1 or len(live) == 1:
        return None
    attempt = context.latest_attempt(present[0])
    is_starting = attempt is not None and (
        attempt.state in (AttemptState.CREATING, AttemptState.STARTING)
        or (attempt.state is AttemptState.RUNNING and attempt.health is Health.STARTING)
    )
    return present[0] if is_starting else None


def find_project_wait(context: PlanningContext, key: ServiceKey, node_id: NodeId) -> Reason | None:
    """Return how long a service waits with its project's data on a node that is down.

    Elsewhere it could not reach that data, and a short outage would leave the project split. None:
    it does not wait, because the data has moved, the time is over, or it has a delay of its own.
    """
    snapshot, node = context.snapshot, context.node_observation(node_id)
    if node is None or not context.is_down(node_id) or node.is_leaving:
        return None
    awaited = with_data = list_awaited_members(snapshot, key, node_id)
    if not awaited and _keeps_state_in_one_container(context, key):
        awaited = [key]  # its successor would start empty
    if not awaited or snapshot.services[key].spec.dray.failover_delay_s is not None:
        return None
    if _has_project_failed_over(context, key.project, node_id, node.condition_since_unix_s):
        return None
    if with_data and node.is_host_up:  # the data stays, and the project may well be serving
        return reasons.HostStillResponds(context.node_name(node_id))
    cluster, ends = snapshot.cluster, []
    if with_data and node.host_silent_since_unix_s > node.condition_since_unix_s:
        ends.append(node.host_silent_since_unix_s + SILENCED_HOST_WAIT_S)
    has_cluster_delay = cluster.failover_delay_s or cluster.has_explicit_failover_delay
    for member in awaited:
        has_own_delay = snapshot.services[member].spec.dray.failover_delay_s is not None
        has_delay = has_own_delay or has_cluster_delay or node.cut_off_zone
        due_unix_s = context.failover_due_unix_s(node_id, member) or NO_TIME
        ends.append(due_unix_s if has_delay else due_unix_s + PROJECT_WAIT_S)
    return _describe_delay(context, node_id, max(ends))


def _describe_delay(
    context: PlanningContext, node_id: NodeId, due_unix_s: PlannerTime | None
) -> Reason | None:
    """Return the reason for a wait, unless it is over."""
    if due_unix_s is None or context.has_passed_else_wake_at(due_unix_s):
        return None
    due_date = context.observed.wall_clock.to_date(due_unix_s)
    return reasons.FailoverDelay(context.node_name(node_id), due_date)


def _has_project_failed_over(
    context: PlanningContext, project: str, node_id: NodeId, down_since_unix_s: PlannerTime
) -> bool:
    """Return whether one of a project's volumes has left a node since that went down."""
    return any(
        pin.project == project
        and any(copy.node_id == node_id for copy in pin.stale_copies)
        and context.locate_date(pin.since_unix_s) >= down_since_unix_s
        for pin in context.snapshot.volume_pins.values()
    )


def _keeps_state_in_one_container(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a service is a store or broker whose only state is in its one container."""
    record = context.snapshot.services.get(key)
    if record is None:
        return False
    mode, container = record.spec.mode, record.spec.task.container
    is_single = mode.kind is ServiceModeKind.REPLICATED and mode.replicas == 1
    if not is_single or has_data(container) or not is_store(container):
        return False
    return not list_service_pins(context.snapshot, key)


def awaits_handover(
    context: PlanningContext, key: ServiceKey, node_id: NodeId, *, stops_first: bool
) -> bool:
    """Return whether a service stays on a drained node for the move of its project's data.

    One that stops first waits until the data's services stop, so that the project pauses once. Any
    other waits only for the destination, which is not known in advance with several replicas, or
    in a rolling reboot. Nothing waits for a volume that has a problem because it cannot move.
    """
    snapshot, node = context.snapshot, context.node_observation(node_id)
    if node is None or node.condition is not NodeCondition.READY:
        return False
    if context.observed.node_checks is None:  # a preview shows the move that follows the wait
        return False
    is_rebooting = snapshot.reboot is not None and snapshot.reboot.is_running
    members = list_awaited_members(snapshot, key, node_id)
    pins = [pin for member in members for pin in list_service_pins(snapshot, member)]
    if stops_first and pins and list_preparing_moves(snapshot, pins[0]):
        return True
    if any(pin.is_held for pin in pins):
        return False
    for pin in pins:
        state = pin.replication
        if state and state.is_pooled and not (state.problem or pin.running_operation):
            holder_count = sum(map(context.is_schedulable, state.holders))
            if holder_count > 1 or (holder_count == 1 and (is_rebooting or stops_first)):
                return True
    return False


def list_failover_delays(context: PlanningContext, service: ServiceKey) -> Iterator[Reason]:
    """Yield a reason for each node that is down, and that the service still waits for."""
    if not context.snapshot.node_verdicts:
        return  # no node is down, so skip scanning the tasks
    slots = context.assigned_tasks.get(service, {}).values()
    writing = {wait.node for wait in list_share_waits(context, service)}
    for node_id in sorted({item.node_id for items in slots for item in items}):
        if context.node_name(node_id) in writing:
            continue  # that wait has no end, so the end of a delay would mislead
        due_unix_s = context.failover_due_unix_s(node_id, service)
        wait = find_project_wait(context, service, node_id)
        if reason := wait or _describe_delay(context, node_id, due_unix_s):
            yield reason


def list_share_waits(context: PlanningContext, key: ServiceKey) -> list[reasons.ShareInUse]:
    """Return a reason for each node that is down, and may still write to a service's share."""
    if not context.snapshot.node_verdicts:
        return []  # no node is down, so skip scanning the tasks
    waits = (
        reasons.ShareInUse(context.node_name(item.node_id), share)
        for items in context.assigned_tasks.get(key, {}).values()
        for item in items
        if context.is_down(item.node_id) and context.is_registered(item.node_id)
        if (share := context.find_share_in_use(item))
    )
    return list(dict.fromkeys(waits))


def list_singleton_waits(context: PlanningContext, key: ServiceKey) -> Iterator[Reason]:
    """Yield why no other task of a singleton may start yet, and until when."""
    for items in context.assigned_tasks.get(key, {}).values():
        for item in items:
            node = context.node_observation(item.node_id)
            if (
                node is not None
                and node.singleton_lease_expiry_unix_s
                and not node.has_singleton_lease_expired
            ):
                name = context.node_name(item.node_id)
                yield reasons.SingletonLease(
                    name, context.observed.wall_clock.to_date(node.singleton_lease_expiry_unix_s)
                )
