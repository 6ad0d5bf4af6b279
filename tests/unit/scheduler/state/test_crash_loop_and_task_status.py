"""What `ps`, `ls`, `explain` and `up` say of tasks that crash, or that nobody can vouch for.

Reports come from the node's own state machine, and go through `ClusterState` to the views.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.dashboard.core.list_pages import is_healthy, summarize_service_state
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.views.status_and_explain import ExplainView
from dray.cli.views.tasks import TasksView
from dray.model import (
    AttemptReport,
    ConstraintOp,
    Fault,
    FaultKind,
    Health,
    NodeCondition,
    Placement,
    PlacementConstraint,
    RestartCondition,
    RestartPolicy,
    ServiceExtensions,
    ServiceSpec,
)
from dray.node.agent.core.stop_gate import RestartRules
from dray.node.agent.core.task import TaskState, build_attempt_report
from dray.node.agent.core.task_events import (
    ClockReading,
    ContainerCreated,
    ContainerExited,
    ContainerStarted,
    ContainerStopped,
    HealthObserved,
    ImageReady,
    RestartReviewed,
    TaskEvent,
    WaitElapsed,
)
from dray.node.agent.core.task_transitions import apply_event
from dray.scheduler.features.waits.core.stability import CRASH_LOOP_TIMEOUT_S
from dray.scheduler.planning.reconcile import (
    ActionReason,
    ForgetTask,
    NodeObservation,
    ObservedState,
    StopTask,
    TaskIndex,
    reconcile,
)
from dray.scheduler.planning.round.replaced_tasks import HISTORY_PER_SLOT_MAX, ReplacedTasks
from dray.scheduler.planning.round.service_events import TaskFailureEvents
from dray.scheduler.planning.round.steps import AssignmentStep, RemoveTaskEdit, StopTaskEdit
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.task_history import task_history
from dray.scheduler.store.core.records import NodeVerdict
from dray.views import (
    ExplainServiceResponse,
    ObjectChange,
    RestartExplanation,
    Rollout,
    RolloutState,
    Service,
    WaitOutcome,
)
from dray.views.text import format_slot_counts
from tests.support.builders import (
    CountingIds,
    a_key,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
    task_id,
)
from tests.support.waits import FedTracker

ALWAYS = RestartPolicy(RestartCondition.ANY)
CRASH = (ContainerExited(1),)
WELL = "it runs as it should"


class Worker:
    """A service with one task on node n1, whose container has just started."""

    def __init__(self, spec: ServiceSpec | None = None, policy: RestartPolicy = ALWAYS) -> None:
        self.record = a_record(spec)
        self.rules = RestartRules(policy)
        self.node = NodeObservation(NodeCondition.READY, 0.0, an_info())
        self.task = TaskState(task_id(1), a_slot())
        self.now_s = 1_000_000.0
        self.is_rebooted = False
        self.earlier: tuple[AttemptReport, ...] = ()
        self._start()

    def apply(self, *events: TaskEvent) -> None:
        """Give the node's state machine some events."""
        for event in events:
            now = ClockReading(self.now_s, self.now_s)
            self.task = apply_event(self.task, event, self.rules, now)

    def _start(self) -> None:
        self.apply(WaitElapsed(), ImageReady(""), ContainerCreated("id"))
        self.apply(ContainerStarted(self.now_s, Health.HEALTHY))

    def crash(self, *runs_s: float, by: tuple[TaskEvent, ...] = CRASH) -> None:
        """End a container after each of these times, and start the next one."""
        for ran_s in runs_s:
            self.now_s += ran_s
            self.apply(*by)
            self.earlier = (build_attempt_report(self.task), *self.earlier)
            self.apply(WaitElapsed())
            self._start()

    def state(self) -> ClusterState:
        """Return what the leader answers from."""
        snapshot = a_snapshot([self.record], {1: [a_task(1)]})
        report = replace(build_attempt_report(self.task), is_rebooted=self.is_rebooted)
        reports = {task_id(1): report}
        observed = ObservedState({node_id(1): self.node}, reports)
        memory = LeaderState(observed, earlier_attempts={task_id(1): self.earlier})
        return ClusterState(snapshot, TaskIndex(snapshot), memory, self.now_s)

    def service(self) -> Service:
        """Return the service as replies have it."""
        return self.state().service_view(self.record)

    def ps(self) -> dict[str, str]:
        """Return the row of `dray ps` by column."""
        table = TasksView(self.state().tasks_of(a_key()), self.now_s).table()
        return dict(zip(table.columns, table.rows[0], strict=True))

    def explain(self) -> list[str]:
        """Return the lines of `dray explain`."""
        return ExplainView(ExplainServiceResponse(service=self.service())).lines()


