"""Holds the states of all the node's tasks, persists them, and derives the leader's reports.

Every event goes through `TaskTable.apply_event`. Only persisted state is reported to the leader, so
(attempt, state) never goes back, even if the daemon is killed before a write. Changes within a
short time share one write.

A container may be restarted before the cause of its exit is known. So the exit is reported once the
cause is known, and the next attempt only after that: `freeze_report`, `report_exit`,
`unfreeze_report`.

A kept task is not reported. The leader assigns it again only once its report is gone, so that no
report of its earlier attempts can be taken for one of the new.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, NotFound
from dray.images import is_sent
from dray.model import (
    AttemptReport,
    AttemptState,
    Health,
    RestartPolicy,
    ServiceKey,
    UnhealthyAction,
    has_data,
)
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.port_check import may_need_ports
from dray.node.agent.core.stop_gate import AWAITS_SUCCESSOR_REASON, RestartRules
from dray.node.agent.core.task import TaskState, build_attempt_report
from dray.node.agent.core.task_events import REASON_LENGTH_MAX, ClockReading, TaskEvent
from dray.node.agent.core.task_transitions import apply_event, resume_task
from dray.node.agent.disk.disk_format import pack_task, pack_tasks
from dray.node.system.signals import ChangeSignal
from dray.views import TaskTarget

_WRITE_DEBOUNCE_S = 0.01
_WRITE_RETRY_INTERVAL_S = 1.0  # after a failed write
# Such a task waits for an assignment before it starts again, and may have data.
_DEFAULT_RESTART_RULES = RestartRules(
    RestartPolicy(delay_s=0.0), on_unhealthy=UnhealthyAction.KEEP, keeps_container=True
)


@dataclass(frozen=True, slots=True)
class ReportOverride:
    """The health and reason to report for a running task whose container is dead or paused."""

    health: Health
    reason: str
    is_rebooted: bool = False


@dataclass(frozen=True, slots=True)
class _FrozenReport:
    """The report that stays pinned for a task while an attempt's exit is being reported."""

    attempt: int
    report: AttemptReport


@dataclass(frozen=True, slots=True)
class _EncodedTask:
    """A task's state, encoded for the disk and the leader; cached until the state changes."""

    state: TaskState
    report: AttemptReport
    encoded: str


