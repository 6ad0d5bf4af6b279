"""Provides the planning context: queries about nodes, tasks and revisions for one plan.

A `PlanningContext` holds the snapshot, the node reports, the time, and an index of the assigned
tasks. It makes no decisions, and a query never answers yes when the state is unknown.

`planning/rebalance` chooses and stores the moves. Here each named task leaves its node as in a
drain, within the same disruption budget, for the move's target node. If its replacement does not
run, the replacement is stopped instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from dray.cluster.node_messages import GRANT_S
from dray.model import (
    JOB_KINDS,
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    Availability,
    FaultKind,
    NodeCondition,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
    VolumeLoss,
)
from dray.names import IdFactory, NodeId, TaskId
from dray.scheduler.planning.reconcile.actions import ActionReason
from dray.scheduler.planning.reconcile.damage import find_corrupt_records, has_corrupt_assignment
from dray.scheduler.planning.reconcile.inputs.observed import (
    NetworkFileSystems,
    NodeObservation,
    ObservedState,
)
from dray.scheduler.planning.reconcile.inputs.shares import (
    find_written_share,
    writes_replicated_volume,
)
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask, TaskIndex
from dray.scheduler.planning.reconcile.node_checks import NodeNeed
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.kept_records import KeptTask
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import JobVerdict, MovesRecord
from dray.scheduler.store.core.snapshot import Snapshot

SINGLETON_FAILOVER_WAIT_S = (
    GRANT_S + 2.0
)  # the minimum wait for a singleton; 2 s allow for clock drift
ENGINE_UNRESPONSIVE_GRACE_S = 10.0  # a restart of the Docker Engine takes less

RELIEF_REASON: Final = "its node ran out of memory"

_REASON_BY_CONDITION: Final = {
    NodeCondition.ISOLATED: "no other node can reach it",
    NodeCondition.UNREACHABLE: "the leader cannot reach it",
    NodeCondition.STALLED: "it does not respond",
    NodeCondition.AGENT_DOWN: "its dray daemon is not running",
    NodeCondition.DOWN: "it is down",
    NodeCondition.UNKNOWN: "it is not connected to the leader",
}
_REASON_BY_BLOCKING_FAULT: Final = {
    FaultKind.DISK_FULL: "its disk is full",
    FaultKind.INODES_LOW: "its disk is running out of inodes",
    FaultKind.DOCKER_AWAY: "its Docker Engine does not respond",
}


class PlanningContext:
    """The input of one plan.

    Attributes:
        now_unix_s: Planner time, which never steps: for waits, ages and wake-ups.
        wall_unix_s: The leader's wall clock: for schedules, and for the dates in records.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        observed: ObservedState,
        wall_unix_s: float,
        ids: IdFactory,
        held: Mapping[ServiceKey, Mapping[int, list[AssignedTask]]] | None = None,
    ) -> None:
        """Index the assignments, unless `held` already does."""
        self.snapshot = snapshot
        self.observed = observed
        self.wall_unix_s = wall_unix_s
        self.now_unix_s = observed.wall_clock.to_planner_time(wall_unix_s)
        self.ids = ids
        self.wake_at_unix_s: PlannerTime | None = None
        self.current_project = ""  # the one being planned; empty: none
        self.projects_with_wakeup: set[str] = set()
        self.node_needs: set[NodeNeed] = set()
        self.assigned_tasks = TaskIndex(snapshot) if held is None else held
        self.corrupt_records = find_corrupt_records(snapshot)
        self.network_file_systems = NetworkFileSystems(observed)
        self._equivalence_cache: dict[
            tuple[ServiceKey, ServiceRevision, ServiceRevision], bool
        ] = {}
        self.departures_by_task = leaving_tasks(
            snapshot.moves, self.assigned_tasks, self.has_exited_or_is_lost
        )
        self._keeps_tasks_by_node: dict[NodeId, bool] = {}
        self._runs_by_job: dict[ServiceKey, list[ServiceRecord]] | None = None

    def locate_date(self, date_unix_s: float) -> PlannerTime:
        """Return the planner time of a record's date, so that a wait can be counted from it."""
        return self.observed.wall_clock.locate_past_date(date_unix_s, self.now_unix_s)

    def with_dates(self, attempt: ObservedAttempt) -> AttemptReport:
        """Return an attempt whose times can be compared with `wall_unix_s`."""
        return self.observed.wall_clock.with_dates(attempt)

    def request_wakeup_at(self, at_unix_s: PlannerTime) -> None:
        """Request the next plan of the project at that time at the latest."""
        self.projects_with_wakeup.add(self.current_project)
        if self.wake_at_unix_s is None or at_unix_s < self.wake_at_unix_s:
            self.wake_at_unix_s = at_unix_s

    def has_passed_else_wake_at(self, at_unix_s: PlannerTime) -> bool:
        """Return whether a time has come; if not, request a plan for then."""
        if self.now_unix_s < at_unix_s:
            self.request_wakeup_at(at_unix_s)
        return self.now_unix_s >= at_unix_s

    def new_task_id(self) -> TaskId:
        """Return the id of a new task."""
        return TaskId(self.ids.new())

    # ---- nodes

    def node_observation(self, node_id: NodeId) -> NodeObservation | None:
        """Return the reports of a node; None: it is unknown."""
        return self.observed.nodes.get(node_id)

    def node_name(self, node_id: NodeId) -> str:
        """Return a node's name, or its id if it is not registered."""
        record = self.snapshot.nodes.get(node_id)
        return record.name if record else node_id

    def is_registered(self, node_id: NodeId) -> bool:
        """Return whether a node is registered; otherwise it was removed permanently."""
        return node_id in self.snapshot.nodes

    def is_down(self, node_id: NodeId) -> bool:
        """Return whether a node is down."""
        node = self.node_observation(node_id)
        return node is not None and node.condition is NodeCondition.DOWN

    def failover_due_unix_s(self, node_id: NodeId, service: ServiceKey) -> PlannerTime | None:
        """Return when a service stops waiting for a node; None: the node is not down."""
        node = self.node_observation(node_id)
        if node is None or node.condition is not NodeCondition.DOWN:
            return None
        since_unix_s = node.condition_since_unix_s
        if verdict := self.snapshot.node_verdicts.get(node_id):  # it survives a change of leader
            stored_unix_s = self.observed.wall_clock.find_safe_start(verdict.down_since_unix_s)
            since_unix_s = min(since_unix_s, stored_unix_s)
        record = self.snapshot.services.get(service)
        if record is None or node.is_leaving:
            return since_unix_s
        return since_unix_s + self.snapshot.cluster.choose_failover_delay_s(
            record.spec.dray.failover_delay_s, is_zone_cut_off=bool(node.cut_off_zone)
        )

    def is_failover_due(self, node_id: NodeId, service: ServiceKey) -> bool:
        """Return whether a node has been down for a service's failover delay."""
        due_unix_s = self.failover_due_unix_s(node_id, service)
        return due_unix_s is not None and self.has_passed_else_wake_at(due_unix_s)

    def is_engine_unavailable(self, node_id: NodeId) -> bool:
        """Return whether a node's engine has not responded for `ENGINE_UNRESPONSIVE_GRACE_S`."""
        node = self.node_observation(node_id)
        since_unix_s = node.engine_unresponsive_since_unix_s if node is not None else NO_TIME
        return since_unix_s > 0 and self.has_passed_else_wake_at(
            since_unix_s + ENGINE_UNRESPONSIVE_GRACE_S
        )

    def is_disk_full(self, node_id: NodeId) -> bool:
        """Return whether a node reports that its disk is full."""
        node = self.node_observation(node_id)
        return node is not None and any(fault.kind is FaultKind.DISK_FULL for fault in node.faults)

    def is_isolated(self, node_id: NodeId) -> bool:
        """Return whether a node's peers cannot reach it."""
        node = self.node_observation(node_id)
        return node is not None and node.condition is NodeCondition.ISOLATED

    def is_drained(self, node_id: NodeId) -> bool:
        """Return whether tasks leave a node: it must be emptied, or its host shuts down."""
        node = self.node_observation(node_id)
        return (node is not None and node.is_shutting_down) or self.must_be_emptied(node_id)

    def must_be_emptied(self, node_id: NodeId) -> bool:
        """Return whether a user has drained a node, or it is leaving the cluster."""
        record, node = self.snapshot.nodes.get(node_id), self.node_observation(node_id)
        is_asked = record is not None and record.availability is Availability.DRAIN
        return is_asked or (node is not None and node.is_leaving)

    def keeps_tasks(self, node_id: NodeId) -> bool:
        """Return whether a node's condition, availability and disk let its tasks stay."""
        if node_id not in self._keeps_tasks_by_node:  # cached, because every task asks
            self._keeps_tasks_by_node[node_id] = self.is_registered(node_id) and not (
                self.is_down(node_id)
                or self.is_drained(node_id)
                or self.is_isolated(node_id)
                or self.is_disk_full(node_id)
            )
        return self._keeps_tasks_by_node[node_id]

    def has_current_reports(self, node_id: NodeId) -> bool:
        """Return whether a node is ready, and has reported all its tasks."""
        node = self.node_observation(node_id)
        return (
            node is not None
            and node.condition is NodeCondition.READY
            and node.has_reported_all_attempts
            and not (node.is_catching_up or node.engine_unresponsive_since_unix_s)
        )

    def is_schedulable(self, node_id: NodeId) -> bool:
        """Return whether a node may get new tasks."""
        return is_node_schedulable(self.snapshot, self.observed, node_id)

    # ---- tasks

    @cached_property
    def anonymous_data_slots(self) -> Mapping[ServiceKey, list[SlotKey]]:
        """The slots that may have data in an anonymous volume, by service."""
        nodes = self.observed.nodes.values()
        reported = {slot for node in nodes for slot, _ in node.anonymous_data}
        slots: dict[ServiceKey, list[SlotKey]] = {}
        for slot in sorted(reported.union(self.snapshot.database_pins)):
            slots.setdefault(slot.service_key, []).append(slot)
        return slots

    @cached_property
    def has_layer_findings(self) -> bool:
        """Whether any container is known to hold a database, or cannot be inspected."""
        return any(node.layers for node in self.observed.nodes.values())

    def is_started_by_user(self, task: KeptTask) -> bool:
        """Return whether a kept task's container runs with the leader's permission."""
        node = self.node_observation(task.node_id)
        return task.is_startable and node is not None and task.task_id in node.started_kept_tasks

    def list_kept_tasks(self, service: ServiceKey) -> Mapping[SlotKey, KeptTask]:
        """Return the stopped tasks of a service whose containers are kept."""
        return self._kept_tasks_by_service.get(service, {})

    @cached_property
    def _kept_tasks_by_service(self) -> dict[ServiceKey, dict[SlotKey, KeptTask]]:
        tasks: dict[ServiceKey, dict[SlotKey, KeptTask]] = {}
        for slot, task in sorted(self.snapshot.kept_tasks.items()):
            tasks.setdefault(slot.service_key, {})[slot] = task
        return tasks

    def latest_attempt(self, item: AssignedTask) -> ObservedAttempt | None:
        """Return the newest attempt of a task; None: unknown."""
        return self.observed.attempts.get(item.task.task_id)

    def is_given_up(self, item: AssignedTask, *, is_singleton: bool = False) -> bool:
        """Return whether a task is lost with its node, which is down or was removed.

        A task that should run is waited for during its service's failover delay. One that may still
        write to a share is waited for until its node returns or is removed.

        A singleton is lost only when its last lease has expired, whatever happened to its node: a
        node that was removed by force may have run it until then.
        """
        if self.is_registered(item.node_id):
            if is_singleton:
                return self.has_singleton_lease_expired(item.node_id)
            if not self.is_down(item.node_id) or self.find_share_in_use(item):
                return False
            return item.task.stop or self.is_failover_due(item.node_id, item.task.slot.service_key)
        verdict = self.snapshot.node_verdicts.get(item.node_id)
        if verdict is None or not is_singleton:
            return True
        removed_unix_s = verdict.down_since_unix_s or self.now_unix_s
        since_unix_s = self.observed.wall_clock.find_safe_start(removed_unix_s)
        return self.has_passed_else_wake_at(since_unix_s + SINGLETON_FAILOVER_WAIT_S)

    def find_share_in_use(self, item: AssignedTask) -> str:
        """Return the share for which a task must be known to have stopped; empty: there is none.

        A node that is cut off, or whose daemon has ended, goes on running its containers. That
        does not hold for a singleton or the writer of a replicated volume, which have leases.
        """
        snapshot, key = self.snapshot, item.task.slot.service_key
        newest = snapshot.services.get(key)
        record = snapshot.service_revision(key, item.task.service_revision) or newest
        if record is None or not (share := find_written_share(snapshot, record)):
            return ""
        is_released = (
            (newest or record).spec.dray.volume_loss is VolumeLoss.ACCEPT
            or self.has_reported_final_exit(item)
            or (record.spec.dray.singleton and self.has_singleton_lease_expired(item.node_id))
            or writes_replicated_volume(snapshot, record)
        )
        return "" if is_released else share

    def has_singleton_lease_expired(self, node_id: NodeId) -> bool:
        """Return whether a node has been unreachable for so long that its singletons stopped."""
        node = self.node_observation(node_id)
        return node is not None and node.has_singleton_lease_expired

    def has_exited_or_is_lost(self, item: AssignedTask, *, is_singleton: bool = False) -> bool:
        """Return whether a task is lost, or its end was reported and its node will not restart it.

        False if that is unknown.
        """
        return self.is_given_up(item, is_singleton=is_singleton) or self.has_reported_final_exit(
            item
        )

    def has_reported_final_exit(self, item: AssignedTask) -> bool:
        """Return whether a task's end was reported, and its node will not restart it."""
        attempt = self.latest_attempt(item)
        if attempt is None or attempt.next_attempt_unix_s > 0:
            return False
        return attempt.state in TERMINAL_ATTEMPT_STATES

    def is_task_serving(self, item: AssignedTask) -> bool:
        """Return whether a task was reported as running and healthy, on a node that is up."""
        return self.observed.is_task_serving(item.node_id, item.task.task_id)

    # ---- revisions

    def unfinished_runs_of(self, job: ServiceKey) -> list[ServiceRecord]:
        """Return the unfinished runs of a job."""
        if self._runs_by_job is None:  # built lazily, so only clusters with such jobs pay for it
            self._runs_by_job = {}
            for key, record in self.snapshot.services.items():
                if (run := record.spec.dray.run) is not None:
                    self._runs_by_job.setdefault(ServiceKey(key.project, run.job), []).append(
                        record
                    )
        return self._runs_by_job.get(job, [])

    def list_job_verdicts(self, service: ServiceKey) -> list[JobVerdict]:
        """Return the stored results of a service's slots."""
        return self._job_verdicts_by_service.get(service, [])

    @cached_property
    def _job_verdicts_by_service(self) -> dict[ServiceKey, list[JobVerdict]]:
        verdicts: dict[ServiceKey, list[JobVerdict]] = {}
        for slot, verdict in self.snapshot.job_verdicts.items():
            verdicts.setdefault(slot.service_key, []).append(verdict)
        return verdicts

    def are_revisions_equivalent(
        self, service: ServiceKey, one: ServiceRevision, other: ServiceRevision
    ) -> bool:
        """Return whether two revisions are equivalent, so that an update replaces no task.

        False if a revision is no longer kept.
        """
        if one == other:
            return True
        key = (service, min(one, other), max(one, other))
        if key not in self._equivalence_cache:
            find = self.snapshot.service_revision
            a, b = find(service, one), find(service, other)
            self._equivalence_cache[key] = (
                a is not None and b is not None and b.spec.keeps_tasks_of(a.spec)
            )
        return self._equivalence_cache[key]

    def matches_revision(self, item: AssignedTask, revision: ServiceRevision) -> bool:
        """Return whether a task need not be replaced by one of that revision.

        A task that an earlier restart policy left exited is replaced if the new policy restarts it.
        """
        service, task_revision = item.task.slot.service_key, item.task.service_revision
        if task_revision == revision:
            return True
        if not self.are_revisions_equivalent(service, task_revision, revision):
            return False
        attempt, record = (
            self.latest_attempt(item),
            self.snapshot.service_revision(service, revision),
        )
        if attempt is None or record is None or not self.has_reported_final_exit(item):
            return True
        is_success = attempt.state is AttemptState.COMPLETED
        has_exited = is_success or attempt.state is AttemptState.FAILED
        is_job = record.spec.mode.kind in JOB_KINDS
        earlier = self.snapshot.service_revision(service, task_revision) or record
        old, new = (
            r.spec.task.restart.always_restarts(is_success=is_success) for r in (earlier, record)
        )
        # If the old policy restarts it too, it is `docker stop` that has left it exited.
        return is_job or not has_exited or old or not new


