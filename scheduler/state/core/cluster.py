"""Builds the API's task, service, project and node objects from stored and observed state.

Only the leader has observations: without one every task is *unknown*, never "not running". Reports
of a node that has lost its stream are stale, so its tasks are unknown as well, with the node's
condition as the reason. So are those of a node whose Docker Engine does not respond.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.crash_loops import is_looping, required_stable_uptime_s, restart_count
from dray.cluster.default_addresses import bind_ports, choose_default_address
from dray.cluster.node_messages import PullProgress
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    Health,
    IngressScheme,
    NodeCapacity,
    NodeCondition,
    NodeRecord,
    PublishedPort,
    RestartCondition,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
    StoreRevision,
    TaskAssignment,
    TaskUsage,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.reason_text import describe, describe_all
from dray.scheduler.planning.reasons import (
    ConfirmationPending,
    FailoverDelay,
    HostStillResponds,
    OutcomeUnknown,
    OverlapDoesNotFit,
    Reason,
    ShareInUse,
    needs_volume_recovery,
)
from dray.scheduler.planning.reconcile import (
    AssignedTask,
    NodeObservation,
    ObservedState,
    TaskIndex,
)
from dray.scheduler.planning.rollout.advance import LAST_WATCH_S, is_update_paused, target_revision
from dray.scheduler.planning.wall_clock import WallClock
from dray.scheduler.state.core.blockers import (
    describe_dead_dependency,
    describe_stuck_runs,
    drain_blockers,
    is_queued,
    list_awaited_jobs,
)
from dray.scheduler.state.core.canary import canary_message, canary_status, traffic_percent
from dray.scheduler.state.core.confirmations import assess_ports, describe_unconfirmed_routes
from dray.scheduler.state.core.ingress.status import describe_failure
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.warnings import (
    crash_warning,
    describe_condition,
    stale_reports_reason,
    unsuitable_node_warning,
)
from dray.scheduler.store.core.keys import node_key, project_key, service_key
from dray.scheduler.store.core.records import JobVerdict, RolloutVerdict
from dray.scheduler.store.core.releases import get_release_number
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ConditionCount,
    JobResult,
    Node,
    Project,
    ResourceEstimate,
    Rollout,
    RolloutState,
    Service,
    SlotState,
    SlotStateCount,
    Task,
)

TASK_URLS_MAX: Final = 4  # each task of a page repeats them
PROBLEMS_MAX: Final = 10
SUMMARY_PORTS_MAX: Final = 51  # in a project summary: lists show 50, and that there are more
NEVER_UNIX_S: Final = float("inf")
_PORT_OVERHEAD_BYTES: Final = 32  # per port in a response, without its strings
_MB: Final = 1_000_000  # as registries and `docker pull` count
HEALTH_PENDING_REASON: Final = "its health check has not succeeded yet"
_CONNECTED_CONDITIONS: Final = frozenset({NodeCondition.READY, NodeCondition.ISOLATED})
# The default reason for each condition.
_CONDITION_REASONS: Final[Mapping[NodeCondition, str]] = {
    NodeCondition.READY: "",
    NodeCondition.ISOLATED: "it is connected to the leader, but no other node reaches it",
    NodeCondition.UNREACHABLE: "the leader no longer reaches it, but other nodes do",
    NodeCondition.STALLED: "its kernel accepts connections, but the daemon does not respond",
    NodeCondition.AGENT_DOWN: "its daemon has stopped, or the host is rebooting",
    NodeCondition.DOWN: "neither the leader nor any other node reaches it",
    NodeCondition.UNKNOWN: "it is not connected to the leader, which cannot tell yet if it is down",
}
_NON_RESTARTING_CONDITIONS: Final = frozenset({RestartCondition.NONE, RestartCondition.ON_FAILURE})
_REPLICATED_KINDS: Final = frozenset({ServiceModeKind.REPLICATED, ServiceModeKind.REPLICATED_JOB})
_SlotSummary = tuple[SlotState, bool, AttemptReport | None]  # with whether it is in a crash loop


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The cluster state at one moment, from which API responses are built.

    Attributes:
        task_index: The assigned tasks of that snapshot.
        leader_state: The leader's in-memory state; None: there is no leader, or it does not
            respond.
        now_unix_s: Wall clock, seconds.
    """

    snapshot: Snapshot
    task_index: TaskIndex
    leader_state: LeaderState | None = None
    now_unix_s: float = 0.0

    @property
    def wall_clock(self) -> WallClock:
        """Converts observed times and stored timers to dates, which all views have."""
        if self.leader_state is None:
            return WallClock(self.snapshot.clock_ahead_ms / 1000)
        return self.leader_state.observed.wall_clock

    # --- tasks ---

    def task_view(self, held: AssignedTask, *, with_usage: bool = False) -> Task:
        """Return the API's view of one task."""
        task = held.task
        node = self.snapshot.nodes.get(held.node_id)
        report = self._attempt_report(held)
        state, reason = self._state_and_reason(held, report)
        usage = self._task_usage(task.task_id) if with_usage else None
        record = self._service_record_of(task)
        newest = self.snapshot.services.get(task.slot.service_key)  # routes change in place
        revision = self._newest_equivalent_revision(task)
        running = self.snapshot.service_revision(task.slot.service_key, ServiceRevision(revision))
        return Task(
            task.slot,
            state,
            task.task_id,
            held.node_id,
            node.name if node else "",
            task.service_revision,
            task.epoch,
            record.spec.task.container.image.reference if record else "",
            report,
            self._reason_with_warnings(held, report, state, reason),
            task.stop,
            usage,
            revision,
            self.bind_ports_on(
                held.node_id, task.slot.project, record.spec.ports if record else ()
            ),
            traffic_percent(self.snapshot, task.slot.service_key, task.service_revision),
            is_unheard=self.leader_state is not None
            and held.node_id in self.leader_state.silent_nodes,
            is_crash_looping=self._is_crash_looping(held, report, state),
            urls=_list_urls(newest) if newest else (),
            commit=running.code_commit if running else None,
            is_up_to_date=bool(running and newest and running.revision == newest.revision),
        )

    def _is_crash_looping(
        self, assigned: AssignedTask, report: AttemptReport | None, state: SlotState
    ) -> bool:
        if report is None or not report.short_runs_s or assigned.task.stop:
            return False
        return state is not SlotState.UNKNOWN and is_looping(report, self.now_unix_s)

    def _reason_with_warnings(
        self, assigned: AssignedTask, report: AttemptReport | None, state: SlotState, reason: str
    ) -> str:
        """Return the reason of a task with its recent crashes, and what is wrong with its node."""
        if (
            self.leader_state is None
            or report is None
            or assigned.task.stop
            or state is SlotState.UNKNOWN
        ):
            return reason
        if report.short_runs_s and (state is SlotState.RUNNING or not reason):
            earlier = self.list_earlier_attempts(assigned.task.task_id)
            reason = crash_warning(report, earlier, self.now_unix_s) or reason
        record = self.snapshot.services.get(assigned.task.slot.service_key)
        node, observation = (
            self.snapshot.nodes.get(assigned.node_id),
            self._node_observation(assigned.node_id),
        )
        if record is None or node is None or observation is None:
            return reason
        warning = unsuitable_node_warning(record.spec, node, observation)
        return f"{reason}; {warning}" if reason and warning else reason or warning

    def _task_usage(self, task_id: TaskId) -> TaskUsage | None:
        """Return a task's resource usage, including its ingress request rate."""
        usage = self.leader_state.usage.get(task_id) if self.leader_state else None
        if usage is None or self.leader_state is None:
            return None
        traffic = self.leader_state.traffic
        per_s = traffic.per_second(traffic.tasks.get(task_id, 0))
        return replace(usage, requests_millis=round(1000 * per_s)) if per_s else usage

    def _newest_equivalent_revision(self, task: TaskAssignment) -> int:
        """Return the newest revision that leaves a task as it is."""
        key, revision = task.slot.service_key, task.service_revision
        newest = self.snapshot.services.get(key)
        is_newest = (
            newest is not None
            and newest.revision != revision
            and self._is_up_to_date(key, revision)
        )
        return newest.revision if newest is not None and is_newest else revision

    def _image_of(self, task: TaskAssignment) -> str:
        record = self._service_record_of(task)
        return record.spec.task.container.image.reference if record else ""

    def _service_record_of(self, task: TaskAssignment) -> ServiceRecord | None:
        """Return the revision that a task runs, or the newest if that one is not kept."""
        key = task.slot.service_key
        record = self.snapshot.service_revision(key, task.service_revision)
        return record or self.snapshot.services.get(key)

    def _is_up_to_date(self, key: ServiceKey, revision: int) -> bool:
        """Return whether tasks of a revision match the service's desired spec.

        A newer revision that changes only numbers or policies leaves them as they are.
        """
        newest = self.snapshot.services.get(key)
        record = self.snapshot.service_revision(key, ServiceRevision(revision))
        if newest is None or record is None:
            return False
        return newest.spec.keeps_tasks_of(record.spec) and not newest.awaits_restart(revision)

    def tasks_of(
        self, key: ServiceKey, *, with_ended: bool = False, with_usage: bool = False
    ) -> list[Task]:
        """Return the tasks of a service by slot, and slots that have none yet."""
        slots = self.slots_of(key, with_ended=with_ended)
        return [self.slot_view(slot, with_usage=with_usage) for slot in slots]

    def slots_of(
        self, key: ServiceKey, *, with_ended: bool = False
    ) -> list[AssignedTask | SlotKey]:
        """Return the tasks of a service, and its slots that have none yet, by slot."""
        assigned_tasks = self.task_index.tasks_of_service(key)
        slots: list[AssignedTask | SlotKey] = [
            assigned
            for assigned in assigned_tasks
            if with_ended or not self._is_excluded_from_service(assigned)
        ]
        live = {assigned.task.slot.slot for assigned in assigned_tasks if not assigned.task.stop}
        vacant = [number for number in self._desired_slots(key) if number not in live]
        if vacant:
            slots += [SlotKey(key.project, key.service, number) for number in vacant]
            slots.sort(key=_slot_number)
        return slots

    def slot_view(self, slot: AssignedTask | SlotKey, *, with_usage: bool = False) -> Task:
        """Return the API's view of one item of `slots_of`."""
        if isinstance(slot, AssignedTask):
            return self.task_view(slot, with_usage=with_usage)
        return self._vacant_slot_view(slot)

    def bind_ports_on(
        self, node_id: NodeId, project: str, ports: tuple[PublishedPort, ...]
    ) -> tuple[PublishedPort, ...]:
        """Return a project's ports with the addresses that they have on a node."""
        node = self._node_observation(node_id) if ports else None
        address = choose_default_address(project, node.default_port_address) if node else ""
        return bind_ports(ports, address)

    def ports_of(self, slot: AssignedTask | SlotKey) -> tuple[PublishedPort, ...]:
        """Return the ports that one of `slots_of` has in replies."""
        if isinstance(slot, AssignedTask):
            record = self._service_record_of(slot.task)
            return record.spec.ports if record else ()
        return self.snapshot.services[slot.service_key].spec.ports

    def count_slots(self, keys: Iterable[ServiceKey]) -> tuple[SlotStateCount, ...]:
        """Return the number of slots of some services in each state that occurs."""
        return _count_by_state(slot for key in keys for slot in self._slot_summaries(key))

    def count_replicas(self, key: ServiceKey) -> tuple[int, int, int]:
        """Return how many replicas of a service should run, are ready, and are in an unknown state.

        Replicas that have completed, or are scaled to zero, are none of these.
        """
        slots = ready = unknown = resting = 0
        for state, _, report in self._slot_summaries(key):
            slots += state is not SlotState.STOPPING
            unknown += state is SlotState.UNKNOWN
            resting += state is SlotState.COMPLETED
            if state is SlotState.RUNNING and report is not None:
                ready += report.health is not Health.STARTING
        mode = self.snapshot.services[key].spec.mode
        desired = mode.replicas if mode.kind in _REPLICATED_KINDS else slots
        return max(0, desired - resting), ready, unknown

    def _slot_summaries(self, key: ServiceKey) -> Iterator[_SlotSummary]:
        """Yield what `tasks_of` would, without the cost of making its replies."""
        live = set()
        for assigned in self.task_index.tasks_of_service(key):
            if not assigned.task.stop:
                live.add(assigned.task.slot.slot)
            if not self._is_excluded_from_service(assigned):
                report = self._attempt_report(assigned)
                state = self._state_and_reason(assigned, report)[0]
                yield state, self._is_crash_looping(assigned, report, state), report
        for number in self._desired_slots(key):
            if number not in live:
                yield (
                    self._vacant_slot_view(SlotKey(key.project, key.service, number)).state,
                    False,
                    None,
                )

    def _desired_slots(self, key: ServiceKey) -> Iterable[int]:
        """Return the slots that a service should have.

        A global service has the slots of its tasks, so only those that restart in place are
        returned; for a global job those that have ended, since their tasks are forgotten.
        """
        record = self.snapshot.services.get(key)
        if record is None or record.spec.dray.schedule:  # then only its runs have tasks
            return ()
        if uncreated := self.snapshot.list_uncreated_slots(record):
            return uncreated
        if record.spec.mode.kind in _REPLICATED_KINDS or record.spec.is_stopped:
            return range(1, record.spec.mode.replicas + 1)
        kept = {slot.slot for slot in self.snapshot.kept_tasks if slot.service_key == key}
        ended = (slot for slot in self.snapshot.job_verdicts if slot.service_key == key)
        return sorted(kept.union(slot.slot for slot in ended if self._job_verdict(slot)))

    def _vacant_slot_view(self, slot: SlotKey) -> Task:
        """Return a slot without a task: it waits for one, or its job has ended."""
        record = self.snapshot.services[slot.service_key]
        state, reason = SlotState.PENDING, ""
        verdict = self._job_verdict(slot)
        if verdict is not None:
            record = self._find_revision_of_result(verdict) or record
            is_done = verdict.exit_code == 0
            state = SlotState.COMPLETED if is_done else SlotState.FAILED
            reason = verdict.reason or f"ended with exit code {verdict.exit_code}"
        return Task(
            slot,
            state,
            service_revision=record.revision,
            image=record.spec.task.container.image.reference,
            reason=reason or self._pending_reason(slot),
            is_queued=verdict is None and is_queued(self, slot),
            runs_revision=record.revision,
            ports=record.spec.ports,
            job_result=_job_result_view(verdict) if verdict else None,
            urls=_list_urls(record),
        )

    def _job_verdict(self, slot: SlotKey) -> JobVerdict | None:
        """Return how a slot ended; None: it did not, or for an earlier version of its service."""
        verdict = self.snapshot.job_verdicts.get(slot)
        key = slot.service_key
        record = self.snapshot.services.get(key)
        if verdict is None or record is None:
            return None
        is_restarted = record.spec.task.restart.always_restarts(is_success=False)
        if verdict.exit_code and is_restarted and record.spec.mode.kind not in JOB_KINDS:
            return None  # its policy has changed, or it is a job no longer
        return verdict if self._find_revision_of_result(verdict) else None

    def _find_revision_of_result(self, verdict: JobVerdict) -> ServiceRecord | None:
        """Return the revision that a result stands for; None: its slot is to run another one."""
        key = verdict.slot.service_key
        record, rollout = self.snapshot.services[key], self.snapshot.rollouts.get(key)
        ran = self.snapshot.service_revision(key, verdict.service_revision)
        target = self.snapshot.service_revision(key, target_revision(record, rollout)) or record
        if target.awaits_restart(verdict.service_revision):
            return None
        if ran is not None and target.spec.keeps_tasks_of(ran.spec):
            return target
        return ran if is_update_paused(record, rollout) else None

    def _pending_reason(self, slot: SlotKey) -> str:
        if self.leader_state is None:
            return "there is no leader to place it"
        if reason := self.leader_state.pending_reasons.get(slot):
            return describe(reason)
        if notes := self._get_planning_notes(slot.service_key):
            return describe_all(notes)
        is_taken = any(
            assigned.task.slot == slot
            for assigned in self.task_index.tasks_of_service(slot.service_key)
        )
        if is_taken:
            return "waits for the previous container to stop"
        return "waits for a node"

    def _attempt_report(self, assigned: AssignedTask) -> AttemptReport | None:
        if self.leader_state is None:
            return None
        observed = self.leader_state.observed
        report = observed.attempts.get(assigned.task.task_id)
        return observed.wall_clock.with_dates(report) if report else None

    def list_earlier_attempts(self, task_id: TaskId) -> tuple[AttemptReport, ...]:
        """Return a task's earlier attempts with their dates, newest first."""
        earlier = self.leader_state.earlier_attempts.get(task_id, ()) if self.leader_state else ()
        return tuple(map(self.wall_clock.with_dates, earlier))

    def _node_observation(self, node_id: NodeId) -> NodeObservation | None:
        return self.leader_state.observed.nodes.get(node_id) if self.leader_state else None

    def _is_excluded_from_service(self, assigned: AssignedTask) -> bool:
        """Return whether a task is still assigned, but no longer counts for its service.

        It was told to stop and has ended, or it belongs to a global service on a node that is down.
        """
        observation = self._node_observation(assigned.node_id)
        if observation is not None and observation.condition is NodeCondition.DOWN:
            record = self.snapshot.services.get(assigned.task.slot.service_key)
            if record is not None and record.spec.mode.kind in GLOBAL_KINDS:
                return True
        report = self._attempt_report(assigned)
        return assigned.task.stop and report is not None and report.state in TERMINAL_ATTEMPT_STATES

    def _state_and_reason(
        self, assigned: AssignedTask, report: AttemptReport | None
    ) -> tuple[SlotState, str]:
        """Return the state of a task, and the reason."""
        if self.leader_state is None:
            return SlotState.UNKNOWN, "no leader is connected to the nodes"
        observation = self._node_observation(assigned.node_id)
        if observation is None or observation.condition not in _CONNECTED_CONDITIONS:
            return SlotState.UNKNOWN, self._describe_node_condition(assigned.node_id, observation)
        if observation.is_catching_up and not observation.has_reported_all_attempts:
            return SlotState.UNKNOWN, "its node's daemon has restarted, and has yet to report it"
        if (observation.faults or observation.unreadable_report_error) and not _is_known_down(
            report
        ):
            node = self.snapshot.nodes.get(assigned.node_id)
            if reason := stale_reports_reason(node.name if node else assigned.node_id, observation):
                return SlotState.STOPPING if assigned.task.stop else SlotState.UNKNOWN, reason
        if assigned.task.stop:
            return SlotState.STOPPING, report.reason if report else ""
        if report is None:
            return SlotState.STARTING, "waits for its node to start it"
        state = _slot_state_from_report(report)
        is_starting = state is SlotState.STARTING
        pull = (
            self._pending_image_pull(assigned.node_id, self._image_of(assigned.task), report)
            if is_starting
            else None
        )
        return state, _describe_pull(pull) if pull else report.reason

    def _pending_image_pull(
        self, node_id: NodeId | None, image: str, report: AttemptReport | None
    ) -> PullProgress | None:
        """Return the pull that a starting task waits for; None: its report tells more.

        If the last pull failed, its reason is shown until the next one has received bytes.
        """
        if self.leader_state is None or node_id is None or report is None:
            return None
        if report.state is not AttemptState.PULLING:
            return None
        pulls = self.leader_state.image_pulls.get(node_id, ())
        pull = next(
            (
                progress
                for progress in pulls
                if image in (progress.reference, _reference_without_digest(progress))
            ),
            None,
        )
        return pull if pull and (pull.done_bytes or not report.reason) else None

    def _describe_node_condition(self, node_id: NodeId, observation: NodeObservation | None) -> str:
        record = self.snapshot.nodes.get(node_id)
        if record is None:
            return "its node was removed"
        condition = observation.condition if observation else NodeCondition.UNKNOWN
        return describe_condition(record.name, condition)

    # --- services and projects ---

    def service_view(self, record: ServiceRecord) -> Service:
        """Return the API's view of one service.

        Args:
            record: Its newest revision, or an older one that is asked for by number.
        """
        key = ServiceKey(record.project, record.spec.name)
        tasks = self.tasks_of(key)
        rollout = self._rollout_view(key, tasks)
        is_rolling = rollout is not None and rollout.state is RolloutState.RUNNING
        is_rolling &= self._desired_count(key, tasks) > 0  # without a slot it stands still
        converged_unix_s = self._converged_at_unix_s(key, tasks)
        is_watched = self.now_unix_s < converged_unix_s < NEVER_UNIX_S
        stuck = describe_stuck_runs(self.snapshot, record, self.tasks_of, self.now_unix_s)
        blockers = drain_blockers(self.snapshot, self.leader_state, tasks)
        if is_rolling and not blockers:
            blockers = self._blocked_update_reasons(key, tasks)
        observed = self.leader_state.observed if self.leader_state else ObservedState()
        unrouted = describe_unconfirmed_routes(self.snapshot, observed, self.task_index, key)
        ports = assess_ports(self.snapshot, observed, key, tasks, self.now_unix_s)
        # A rollout may be rolled back until the leader has completed it.
        is_converged = converged_unix_s <= self.now_unix_s and not is_rolling
        is_converged &= ports.is_published and not unrouted
        blocked = ports.blocked_reason or next(filter(unrouted.get, unrouted), "")
        closed = [task for task in tasks if task.observed and task.observed.awaits_ports]
        if not is_rolling and all(self._is_up_to_date(key, t.service_revision) for t in closed):
            blocked = blocked or next(
                (t.reason for t in closed if t.state is SlotState.UNHEALTHY), ""
            )
        blocked = "" if is_converged else blocked or describe_dead_dependency(self, key)
        others = (*blockers, *ports.problems, *unrouted, *stuck)
        problems = (*self._lost_node_notes(key, tasks), *self._problem_reasons(tasks), *others)
        problems += tuple(self._certificate_problems(record))
        return Service(
            record,
            _count_by_state((task.state, task.is_crash_looping, task.observed) for task in tasks),
            self._desired_count(key, tasks),
            is_converged,
            rollout,
            problems[:PROBLEMS_MAX],
            converged_unix_s if is_watched else 0.0,
            0 if is_rolling else self.count_failed_slots(key, tasks),
            blocked,
            ports.lacking_count,
            ResourceEstimate(*find_need(self.snapshot, key, record.spec)[:3]),
            awaits_ports=bool(closed),
            has_only_port_problems=len(problems) == len(ports.problems),
            awaited_jobs=list_awaited_jobs(self, key),
        )

    def _blocked_update_reasons(self, key: ServiceKey, tasks: list[Task]) -> list[str]:
        """Return why an update does not go on, once for each reason."""
        if self.leader_state is None:
            return []
        notes = self._get_planning_notes(key)
        if any(isinstance(note, ConfirmationPending) for note in notes):
            return [describe_all(notes)]
        pending = self.leader_state.pending_reasons
        kept = (SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.FAILED)
        reasons = (pending.get(task.slot) for task in tasks if task.state in kept)
        texts = dict.fromkeys(describe(reason) for reason in dict.fromkeys(reasons) if reason)
        return [f"the update waits: {text}" for text in texts]

    def _get_planning_notes(self, key: ServiceKey) -> tuple[Reason, ...]:
        notes = self.leader_state.planning_notes if self.leader_state else {}
        return notes.get(f"{key.project}/{key.service}", ())

    def _lost_node_notes(self, key: ServiceKey, tasks: list[Task]) -> tuple[str, ...]:
        """Return the leader's note on tasks that wait for a lost node: its volumes, or a delay."""
        notes = self._get_planning_notes(key)
        is_about_node = any(
            isinstance(note, FailoverDelay | HostStillResponds | OutcomeUnknown | ShareInUse)
            or needs_volume_recovery(note)
            for note in notes
        )
        is_waiting = is_about_node and any(task.state is SlotState.UNKNOWN for task in tasks)
        return (describe_all(notes),) if is_waiting else ()

    def _problem_reasons(self, tasks: list[Task]) -> list[str]:
        """Return the reasons of slots that are not in the desired state; pulls come last.

        If several nodes pull one image, only the pull with the most bytes remaining is reported.
        """
        others: list[Task] = []
        pulls: dict[str, PullProgress] = {}
        for task in tasks:
            is_starting = task.state is SlotState.STARTING
            pull = (
                self._pending_image_pull(task.node_id, task.image, task.observed)
                if is_starting
                else None
            )
            if pull is None:
                others.append(task)
            else:
                pulls[task.image] = max(pulls.get(task.image, pull), pull, key=_remaining_bytes)
        return [*_problem_reasons(others), *map(_describe_pull, pulls.values())]

    def count_failed_slots(self, key: ServiceKey, tasks: list[Task]) -> int:
        """Return how many slots have failed and will not be restarted."""
        record = self.snapshot.services.get(key)
        if record is None or record.spec.mode.kind not in JOB_KINDS:
            failed = (task for task in tasks if _has_failed_permanently(task, record))
            return sum(self._is_up_to_date(key, task.service_revision) for task in failed)
        slots = (SlotKey(key.project, key.service, number) for number in self._desired_slots(key))
        verdicts = map(self._job_verdict, slots)
        return sum(verdict is not None and verdict.exit_code != 0 for verdict in verdicts)

    def has_service_failed(self, key: ServiceKey) -> bool:
        """Return whether all tasks of a service have exited permanently, and one has failed."""
        reports = [
            self._attempt_report(assigned)
            for assigned in self.task_index.tasks_of_service(key)
            if not assigned.task.stop
        ]
        final_states = [
            report.state
            for report in reports
            if report and report.state in TERMINAL_ATTEMPT_STATES and not report.next_attempt_unix_s
        ]
        if len(final_states) < len(reports):
            return False
        # A failed task that had to leave its node has left only its result.
        slots = (slot for slot in self.snapshot.job_verdicts if slot.service_key == key)
        return any(end is not AttemptState.COMPLETED for end in final_states) or any(
            result is not None and result.exit_code for result in map(self._job_verdict, slots)
        )

    def has_ended_replica(self, key: ServiceKey) -> bool:
        """Return whether a replica of a service that is no job has ended, and is not restarted."""
        is_job = self.snapshot.services[key].spec.mode.kind in JOB_KINDS
        return not is_job and any(map(self._has_slot_ended, self.slots_of(key)))

    def has_service_ended(self, record: ServiceRecord) -> bool:
        """Return whether a revision is the newest, and all its slots have exited permanently."""
        key = ServiceKey(record.project, record.spec.name)
        newest = self.snapshot.services.get(key)
        is_newest = newest is not None and newest.revision == record.revision
        slots = self.slots_of(key) if is_newest else []
        return bool(slots) and all(map(self._has_slot_ended, slots))

    def _has_slot_ended(self, slot: AssignedTask | SlotKey) -> bool:
        if not isinstance(slot, AssignedTask):
            return self._job_verdict(slot) is not None
        if (report := self._attempt_report(slot)) is None:  # only the leader has reports
            return self._job_verdict(slot.task.slot) is not None
        is_final = not (report.next_attempt_unix_s or report.is_asleep)
        return is_final and report.state in TERMINAL_ATTEMPT_STATES

    def _certificate_problems(self, record: ServiceRecord) -> list[str]:
        """Return why host names of a service have no certificate, or will soon have none."""
        routes = (
            route for route in record.spec.dray.ingress if route.scheme is IngressScheme.HTTPS
        )
        hosts = dict.fromkeys(host for route in routes for host in route.hosts)
        keys = (self.snapshot.ingress_keys.get(host) for host in hosts)
        return [describe_failure(key) for key in keys if key and key.problem]

    def _rollout_view(self, key: ServiceKey, tasks: list[Task]) -> Rollout | None:
        """Return the progress of a service's last rollout; None: there never was one."""
        verdict = self.snapshot.rollouts.get(key)
        if verdict is None:
            return None
        updated = sum(
            is_ready(task) and self._is_up_to_date(key, task.service_revision)
            for task in tasks
            if task.task_id is not None
        )
        observed = self.leader_state.observed if self.leader_state else None
        canary = canary_status(self.snapshot, verdict, observed)
        misfits = (
            f"both do not fit ({note.refusal.value})"
            for note in self._get_planning_notes(key)
            if isinstance(note, OverlapDoesNotFit)
        )
        return Rollout(
            verdict.state,
            verdict.from_revision,
            verdict.to_revision,
            updated,
            self._desired_count(key, tasks),
            len(verdict.failed_slots),
            verdict.started_unix_s,
            verdict.message or (canary_message(verdict, canary) if canary else ""),
            canary,
            verdict.stop_first_reason or next(misfits, ""),
        )

    def _desired_count(self, key: ServiceKey, tasks: list[Task]) -> int:
        record = self.snapshot.services.get(key)
        if record is None or record.spec.dray.schedule or record.spec.is_stopped:
            return 0
        if record.spec.mode.kind in _REPLICATED_KINDS:
            return record.spec.mode.replicas
        return len({task.slot for task in tasks if not task.is_stopping})

    def _converged_at_unix_s(self, key: ServiceKey, tasks: list[Task]) -> float:
        """Return since when every slot is in the desired state, with no surplus task left.

        In the future: tasks must only run until then. `NEVER_UNIX_S`: more than that is missing.
        """
        record = self.snapshot.services.get(key)
        if record is None or self.leader_state is None:
            return NEVER_UNIX_S
        # An ended task counts as a user of its volumes until the leader has forgotten it.
        if any(assigned.task.stop for assigned in self.task_index.tasks_of_service(key)):
            return NEVER_UNIX_S
        is_counted = record.spec.mode.kind in _REPLICATED_KINDS or record.spec.is_stopped
        if not tasks and not is_counted and self._may_still_get_tasks(key):
            return NEVER_UNIX_S
        if record.spec.mode.kind in JOB_KINDS:
            is_done = all(
                task.state is SlotState.COMPLETED
                and (task.task_id is None or self._is_up_to_date(key, task.service_revision))
                for task in tasks
            )
            return 0.0 if is_done else NEVER_UNIX_S
        slots = [task.slot for task in tasks]
        if len(slots) != len(set(slots)) or len(slots) != self._desired_count(key, tasks):
            return NEVER_UNIX_S
        for task in tasks:
            if not _is_in_desired_state(task, record):
                return NEVER_UNIX_S
            if not self._is_up_to_date(key, task.service_revision):
                return NEVER_UNIX_S
        monitor_s = record.spec.update.monitor_s
        rollout = self.snapshot.rollouts.get(key)
        uptime_s = LAST_WATCH_S if _was_watched_by_rollout(record, rollout) else monitor_s
        stable_times = [self._stable_at_unix_s(task, record, uptime_s) for task in tasks]
        if rollout is not None and rollout.state is RolloutState.RUNNING and rollout.batches:
            settled = [self.wall_clock.to_date(batch.settled_unix_s) for batch in rollout.batches]
            stable_times.append(max(settled) + monitor_s if all(settled) else NEVER_UNIX_S)
        return max(stable_times, default=0.0)

    def _may_still_get_tasks(self, key: ServiceKey) -> bool:
        """Return whether a global service without tasks may get some: it was not planned yet."""
        assert self.leader_state is not None
        planned = self.leader_state.planned_revision
        if planned is None or self.snapshot.mod_revisions[service_key(key)] > planned:
            return True
        return f"{key.project}/{key.service}" in self.leader_state.planning_notes

    def _stable_at_unix_s(self, task: Task, record: ServiceRecord, monitor_s: float) -> float:
        """Return from when on a task counts as stable.

        A task with a health check is stable once that has succeeded, any other one after
        `monitor_s`. A container that has run well before is no new release, so by default it is
        watched only briefly, and a server only until it accepts connections. After a crash a task
        has to outlast its last runs as well.
        """
        report = task.observed
        if report is None or task.state is SlotState.COMPLETED:
            return 0.0
        watch_s = required_stable_uptime_s(report.short_runs_s)
        if report.health is Health.HEALTHY:
            return report.started_unix_s + watch_s if watch_s else 0.0
        if report.has_run_well and record.spec.update.has_default_monitor:
            monitor_s = 0.0 if report.ports and report.ports.is_server else LAST_WATCH_S
        return report.started_unix_s + max(monitor_s, watch_s)

    def project_view(self, name: str) -> Project:
        """Return the summary of a project; it must exist."""
        record = self.snapshot.projects[name]
        keys = self.service_keys(name)
        records = [self.snapshot.services[key] for key in keys if key in self.snapshot.services]
        ports = itertools.chain.from_iterable(record.spec.ports for record in records)
        return Project(
            name,
            self.snapshot.mod_revisions.get(project_key(name), StoreRevision(0)),
            record.created_unix_s,
            record.updated_unix_s,
            len(records),
            self.count_slots(keys),
            record.is_removing,
            tuple(itertools.islice(ports, SUMMARY_PORTS_MAX)),
            record.source,
            get_release_number(self.snapshot, name),
        )

    def service_keys(self, project: str = "") -> list[ServiceKey]:
        """Return the services that exist or still have tasks, of one project or of all."""
        keys = [*self.snapshot.services, *self.task_index]
        return sorted({key for key in keys if not project or key.project == project})

    def slot_counts(self) -> tuple[SlotStateCount, ...]:
        """Return the number of slots of the cluster in each state that occurs."""
        return self.count_slots(self.service_keys())

    # --- nodes ---

    def node_view(self, record: NodeRecord) -> Node:
        """Return the API's view of one node."""
        node_id = record.node_id
        observation = self._node_observation(node_id)
        assignment = self.snapshot.assignments.get(node_id)
        reasons: Mapping[NodeId, str] = (
            self.leader_state.condition_reasons if self.leader_state else {}
        )
        default = _CONDITION_REASONS[
            observation.condition if observation else NodeCondition.UNKNOWN
        ]
        unknown = default if self.leader_state else "no leader is connected to it"
        return Node(
            record,
            observation.condition if observation else NodeCondition.UNKNOWN,
            self.wall_clock.to_date(observation.condition_since_unix_s) if observation else 0.0,
            reasons.get(node_id, unknown),
            observation.faults if observation else (),
            observation.info if observation else None,
            observation.usage if observation else None,
            self._reserved_resources(node_id),
            len(assignment.tasks) if assignment else 0,
            self.snapshot.mod_revisions.get(node_key(node_id), StoreRevision(0)),
            observation.paths if observation else None,
            observation.floating.held_addresses if observation and observation.floating else (),
        )

    def _reserved_resources(self, node_id: NodeId) -> NodeCapacity:
        """Return the resources that the tasks of a node reserve."""
        assignment = self.snapshot.assignments.get(node_id)
        cpu_millis = memory_bytes = disk_bytes = pids = 0
        tasks = assignment.tasks if assignment else ()
        for task in tasks:
            record = self._service_record_of(task)
            if record is not None:
                reserved = record.spec.task.reservations
                cpu_millis += reserved.cpu_millis
                memory_bytes += reserved.memory_bytes
                disk_bytes += reserved.disk_bytes
                pids += reserved.pids
        return NodeCapacity(cpu_millis, memory_bytes, disk_bytes, pids, len(tasks))

    def condition_counts(self) -> tuple[ConditionCount, ...]:
        """Return the number of nodes in each condition that occurs."""
        counts: Counter[NodeCondition] = Counter()
        for node_id in self.snapshot.nodes:
            observation = self._node_observation(node_id)
            counts[observation.condition if observation else NodeCondition.UNKNOWN] += 1
        return tuple(
            ConditionCount(condition, counts[condition])
            for condition in NodeCondition
            if counts[condition]
        )

    def ready_nodes(self) -> Iterator[NodeRecord]:
        """Yield the nodes that are ready, by name."""
        for record in sorted(self.snapshot.nodes.values(), key=lambda node: node.name):
            observation = self._node_observation(record.node_id)
            if observation is not None and observation.condition is NodeCondition.READY:
                yield record