class TaskTable:
    """The states of all tasks of the node."""

    def __init__(self, clock: Clock, log: Logger, write: Callable[[bytes], None]) -> None:
        """Make an empty table.

        Args:
            log: Gets a line for every change of state.
            write: Writes the packed tasks to the disk; blocks; raises `DrayError`.
        """
        self._clock = clock
        self._log = log
        self._write_to_disk = write
        self._boot_id = ""
        self._states: dict[TaskId, TaskState] = {}
        self._rules_by_task: dict[TaskId, RestartRules] = {}
        self._encoded_tasks: dict[TaskId, _EncodedTask] = {}
        self._persisted_tasks: dict[TaskId, _EncodedTask] = {}
        self._frozen_reports: dict[TaskId, _FrozenReport] = {}
        self.report_overrides: Mapping[str, ReportOverride] = {}
        """By container id; set by `set_report_overrides`."""
        self.paused_container_ids: frozenset[str] = frozenset()
        """The ids of containers that a user has paused; set by `set_paused`."""
        self._awaiting_successor: frozenset[TaskId] = frozenset()
        self._publication_errors: Mapping[TaskId, str] = {}
        self._reports: dict[TaskId, AttemptReport] = {}
        self._persisted_version = -1
        self._write_lock = asyncio.Lock()
        self.orphan_ids: frozenset[TaskId] = frozenset()
        self.changed = ChangeSignal()
        """Sent when any task changes."""
        self.reports_changed = ChangeSignal()
        """Sent when `reports` changes."""

    @property
    def states(self) -> Mapping[TaskId, TaskState]:
        """All tasks."""
        return MappingProxyType(self._states)

    @property
    def reports(self) -> Mapping[TaskId, AttemptReport]:
        """The reports for the leader: each task's state that is on the disk, or an earlier one."""
        return MappingProxyType(self._reports)

    def now(self) -> ClockReading:
        """Return the time on both clocks."""
        return ClockReading(self._clock.monotonic_s(), self._clock.unix_s())

    def load(self, states: Iterable[TaskState], orphans: Iterable[TaskId], boot_id: str) -> None:
        """Load the stored tasks; `boot_id`, the kernel's current one, is stored with them."""
        self._boot_id = boot_id
        self._states = {state.task_id: state for state in states}
        self.orphan_ids = frozenset(orphans) & self._states.keys()
        self.changed.notify()

    def set_restart_rules(self, assigned: AssignedTasks) -> None:
        """Store the restart rules of the assigned tasks."""
        for task in assigned.assignment.tasks:
            entry = assigned.get_spec_entry(task)
            reference = entry.template.container.image.reference
            self._rules_by_task[task.task_id] = RestartRules(
                entry.template.restart,
                entry.is_job,
                has_data(entry.template.container),
                entry.on_unhealthy,
                may_need_ports(entry),
                has_known_image="@" in reference or is_sent(reference),
                keeps_container=entry.keeps_container,
            )

    def get_restart_rules(self, task_id: TaskId) -> RestartRules:
        """Return the restart rules of a task; the default ones when its revision is not known."""
        return self._rules_by_task.get(task_id, _DEFAULT_RESTART_RULES)

    def add(self, state: TaskState) -> None:
        """Add a task."""
        assert state.task_id not in self._states, state
        self._states[state.task_id] = state
        self.changed.notify()

    def apply_event(self, task_id: TaskId, event: TaskEvent) -> TaskState:
        """Apply an event to a task; return its state after it."""
        before = self._states[task_id]
        after = apply_event(before, event, self.get_restart_rules(task_id), self.now())
        if after is not before:
            self._states[task_id] = after
            self._log_change(before, after)
            self.changed.notify()
        return after

    def replace_state(self, state: TaskState) -> None:
        """Replace a task's state by a later one."""
        before = self._states[state.task_id]
        assert state.version >= before.version, (before, state)
        if state != before:
            self._states[state.task_id] = state
            self.changed.notify()

    def keep(self, task_id: TaskId, *, is_started_by_user: bool = False) -> None:
        """Stop reporting a finished task that is no longer assigned, but do not forget it."""
        self._frozen_reports.pop(task_id, None)
        kept = replace(self._states[task_id], is_wanted=False, is_kept=True)
        self.replace_state(replace(kept, is_started_by_user=is_started_by_user))

    def list_started_kept_tasks(self) -> tuple[TaskId, ...]:
        """Return the kept tasks whose containers a user has started."""
        states = self._states.values()
        return tuple(
            state.task_id for state in states if state.is_kept and state.is_started_by_user
        )

    def resume(self, task_id: TaskId, service_revision: int) -> None:
        """Begin the first attempt of a kept task that is assigned again."""
        state = replace(self._states[task_id], service_revision=service_revision)
        self._states[task_id] = resume_task(state, self.now())
        self._log_state(self._states[task_id])
        self.changed.notify()

    def set_wait_reason(self, task_id: TaskId, reason: str) -> None:
        """Set the reason for which a pending task waits."""
        state = self._states[task_id]
        if state.state is AttemptState.PENDING and state.reason != reason:
            self._states[task_id] = replace(state, reason=reason[:REASON_LENGTH_MAX])
            self.changed.notify()

    def set_paused(self, container_id: str, *, is_paused: bool) -> None:
        """Note whether a container is paused, which is reported but never stored."""
        if is_paused != (container_id in self.paused_container_ids):
            known = {state.container_id for state in self._states.values()}
            self.paused_container_ids = (self.paused_container_ids ^ {container_id}) & known
            self._update_reports()
            self.changed.notify()

    def set_awaiting_successor(self, task_ids: frozenset[TaskId]) -> None:
        """Replace the tasks whose ordered stop has not begun. It is reported but never stored."""
        if task_ids != self._awaiting_successor:
            self._awaiting_successor = task_ids
            self._update_reports()

    def set_publication_errors(self, errors: Mapping[TaskId, str]) -> None:
        """Replace the tasks that no client can find, with why. It is reported but never stored."""
        if errors != self._publication_errors:
            self._publication_errors = errors
            self._update_reports()

    def set_report_overrides(self, corrections: Mapping[str, ReportOverride]) -> None:
        """Replace the corrections of reports, by container id. They are never stored."""
        if corrections != self.report_overrides:
            self.report_overrides = dict(corrections)
            self._update_reports()

    def freeze_report(self, state: TaskState) -> None:
        """Freeze the report of a task whose attempt has ended, until `report_exit`."""
        last = self._reports.get(state.task_id) or build_attempt_report(state)
        self._frozen_reports[state.task_id] = _FrozenReport(state.attempt, last)

    def report_exit(self, state: TaskState, reason: str) -> None:
        """Report an attempt's end; the report stays until `unfreeze_report`, across restarts.

        Args:
            state: The task's state when the attempt ended.
            reason: Why it ended, as determined since.
        """
        explained = replace(state, reason=reason)
        if reason != state.reason:
            self._log_state(explained)
            current = self._states.get(state.task_id)
            if current is not None and current.version == state.version:
                self._states[state.task_id] = replace(current, reason=reason)
                self.changed.notify()
        held = self._frozen_reports.get(state.task_id)
        if held is not None and held.attempt == state.attempt:
            self._frozen_reports[state.task_id] = _FrozenReport(
                state.attempt, build_attempt_report(explained)
            )
            self._update_reports()

    def unfreeze_report(self, state: TaskState) -> None:
        """Resume reporting a task's current state, unless a later attempt has ended meanwhile."""
        held = self._frozen_reports.get(state.task_id)
        if held is not None and held.attempt == state.attempt:
            del self._frozen_reports[state.task_id]
            self._update_reports()

    def unfreeze_all_reports(self) -> None:
        """Resume reporting the current state of all tasks."""
        self._frozen_reports.clear()
        self._update_reports()

    def remove(self, task_id: TaskId) -> None:
        """Forget a task."""
        self._states.pop(task_id, None)
        self._frozen_reports.pop(task_id, None)
        self._rules_by_task.pop(task_id, None)
        self.orphan_ids -= {task_id}
        self.changed.notify()

    def find_running(self, target: TaskTarget, *, with_exited: bool = False) -> TaskState:
        """Return the task that a target names, if its container runs or, `with_exited`, exists.

        Raises:
            NotFound: None runs here.
        """
        wanted = {AttemptState.RUNNING, AttemptState.STARTING, AttemptState.STOPPING}
        if with_exited:
            wanted |= {AttemptState.COMPLETED, AttemptState.FAILED}
        states = [
            state
            for state in self.states.values()
            if state.container_id and (state.state in wanted or (with_exited and state.is_kept))
        ]
        if target.task_id:
            matches = [state for state in states if state.task_id == target.task_id]
            name = f"task {target.task_id}"
        else:
            name = f"{target.project}/{target.service}"
            name += f".{target.slot}" if target.slot else ""
            matches = [
                state
                for state in states
                if (state.slot.project, state.slot.service) == (target.project, target.service)
                and target.slot in (0, state.slot.slot)
            ]
        if not matches:
            raise NotFound(f"no container of {name} runs on this node", hint="see `dray ps`")
        return min(matches, key=lambda state: state.slot)

    def group_by_service(self) -> Mapping[ServiceKey, list[TaskState]]:
        """Return the tasks by service."""
        by_key: defaultdict[ServiceKey, list[TaskState]] = defaultdict(list)
        for state in self._states.values():
            by_key[state.slot.service_key].append(state)
        return by_key

    def _log_change(self, before: TaskState, after: TaskState) -> None:
        if after.version != before.version:
            self._log_state(after)

    def _log_state(self, state: TaskState) -> None:
        slot = state.slot
        failed = state.state in (AttemptState.FAILED, AttemptState.REJECTED)
        write = self._log.warning if failed else self._log.info
        write(
            "task changed",
            task_id=state.task_id,
            project=slot.project,
            slot=f"{slot.service}.{slot.slot}",
            attempt=state.attempt,
            outcome=state.state.name.lower(),
            reason=state.reason,
        )

    # ---- on the disk -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Write changes to the disk until cancelled; retryable errors (a full disk) are retried.

        Raises:
            DrayError: The disk fails for good.
        """
        number = -1
        while True:
            number = await self.changed.wait(number)
            await asyncio.sleep(_WRITE_DEBOUNCE_S)
            try:
                await self.flush()
            except DrayError as error:
                if not error.retryable:
                    raise
                self._log.warning("cannot store tasks", error=str(error))
                await self._clock.sleep(_WRITE_RETRY_INTERVAL_S)
                number = -1

    async def flush(self) -> None:
        """Return once all changes so far are on the disk. Callers at the same time share a write.

        Raises:
            DrayError: The write failed (retryable).
        """
        required_version = self.changed.version
        async with self._write_lock:
            if self._persisted_version >= required_version:
                return
            number = self.changed.version
            self._encoded_tasks = {
                task_id: entry
                if (entry := self._encoded_tasks.get(task_id)) is not None and entry.state is state
                else _EncodedTask(state, build_attempt_report(state), pack_task(state))
                for task_id, state in self._states.items()
            }
            reports = {task_id: entry.report for task_id, entry in self._encoded_tasks.items()}
            packed = [entry.encoded for entry in self._encoded_tasks.values()]
            data = pack_tasks(packed, self.orphan_ids, self._boot_id)
            try:
                await asyncio.to_thread(self._write_to_disk, data)
            except DrayError as error:
                self._reports = _annotate_unsaved_reports(self._reports, reports, str(error))
                self.reports_changed.notify()
                raise
            self._persisted_tasks = self._encoded_tasks
            self._persisted_version = number
        self._update_reports()

    def _update_reports(self) -> None:
        """Rebuild the reports for the leader, unless nothing has been persisted yet."""
        if self._persisted_version < 0:
            return
        self._reports = {
            task_id: self._build_report(task_id, entry)
            for task_id, entry in self._persisted_tasks.items()
            if not entry.state.is_kept
        }
        for task_id in self._awaiting_successor & self._reports.keys():
            report = self._reports[task_id]
            reason = report.reason or AWAITS_SUCCESSOR_REASON
            self._reports[task_id] = replace(report, reason=reason, awaits_successor=True)
        self.reports_changed.notify()

    def _build_report(self, task_id: TaskId, entry: _EncodedTask) -> AttemptReport:
        """Return a task's report, which is never ahead of the persisted state."""
        held, state = self._frozen_reports.get(task_id), entry.state
        correction = self.report_overrides.get(state.container_id)
        is_paused = correction is None and state.container_id in self.paused_container_ids
        if is_paused:
            reason = (
                f"its container is paused; run `docker unpause {state.container_id[:12]}` there"
            )
            correction = ReportOverride(Health.UNHEALTHY, reason)
        if correction is None and task_id in self._publication_errors:
            reason = f"its endpoint could not be published: {self._publication_errors[task_id]}"
            correction = ReportOverride(Health.UNHEALTHY, reason)
        if correction is not None and state.state is AttemptState.RUNNING:
            return replace(
                entry.report,
                health=correction.health,
                reason=correction.reason,
                is_rebooted=correction.is_rebooted,
                is_paused=is_paused,
            )
        if held is None or state.is_finished or not state.is_wanted:
            return entry.report
        held_report = held.report
        return (
            held_report
            if (held_report.attempt, held_report.state) <= state.version
            else entry.report
        )


def _annotate_unsaved_reports(
    persisted: Mapping[TaskId, AttemptReport], current: Mapping[TaskId, AttemptReport], reason: str
) -> dict[TaskId, AttemptReport]:
    """Return the reports while writing fails: the stored states, with the error as the reason."""
    reports = {}
    for task_id, before in persisted.items():
        after = current.get(task_id)
        is_new = after is not None and (after.attempt, after.state) > (before.attempt, before.state)
        if after and is_new and before.state is AttemptState.RUNNING:  # it no longer serves
            before = replace(before, health=Health.UNHEALTHY, exit_code=after.exit_code)
        reports[task_id] = replace(before, reason=reason[:REASON_LENGTH_MAX]) if is_new else before
    return reports