@dataclass(frozen=True, slots=True)
class TaskDeparture:
    """Why a task leaves its node, and where its successor goes; None: it gets none."""

    reason: ActionReason
    to_node: NodeId | None = None


def moving_slots(moves: MovesRecord | None) -> list[SlotKey]:
    """Return the slots whose tasks are being moved."""
    return [move.slot for move in moves.run.moves] if moves and moves.run else []


def describe_reason(moves: MovesRecord | None, slot: SlotKey, reason: ActionReason) -> str:
    """Return the reason of an action for users; a move for memory is planned as a rebalancing."""
    if reason is ActionReason.REBALANCED and is_relief(moves, slot):
        return RELIEF_REASON
    return reason.value


def is_relief(moves: MovesRecord | None, slot: SlotKey) -> bool:
    """Return whether a slot is being moved because its node ran out of memory."""
    if not (moves and moves.run):
        return False
    task_ids = {move.task_id for move in moves.run.moves if move.slot == slot}
    return any(move.task_id in task_ids for move in moves.reliefs)


def leaving_tasks(
    moves: MovesRecord | None,
    held: Mapping[ServiceKey, Mapping[int, list[AssignedTask]]],
    has_ended: Callable[[AssignedTask], bool],
) -> dict[TaskId, TaskDeparture]:
    """Return the tasks that leave their nodes.

    Args:
        moves: The moves as stored, or None.
    """
    leaving: dict[TaskId, TaskDeparture] = {}
    for move in moves.run.moves if moves and moves.run else ():
        if move.is_with_data:
            continue
        items = held.get(move.slot.service_key, {}).get(move.slot.slot, ())
        live = [item for item in items if not item.task.stop]
        if not any(item.task.task_id == move.task_id and not has_ended(item) for item in live):
            continue
        if move.is_given_up:
            others = (item.task.task_id for item in live if item.task.task_id != move.task_id)
            leaving.update(dict.fromkeys(others, TaskDeparture(ActionReason.MOVE_FAILED)))
        else:
            leaving[move.task_id] = TaskDeparture(ActionReason.REBALANCED, move.to_node)
    return leaving