def estimate_ports_bytes(ports: Iterable[PublishedPort]) -> int:
    """Return about how many bytes ports take in a reply, without encoding them."""
    texts = ((port.host_ip, port.name, port.app_protocol) for port in ports)
    return sum(_PORT_OVERHEAD_BYTES + sum(map(len, fields)) for fields in texts)


def _list_urls(record: ServiceRecord) -> tuple[str, ...]:
    routes = record.spec.dray.ingress
    return tuple(route.url for route in routes[:TASK_URLS_MAX]) if routes else ()


def _job_result_view(verdict: JobVerdict) -> JobResult:
    return JobResult(
        verdict.exit_code,
        verdict.task_id,
        verdict.attempt,
        verdict.node_id,
        verdict.started_unix_s,
        verdict.ended_unix_s,
    )


def _slot_number(slot: AssignedTask | SlotKey) -> int:
    return slot.task.slot.slot if isinstance(slot, AssignedTask) else slot.slot


def _slot_state_from_report(report: AttemptReport) -> SlotState:
    """Return the state of a slot by the newest attempt of its task."""
    match report.state:
        case AttemptState.RUNNING if report.is_rebooted:
            return SlotState.STARTING
        case AttemptState.RUNNING:
            is_unhealthy = report.health is Health.UNHEALTHY
            return SlotState.UNHEALTHY if is_unhealthy else SlotState.RUNNING
        case AttemptState.COMPLETED:
            return SlotState.COMPLETED
        case AttemptState.FAILED | AttemptState.REJECTED:
            return SlotState.FAILED
        case AttemptState.STOPPING | AttemptState.STOPPED:
            return SlotState.STOPPING
        case AttemptState.PENDING if report.next_attempt_unix_s:
            return SlotState.FAILED  # it exited, and waits for its restart backoff
        case _:
            return SlotState.STARTING