@pytest.mark.parametrize(
    ("end", "cause"),
    [
        (CRASH, "it keeps crashing: it failed with exit code 1"),
        ((ContainerExited(137, oom_killed=True),), "out of memory"),
        (
            (
                HealthObserved(Health.UNHEALTHY),
                RestartReviewed(()),
                ContainerStopped(),
            ),
            "health check failed",
        ),
        ((ContainerExited(0),), 'write restart: "no"'),
    ],
)
@pytest.mark.parametrize("policy", [ALWAYS, replace(ALWAYS, window_s=5.0)])
def test_a_slow_crash_loop_shows_in_ps_explain_and_the_service_state(
    end: tuple[TaskEvent, ...], cause: str, policy: RestartPolicy
) -> None:
    """Also while its container runs and is healthy; scripts still see the state "running"."""
    worker = Worker(policy=policy)
    worker.crash(12, 12, 12, 12, by=end)
    worker.now_s += 11
    assert (worker.ps()["STATE"], worker.ps()["RESTARTS"]) == ("crash-loop", "4")
    assert cause in worker.ps()["REASON"]
    assert worker.explain() == [
        "shop/web: 0 of 1 running, 1 in a crash loop",
        worker.ps()["REASON"],
    ]
    assert not worker.service().is_converged
    assert format_slot_counts(worker.state().slot_counts()) == "1 crash-loop"
    assert summarize_service_state(worker.service()) == ("crash-loop", Tone.BAD)
    (task,) = worker.state().tasks_of(a_key())
    assert not is_healthy(task)
    (plain,) = TasksView([task], worker.now_s).to_json()
    assert (plain["state"], plain["is_crash_looping"], plain["restarts"]) == ("running", True, 4)


@pytest.mark.parametrize(
    ("runs_s", "later_s", "is_looping", "is_converged"),
    [
        ((12,), 11, False, False),
        ((12,), 30, False, True),
        ((45,), 1, False, True),  # one crash long after the start
        ((240, 240, 240), 230, True, False),
        ((240, 240, 240), 400, False, True),
        ((700, 700, 700), 1, False, True),
        ((500, 0.1, 0.1), 5, True, False),  # its database was away for a moment
        ((500, 0.1, 0.1), 15, False, True),
        ((0.1, 0.1, 0.1, 500), 1, False, True),  # it had recovered
    ],
)
def test_a_restarted_task_converges_only_after_running_longer_than_its_crashed_runs(
    runs_s: tuple[float, ...], later_s: float, is_looping: bool, is_converged: bool
) -> None:
    """Before that its service has not converged, whatever its health check says."""
    worker = Worker()
    worker.crash(*runs_s)
    worker.now_s += later_s
    assert (worker.ps()["STATE"] == "crash-loop") is is_looping
    assert worker.service().is_converged is is_converged
    assert (WELL in worker.explain()) is is_converged
    assert worker.ps()["RESTARTS"] == str(len(runs_s))


@pytest.mark.parametrize(
    ("runs_s", "verdict"), [((1,), WELL), ((1, 1, 1), "it runs again after a crash loop")]
)
def test_explain_says_when_a_stable_task_follows_a_crash_loop(runs_s, verdict):
    """It converges after 10 s, when its crashes are still recent."""
    worker = Worker()
    worker.crash(*runs_s)
    worker.now_s += 15
    report = build_attempt_report(worker.task)
    restarting = RestartExplanation(worker.task.slot, report.task_id, attempts=(report,))
    reply = ExplainServiceResponse(service=worker.service(), restarting=(restarting,))
    assert ExplainView(reply).lines()[-1] == verdict


def test_a_docker_stop_is_not_shown_as_a_failure() -> None:
    """The node's reason is what tells the leader."""
    worker = Worker()
    worker.apply(ContainerExited(143, is_stopped_by_user=True))
    assert worker.ps()["STATE"] == "stopped"
    assert format_slot_counts(worker.state().slot_counts()) == "1 stopped"
    assert worker.explain()[0] == "shop/web: 0 of 1 running, 1 stopped"


def test_planned_exits_and_reboots_are_no_crashes() -> None:
    """A worker may exit with 0 every few minutes."""
    recycled, rebooted = Worker(), Worker()
    recycled.crash(120, 120, 120, by=(ContainerExited(0),))
    rebooted.crash(12, 12, 12, by=(ContainerExited(255, is_reboot=True),))
    assert WELL in recycled.explain()
    assert WELL in rebooted.explain()
    assert (recycled.ps()["RESTARTS"], rebooted.ps()["RESTARTS"]) == ("3", "0")