def is_node_schedulable(snapshot: Snapshot, observed: ObservedState, node_id: NodeId) -> bool:
    """Return whether a node may get new tasks, by its condition, availability and faults."""
    record = snapshot.nodes.get(node_id)
    is_active = record is not None and record.availability is Availability.ACTIVE
    return is_active and not not_ready_reason(snapshot, observed, node_id)


def not_ready_reason(snapshot: Snapshot, observed: ObservedState, node_id: NodeId) -> str:
    """Return why a node could not take new tasks even if it were active; empty: it could."""
    node = observed.nodes.get(node_id)
    if node is None:
        return _REASON_BY_CONDITION[NodeCondition.UNKNOWN]
    if node.condition is not NodeCondition.READY:
        return _REASON_BY_CONDITION[node.condition]
    if node.is_leaving:
        return "it is leaving the cluster"
    if node.is_shutting_down:
        return "its host is shutting down"
    if node.unreadable_report_error:
        return "the leader cannot read its reports"
    if has_corrupt_assignment(snapshot, node_id):
        return "its stored assignment cannot be read"
    for fault in node.faults:
        if reason := _REASON_BY_BLOCKING_FAULT.get(fault.kind):
            return reason
    return ""


def list_blocking_faults(node: NodeObservation) -> frozenset[FaultKind]:
    """Return a node's faults that plans depend on; overload and network faults are not."""
    return frozenset(fault.kind for fault in node.faults if fault.kind in _REASON_BY_BLOCKING_FAULT)