def _was_watched_by_rollout(record: ServiceRecord, rollout: RolloutVerdict | None) -> bool:
    """Return whether a revision's update has ended after as long a watch as its file asks for."""
    return (
        record.spec.update.has_default_monitor
        and rollout is not None
        and (rollout.state, rollout.to_revision) == (RolloutState.COMPLETED, record.revision)
        and record.created_unix_s <= rollout.started_unix_s  # else it was scaled since
    )


def _is_known_down(report: AttemptReport | None) -> bool:
    """Return whether a task has ended or is unhealthy, which its node knows without the engine."""
    if report is None or report.is_asleep:
        return False
    return report.state in TERMINAL_ATTEMPT_STATES or report.health is Health.UNHEALTHY


def is_ready(task: Task) -> bool:
    """Return whether a task runs, and its health check, if it has one, has succeeded."""
    health = task.observed.health if task.observed else Health.NONE
    return task.state is SlotState.RUNNING and health is not Health.STARTING


def _has_failed_permanently(task: Task, record: ServiceRecord | None) -> bool:
    """Return whether a task has failed and will not be restarted, nor replaced by `record`'s."""
    report = task.observed
    if task.task_id is None:  # only its result is left
        return task.state is SlotState.FAILED
    if report is None or report.next_attempt_unix_s or task.state is not SlotState.FAILED:
        return False
    if record is None or task.service_revision == record.revision:
        return True
    # It exited under an earlier restart policy.
    has_exited = report.state is AttemptState.FAILED
    return not (has_exited and record.spec.task.restart.always_restarts(is_success=False))