def test_up_stops_waiting_with_a_crash_loop_outcome_after_the_timeout() -> None:
    """It never says converged, and ends after a minute."""
    worker, progress = Worker(), FedTracker({"web": 1})
    worker.crash(12, 12, 12)
    began_s, lines = worker.now_s, []
    while worker.now_s - began_s < CRASH_LOOP_TIMEOUT_S:
        lines += progress.apply_changes([ObjectChange(service=worker.service())], worker.now_s)
        assert progress.outcome() is WaitOutcome.PENDING
        worker.crash(12)
    progress.apply_changes([ObjectChange(service=worker.service())], worker.now_s)
    assert progress.outcome() is WaitOutcome.CRASH_LOOP
    assert lines == [
        "web: 0 of 1 running, 1 in a crash loop; it keeps crashing: it failed with exit code 1",
        (
            "web: keeps crashing; still waiting, in case it recovers. Ctrl-C is safe, and "
            "`dray logs shop/web` shows its output"
        ),
    ]


def test_up_converges_with_a_warning_if_a_task_restarted_before_staying_up() -> None:
    """An application may exit until its database is there."""
    worker, progress = Worker(), FedTracker({"web": 1})
    progress.apply_changes([ObjectChange(service=worker.service())])
    worker.crash(1, 1, 1)
    worker.now_s += 15
    progress.apply_changes([ObjectChange(service=worker.service())])
    assert progress.outcome() is WaitOutcome.CONVERGED
    assert progress.warning_lines() == [
        "web: 3 restarts before it stayed up; `dray ps -a` shows why"
    ]


def test_a_crash_loop_of_exit_code_0_emits_one_event() -> None:
    """Also one of exits with 0, which are no failures by themselves."""
    worker = Worker()
    worker.crash(12, 12, 12, by=(ContainerExited(0),))
    troubles = TaskFailureEvents()
    events = [
        event.message
        for report in reversed(worker.earlier)
        for event in troubles.collect_new_events({task_id(1): report}, lambda _: a_slot(), 0.0)
    ]
    assert events == ["shop/web.1 is in a crash loop at attempt 3: exit code 0"]


def test_a_task_is_unknown_while_its_engine_does_not_respond() -> None:
    """Its last report says running and healthy; only bad news is still certain."""
    worker = Worker()
    worker.node = replace(worker.node, faults=(Fault(FaultKind.DOCKER_AWAY, 0.0, "hangs"),))
    assert worker.explain() == [
        "shop/web: 0 of 1 running, 1 unknown",
        "Docker on node n1 does not respond",
    ]
    assert not worker.service().is_converged
    (plain,) = TasksView(worker.state().tasks_of(a_key()), worker.now_s).to_json()
    assert (plain["state"], plain["health"]) == ("unknown", "")
    worker.task = replace(worker.task, health=Health.UNHEALTHY, reason="its process has exited")
    assert worker.explain() == ["shop/web: 0 of 1 running, 1 unhealthy", "its process has exited"]


def test_a_task_is_unknown_until_its_restarted_node_has_reported_it() -> None:
    """The last report may be from before a power cut."""
    worker = Worker()
    worker.node = replace(worker.node, is_catching_up=True, has_reported_all_attempts=False)
    assert worker.explain()[0] == "shop/web: 0 of 1 running, 1 unknown"


def test_explain_says_that_a_tasks_node_is_isolated() -> None:
    """It runs, but no other node reaches it."""
    worker = Worker()
    worker.node = replace(worker.node, condition=NodeCondition.ISOLATED)
    assert worker.explain()[1:] == ["node n1 is isolated: no other node reaches it"]


def test_ps_and_explain_name_the_constraint_that_a_tasks_node_no_longer_meets() -> None:
    """The reason names the constraint."""
    constraint = PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "ssd")
    worker = Worker(a_service(placement=Placement((constraint,))))
    reason = "node n1 does not meet the constraint node.labels.disk == ssd"
    assert (worker.ps()["STATE"], worker.ps()["REASON"]) == ("running", reason)
    assert worker.explain()[1:] == [reason]


def test_history_has_earlier_containers_and_replaced_tasks() -> None:
    """Newest first, with the reason to stop, a few for each slot, while the service exists."""
    worker, replaced = Worker(), ReplacedTasks()
    worker.crash(12)
    for number in range(10, 20):
        snapshot = a_snapshot([worker.record], {2: [a_task(number)]})
        task, node = task_id(number), node_id(2)
        stop = AssignmentStep(
            StopTask(a_slot(), task, node, ActionReason.NODE_DRAINED), (StopTaskEdit(node, task),)
        )
        drop = AssignmentStep(
            ForgetTask(a_slot(), task, node, ActionReason.ENDED), (RemoveTaskEdit(node, task),)
        )
        replaced.record_steps(snapshot, ObservedState(), [stop, drop], worker.now_s)
    state = worker.state()
    state = replace(
        state, leader_state=replace(state.leader_state, replaced_tasks=replaced.by_service)
    )
    rows = TasksView(task_history(state, a_key()), worker.now_s).to_json()
    assert [(row["state"], row["node"], row["reason"]) for row in rows] == [
        ("failed", "n1", "it failed with exit code 1"),
        *[("replaced", "n2", "node drained")] * HISTORY_PER_SLOT_MAX,
    ]
    assert rows[1]["task_id"] == task_id(19)
    replaced.record_steps(a_snapshot(), ObservedState(), [], worker.now_s)
    assert replaced.by_service == {}


