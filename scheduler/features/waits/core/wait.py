"""Follows one write until its goal is reached, it has failed, or its time is over."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from dray.model import PORT_TIMEOUT_S, ServiceKey
from dray.scheduler.features.waits.core import stops
from dray.scheduler.features.waits.core.later_writes import ENDING_GOALS, LaterWrites
from dray.scheduler.features.waits.core.progress import RolloutTracker
from dray.scheduler.features.waits.core.releases import describe_releases
from dray.scheduler.planning.reconcile.volume_claims import find_claims, list_releasing_nodes
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.misplacement import find_misplacement
from dray.views import (
    ChangeKind,
    NextAction,
    Service,
    ServiceProgress,
    WaitGoal,
    WaitOutcome,
    WaitPosition,
    WaitQuery,
    WaitResponse,
    WaitResult,
    WriteKind,
)
from dray.views.text import join_truncated, pluralize
from dray.views.waits import DEFAULT_WAIT_S

BLOCKED_RECHECK_S: Final = 2.0  # nodes probe a busy port every second, which may just be free
LINES_MAX: Final = 300  # of each list of texts in a response, so that it fits a message
_NAMES_SHOWN_MAX: Final = 20
_RETRY: Final = ("dray up", "once the cause is fixed")
_EXPLAIN: Final = ("dray explain {}", "says why")
_REVERT: Final = ("dray revert {}", "rolls it back")
# The message and the next commands, in which {} stands for PROJECT/SERVICE.
_TEXTS_BY_OUTCOME: Final[Mapping[WaitOutcome, tuple[str, tuple[str, str], tuple[str, str]]]] = {
    WaitOutcome.FAILED: (
        "{} has failed and is not restarted",
        _RETRY,
        ("dray restart {}", "starts it again unchanged"),
    ),
    WaitOutcome.CRASH_LOOP: (
        "{} is in a crash loop; the cluster keeps restarting it",
        _EXPLAIN,
        _RETRY,
    ),
    WaitOutcome.NOT_READY: (
        "{} is unhealthy or has failed; the cluster keeps trying",
        _EXPLAIN,
        _RETRY,
    ),
    WaitOutcome.CRASHED: (
        "{} has crashed after its update had completed, and is not rolled back",
        _REVERT,
        _RETRY,
    ),
    WaitOutcome.BLOCKED: ("{} is blocked, and waiting does not help", _EXPLAIN, _RETRY),
    WaitOutcome.ROLLED_BACK: (
        "rolled back: the new revision of {} failed, and the previous one runs again",
        _RETRY,
        ("dray history {}", "lists both"),
    ),
    WaitOutcome.PAUSED: ("the update of {} has stopped after failures", _RETRY, _REVERT),
    WaitOutcome.TIMED_OUT: (
        "not done after {timeout_s:g} s; the cluster keeps trying",
        ("dray explain {}", "says what is missing"),
        ("dray logs {}", "shows its output"),
    ),
}


class Wait:
    """One call's wait. Times are monotonic.

    Attributes:
        tracker: The progress of the services that are not removed.
        is_deployment: The write has deployed files.
    """

    def __init__(self, query: WaitQuery, position: WaitPosition, now_s: float) -> None:
        self._query, self._position = query, position
        self._timeout_s = DEFAULT_WAIT_S if query.timeout_s is None else query.timeout_s
        changes = [change for change in query.changes if change.kind is not ChangeKind.KEPT]
        self._removed = [c.service for c in changes if c.kind is ChangeKind.REMOVED]
        self._wanted = {c.service: c.revision for c in changes if c.kind is not ChangeKind.REMOVED}
        self._is_whole = query.goal is WaitGoal.REMOVED and not query.changes
        self._later_writes = LaterWrites(query, position.project_created_unix_s)
        self._unconfirmed = position.unconfirmed
        self._sent: dict[str, ServiceProgress] = {}
        self._observed_s = now_s
        self._pause_left_s: float | None = None  # of the default timeout, while a port is missing
        self._blocked_since_s: float | None = None
        self._hooks_revision = query.revision
        self.is_deployment = query.kind in (WriteKind.DEPLOYMENT, WriteKind.CREATION)
        self.tracker = RolloutTracker(
            self._wanted,
            goal=query.goal,
            kind=query.kind,
            replaced={change.service for change in changes if change.kind is ChangeKind.REPLACED},
            ignores_ports=query.ignores_ports,
        )

    def observe(self, state: ClusterState, now_s: float) -> WaitResponse:
        """Return what has happened since the last call, with the result if the wait is over."""
        paused_s = min(now_s - self._observed_s, self._pause_left_s or 0.0)
        waited_s = self._position.waited_s + now_s - self._observed_s - paused_s
        self._observed_s, result, activity = now_s, None, ""
        lines: list[str] = []
        if state.snapshot.revision >= self._query.revision:  # else the write is not here yet
            self._hooks_revision = self._hooks_revision or state.snapshot.revision
            result = self._later_writes.find_failure(state.snapshot)
            if result is None and self._query.goal is WaitGoal.STORED:
                result = WaitResult(WaitOutcome.CONVERGED)
            elif result is None:
                lines = self._observe_services(state, now_s)
                result, activity = self._judge(state, now_s)
        if self._query.timeout_s is not None or not self.tracker.awaits_ports():
            self._pause_left_s = None
        elif self._pause_left_s is None:
            self._pause_left_s = PORT_TIMEOUT_S  # a lost node never reports that this is over
        else:
            self._pause_left_s -= paused_s
        extra_s = self.tracker.total_canary_pause_s() + (self._pause_left_s or 0.0)
        remaining_s = self._timeout_s + extra_s - waited_s
        if result is None and remaining_s <= 0:
            result = self._describe_timeout(state)
        self._position = WaitPosition(
            waited_s,
            max(0.0, remaining_s),
            self._later_writes.project_created_unix_s,
            stops.list_absent(state, self._unconfirmed),
        )
        progress = self.tracker.service_progress(is_final=result is not None)
        changed = tuple(item for item in progress if item != self._sent.get(item.service))
        self._sent = {item.service: item for item in progress}
        return WaitResponse(
            position=self._position,
            services=changed,
            progress_lines=tuple(lines),
            activity=activity,
            result=result,
        )

    def _observe_services(self, state: ClusterState, now_s: float) -> list[str]:
        """Read the awaited services and their dependencies, and nothing else."""
        project, services = self._query.project, dict[str, Service]()
        queue = list(self._wanted)
        for name in queue:
            record = state.snapshot.services.get(ServiceKey(project, name))
            if record is not None and name not in services:
                services[name] = self._check_placement(state, state.service_view(record))
                queue += (dependency.service for dependency in record.spec.depends_on)
        if self._query.goal in ENDING_GOALS:  # a removal stops a service too
            for name in self._wanted.keys() - services.keys():
                self._removed.append(name)
                del self._wanted[name]
        if not self.is_deployment:
            stopped = (n for n in self._wanted if n in services and _is_stopped(services[n]))
            keys = [*self._list_removed(state), *(ServiceKey(project, name) for name in stopped)]
            self._unconfirmed = stops.find_unconfirmed(state, keys, self._unconfirmed)
        return self.tracker.observe(
            services,
            lambda name: state.tasks_of(ServiceKey(project, name)),
            now_s,
            state.now_unix_s,
        )

    def _check_placement(self, state: ClusterState, service: Service) -> Service:
        """Return a service that has converged only if its tasks are where its file wants them."""
        is_checked = self.is_deployment and service.is_converged
        if not is_checked or (found := find_misplacement(state, service.record)) is None:
            return service
        blocked_reason = found.text if found.is_final else ""
        return replace(
            service, is_converged=False, blocked_reason=blocked_reason, problems=(found.text,)
        )

    def _list_removed(self, state: ClusterState) -> list[ServiceKey]:
        project = self._query.project
        if not self._is_whole:
            return [ServiceKey(project, name) for name in self._removed]
        memory = state.leader_state
        earlier = (*memory.replaced_tasks, *(memory.tasks or ())) if memory else ()
        return list({key for key in (*state.task_index, *earlier) if key.project == project})

    def _judge(self, state: ClusterState, now_s: float) -> tuple[WaitResult | None, str]:
        """Return the result, or else what the wait is for besides its services."""
        outcome = self.tracker.outcome()
        if outcome is not WaitOutcome.BLOCKED:
            self._blocked_since_s = None
        elif self._blocked_since_s is None:
            self._blocked_since_s = now_s
        since_s = self._blocked_since_s
        is_rechecked = since_s is not None and now_s - since_s < BLOCKED_RECHECK_S
        if outcome is WaitOutcome.PENDING or is_rechecked:
            return None, ""
        if outcome is not WaitOutcome.CONVERGED:
            return self._describe_failure(state, outcome), ""
        # An ended task counts as a user of its volumes until the leader has forgotten it.
        left = sum(len(state.task_index.tasks_of_service(key)) for key in self._list_removed(state))
        what = f"{pluralize(left, 'container')} still stopping" if left else "cleaning up"
        if self._is_whole:
            if not self._later_writes.is_project_gone(state.snapshot):
                return None, f"project {self._query.project}: {what}"
        elif left or (self._removed and _is_releasing(state, self._query.project)):
            return None, f"{join_truncated(self._removed, _NAMES_SHOWN_MAX)}: {what}"
        return self._confirm(state), ""

    def _confirm(self, state: ClusterState) -> WaitResult:
        """Return the result of a wait whose services have reached their goal."""
        query, warnings = self._query, self.tracker.warning_lines()[:LINES_MAX]
        uncreated = list(
            stops.find_uncreated(state, query) if query.kind is WriteKind.CREATION else ()
        )
        if later := sorted({name for name, refusal in uncreated if not refusal}):
            warnings.append(
                f"the containers of {join_truncated(later, _NAMES_SHOWN_MAX)} are created at their "
                "first start, so `docker start` finds none yet; use `dray compose start SERVICE`"
            )
        hooks = self._list_failed_hooks(state)
        result = WaitResult(WaitOutcome.CONVERGED, warnings=tuple(warnings), failed_hooks=hooks)
        needs_hooks = query.goal in ENDING_GOALS
        if refused := [f"{name} has no container: {text}" for name, text in uncreated if text]:
            outcome, texts = WaitOutcome.FAILED, refused
        elif texts := stops.describe_unconfirmed(state, self._unconfirmed):
            outcome = WaitOutcome.UNCONFIRMED
        elif hooks and (needs_hooks or query.kind is WriteKind.RESTART):
            outcome, texts = WaitOutcome.HOOK_FAILED, [hooks[-1]]
        else:
            return result
        return replace(
            result, outcome=outcome, message=texts[-1], reasons=tuple(texts[:-1][:LINES_MAX])
        )

    def _list_failed_hooks(self, state: ClusterState) -> tuple[str, ...]:
        query = self._query
        # An unchanged service has stopped no container, unless it was stopping already.
        idle = (ChangeKind.KEPT, None if query.goal is WaitGoal.STOPPED else ChangeKind.UNCHANGED)
        names = {change.service for change in query.changes if change.kind not in idle}
        if not (names or self._is_whole):
            return ()
        return stops.list_failed_hooks(state, query.project, names or None, self._hooks_revision)

    def _describe_timeout(self, state: ClusterState) -> WaitResult:
        if self.tracker.unconverged_services():
            return self._describe_failure(state, WaitOutcome.TIMED_OUT)
        query, names = self._query, self._removed
        if query.goal is WaitGoal.REMOVED:
            names = [f"{query.project}/{name}" for name in names]
        subject = f"{join_truncated(names, _NAMES_SHOWN_MAX)}:" if names else ""
        verb = "stopping" if query.goal is WaitGoal.STOPPED else "being removed"
        text = (
            f"{subject or f'project {query.project} is'} still {verb} after {self._timeout_s:g} s"
        )
        return WaitResult(WaitOutcome.TIMED_OUT, text, failed_hooks=self._list_failed_hooks(state))

    def _describe_failure(self, state: ClusterState, outcome: WaitOutcome) -> WaitResult:
        query, tracker = self._query, self.tracker
        service = tracker.unconverged_services()[0]
        name, (text, *commands) = f"{query.project}/{service}", _TEXTS_BY_OUTCOME[outcome]
        is_rollout = outcome in (WaitOutcome.ROLLED_BACK, WaitOutcome.PAUSED)
        reasons = tracker.rollout_failure_messages() if is_rollout else tracker.problem_lines()
        changes = query.changes if self.is_deployment else ()
        return WaitResult(
            outcome,
            text.format(name, timeout_s=self._timeout_s),
            service,
            tuple(reasons[:LINES_MAX]),
            tuple(filter(tracker.has_logged, reasons[:LINES_MAX])),
            tuple(NextAction(command=line.format(name), purpose=why) for line, why in commands),
            releases=tuple(describe_releases(query.project, changes, tracker.services)),
            failed_hooks=self._list_failed_hooks(state),
        )


def _is_stopped(service: Service) -> bool:
    return service.record.spec.is_stopped


def _is_releasing(state: ClusterState, name: str) -> bool:
    """Return whether a node still holds a volume that a script's next command may remove."""
    project, leader = state.snapshot.projects.get(name), state.leader_state
    claims = find_claims(state.snapshot, state.task_index)
    if project is None or leader is None or claims is None:
        return False
    return any(list_releasing_nodes(leader.observed, project, claims))