def _is_in_desired_state(task: Task, record: ServiceRecord) -> bool:
    """Return whether a task is ready, or has completed and will not be restarted."""
    may_end = record.spec.task.restart.condition in _NON_RESTARTING_CONDITIONS
    if task.observed is not None and task.observed.is_asleep:
        return True
    return is_ready(task) or (may_end and task.state is SlotState.COMPLETED)


def _problem_reasons(tasks: list[Task]) -> tuple[str, ...]:
    """Return the reasons of slots that are not in the desired state, most frequent first."""
    fine = (SlotState.COMPLETED, SlotState.STOPPING)
    troubled = (task for task in tasks if task.state not in fine or task.is_crash_looping)
    reasons = Counter(task.reason for task in troubled if task.reason)
    reasons[HEALTH_PENDING_REASON] = sum(
        task.state is SlotState.RUNNING and not (is_ready(task) or task.reason) for task in tasks
    )
    return tuple(reason for reason, count in reasons.most_common(PROBLEMS_MAX) if count)


def _remaining_bytes(pull: PullProgress) -> float:
    return pull.total_bytes - pull.done_bytes if pull.total_bytes else math.inf


def _reference_without_digest(pull: PullProgress) -> str:
    """Return the image of a pull without the digest that it is pinned to."""
    return pull.reference.partition("@")[0]


def _describe_pull(pull: PullProgress) -> str:
    """Return the progress of a pull: "pulling nginx:1.29: 120 of 480 MB"."""
    done, total = (round(size / _MB) for size in (pull.done_bytes, pull.total_bytes))
    if total:
        return f"pulling {_reference_without_digest(pull)}: {done} of {total} MB"
    return (
        f"pulling {_reference_without_digest(pull)}: {done} MB"
        if done
        else f"pulling {_reference_without_digest(pull)}"
    )


def _count_by_state(slots: Iterable[_SlotSummary]) -> tuple[SlotStateCount, ...]:
    counts: Counter[SlotState] = Counter()
    looping: Counter[SlotState] = Counter()
    restarts: Counter[SlotState] = Counter()
    stopped: Counter[SlotState] = Counter()
    for state, is_crash_looping, report in slots:
        counts[state] += 1
        if report is not None and (report.restarts or report.restarts_total):
            looping[state] += is_crash_looping
            restarts[state] += restart_count(report)
        if state is SlotState.FAILED and report is not None and not is_crash_looping:
            stopped[state] += report.is_stopped_by_user
    return tuple(
        SlotStateCount(state, counts[state], looping[state], restarts[state], stopped[state])
        for state in SlotState
        if counts[state]
    )