def test_history_keeps_a_removed_services_task_while_its_node_is_down() -> None:
    """Its container may still run there, which `dray down` must report."""
    task, node, replaced = task_id(1), node_id(2), ReplacedTasks()
    snapshot = a_snapshot([], {2: [a_task(1)]})
    drop = AssignmentStep(
        ForgetTask(a_slot(), task, node, ActionReason.NODE_DOWN), (RemoveTaskEdit(node, task),)
    )
    for condition, steps, count in (
        (NodeCondition.DOWN, [drop], 1),
        (NodeCondition.DOWN, [], 1),
        (NodeCondition.READY, [drop], 0),
    ):
        observed = ObservedState(nodes={node: NodeObservation(condition, 0.0)})
        replaced.record_steps(snapshot, observed, steps, 0.0)
        assert len(replaced.by_service.get(a_key(), ())) == count


@pytest.mark.parametrize("is_removed_first", [False, True])
def test_history_drops_a_removed_singletons_task_although_its_node_is_down(
    is_removed_first: bool,
) -> None:
    """Once its revision is gone too, `dray down` could not tell that the node has stopped it."""
    task, node, replaced = task_id(1), node_id(2), ReplacedTasks()
    record = a_record(a_service(dray=ServiceExtensions(singleton=True)))
    deployed = a_snapshot([record], {2: [a_task(1)]})
    removed = replace(deployed, services={}, revisions={(a_key(), record.revision): record})
    observed = ObservedState(nodes={node: NodeObservation(NodeCondition.DOWN, 0.0)})
    drop = AssignmentStep(
        ForgetTask(a_slot(), task, node, ActionReason.NODE_DOWN), (RemoveTaskEdit(node, task),)
    )
    replaced.record_steps(removed if is_removed_first else deployed, observed, [drop], 0.0)
    if not is_removed_first:
        assert a_key() in replaced.by_service
        replaced.record_steps(removed, observed, [], 0.0)
    assert replaced.by_service == {}


def test_a_service_says_that_it_waits_for_its_failover_delay() -> None:
    """An update waits for it too, so `up` must name it."""
    worker = Worker(a_service(dray=ServiceExtensions(failover_delay_s=600.0)))
    worker.node = replace(
        worker.node, condition=NodeCondition.DOWN, condition_since_unix_s=worker.now_s
    )
    state = worker.state()
    verdicts = {node_id(1): NodeVerdict(node_id(1), worker.now_s)}
    snapshot = replace(state.snapshot, node_verdicts=verdicts)
    (note,) = reconcile(snapshot, state.leader_state.observed, worker.now_s, CountingIds()).notes
    memory = replace(state.leader_state, planning_notes={note.subject: (note.reason,)})
    problems = replace(state, leader_state=memory).service_view(worker.record).problems
    assert "not replaced before" in problems[0]  # `up` prints the first one while it waits


def test_a_task_of_a_rebooted_node_is_not_shown_as_running() -> None:
    """Its stored attempt is running until the engine has been asked, but no container is."""
    worker = Worker()
    assert "1 running" in format_slot_counts(worker.service().slots)
    worker.is_rebooted = True
    assert "1 starting" in format_slot_counts(worker.service().slots)


@pytest.mark.parametrize(
    ("first", "outcome"),
    [(RolloutState.RUNNING, WaitOutcome.CRASHED), (RolloutState.COMPLETED, WaitOutcome.CONVERGED)],
)
def test_a_crash_after_an_update_fails_only_the_up_that_has_made_it(first, outcome):
    """The command still waits for another service, and the container is back at once."""
    worker, progress = Worker(), FedTracker({"web": 1})

    def report(state):
        service = replace(worker.service(), rollout=Rollout(state, 0, 1))
        progress.apply_changes([ObjectChange(service=service)])

    report(first)
    report(RolloutState.COMPLETED)
    assert progress.outcome() is WaitOutcome.CONVERGED
    worker.crash(45)
    report(RolloutState.COMPLETED)
    assert progress.outcome() is outcome
