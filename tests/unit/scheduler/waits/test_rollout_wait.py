"""Waiting for a deployment stops at the right time, with the right exit code."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.terminal.progress import (
    fit_to_screen,
    format_progress_cells,
)
from dray.model import (
    Canary,
    Dependency,
    DependencyCondition,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
)
from dray.scheduler.features.waits.core.progress import REASON_DELAY_S
from dray.scheduler.features.waits.core.status_lines import LOG_QUIET_S
from dray.views import (
    CanaryStatus,
    ObjectChange,
    Rollout,
    RolloutState,
    Service,
    SlotState,
    WaitOutcome,
    WriteKind,
)
from tests.support.builders import a_record, a_service
from tests.support.waits import FedTracker
from tests.unit.cli.views.builders import NOW_S, a_service_view


def _log(*timeline: tuple[float, Service | None], revision: int = 1) -> list[str]:
    """Return the lines for a service's states at these times; None: a heartbeat."""
    progress = FedTracker({"web": revision})
    return [
        line
        for now_s, service in timeline
        for line in progress.apply_changes([ObjectChange(service=service)], now_s)
    ]


def _outcome(*services: Service, wanted: dict[str, int] | None = None) -> WaitOutcome:
    progress = FedTracker(wanted or {"web": 2})
    progress.apply_changes(ObjectChange(service=service) for service in services)
    return progress.outcome()


@pytest.mark.parametrize(
    ("service", "outcome"),
    [
        (a_service_view(revision=2, is_converged=True), WaitOutcome.CONVERGED),
        (a_service_view(revision=3, is_converged=True), WaitOutcome.CONVERGED),
        (a_service_view(revision=1, is_converged=True), WaitOutcome.PENDING),
        (a_service_view(revision=2), WaitOutcome.PENDING),
        (a_service_view(revision=2, rollout=RolloutState.RUNNING), WaitOutcome.PENDING),
        (a_service_view(revision=2, rollout=RolloutState.PAUSED), WaitOutcome.PAUSED),
        (a_service_view(revision=2, rollout=RolloutState.ROLLING_BACK), WaitOutcome.PENDING),
        (
            a_service_view(revision=2, rollout=RolloutState.ROLLED_BACK, state=SlotState.RUNNING),
            WaitOutcome.ROLLED_BACK,
        ),
        # The earlier revision has yet to come up.
        (a_service_view(revision=2, rollout=RolloutState.ROLLED_BACK), WaitOutcome.PENDING),
        # A rollout of an earlier change says nothing about this one.
        (a_service_view(revision=1, rollout=RolloutState.PAUSED), WaitOutcome.PENDING),
        (a_service_view("db", revision=2, is_converged=True), WaitOutcome.PENDING),
    ],
)
def test_a_service_is_done_when_this_or_a_newer_revision_converges(
    service: Service, outcome: WaitOutcome
) -> None:
    """It is so when this revision or a newer one has converged."""
    assert _outcome(service) is outcome


@pytest.mark.parametrize("state", [RolloutState.ROLLED_BACK, RolloutState.PAUSED])
def test_scaling_to_zero_after_a_failed_update_converges_once_no_task_is_left(
    state: RolloutState,
) -> None:
    """The update before it may have failed; its verdict is carried over to the new revision."""
    running = a_service_view(revision=2, rollout=state, state=SlotState.RUNNING)
    spec = replace(running.record.spec, mode=ServiceMode(replicas=0))
    stopping = replace(running, record=replace(running.record, spec=spec), desired=0)
    assert _outcome(stopping) is WaitOutcome.PENDING
    assert _outcome(replace(stopping, slots=(), is_converged=True)) is WaitOutcome.CONVERGED


def by_degrees(status: CanaryStatus) -> Service:
    """Return a service with canary updates to revision 2."""
    found = a_service_view(revision=2, rollout=RolloutState.RUNNING)
    assert found.rollout is not None
    canary = Canary((5, 50), 60.0)
    record = replace(found.record, spec=a_service(dray=ServiceExtensions(canary=canary)))
    return replace(found, record=record, rollout=replace(found.rollout, canary=status))


def test_an_update_awaiting_manual_promotion_is_not_waited_for() -> None:
    """But by who has just said that it is to go on. The pauses between steps come on top."""
    held, moved = CanaryStatus(1, 2, is_held=True), CanaryStatus(2, 2, 100)
    assert _outcome(by_degrees(held)) is _outcome(by_degrees(moved)) is WaitOutcome.CONVERGED
    assert _outcome(by_degrees(CanaryStatus(1, 2, 5))) is WaitOutcome.PENDING
    assert _outcome(by_degrees(moved), wanted={"web": 1}) is WaitOutcome.CONVERGED
    reverted = replace(by_degrees(moved), record=a_record(a_service(), revision=3))
    assert _outcome(reverted, wanted={"web": 3}) is WaitOutcome.PENDING
    progress = FedTracker({"web": 2}, kind=WriteKind.PROMOTION)
    progress.apply_changes([ObjectChange(service=by_degrees(held))])
    assert progress.outcome() is WaitOutcome.PENDING
    assert progress.total_canary_pause_s() == 120.0


def test_only_the_live_display_shows_requests_per_revision() -> None:
    """Lines do not: there would be one a second."""
    status = CanaryStatus(1, 2, 5, old_requests=950, old_errors=1, new_requests=50, new_errors=3)
    progress = FedTracker({"web": 2})
    (line,) = progress.apply_changes([ObjectChange(service=by_degrees(status))])
    assert "failed" not in line
    (standing,) = progress.service_progress()
    assert "failed requests: 3 of 50 with revision 2, 1 of 950 with revision 1" in standing.summary


def test_the_wait_lasts_until_every_service_has_an_outcome() -> None:
    """One that is not there yet keeps the rest waiting; a failure tells once the others ended."""
    wanted = {"web": 1, "db": 1}
    web = a_service_view(is_converged=True)
    failed = a_service_view("db", revision=1, rollout=RolloutState.PAUSED)
    assert _outcome(web, wanted=wanted) is WaitOutcome.PENDING
    assert _outcome(web, failed, wanted=wanted) is WaitOutcome.PAUSED
    assert _outcome(failed, wanted=wanted) is WaitOutcome.PENDING


def test_a_paused_update_outranks_a_rollback_in_the_outcome() -> None:
    """A paused update is worse than one that was rolled back."""
    progress = FedTracker({"api": 1, "db": 1})
    back = a_service_view("api", rollout=RolloutState.ROLLED_BACK, state=SlotState.RUNNING)
    paused = a_service_view("db", rollout=RolloutState.PAUSED)
    progress.apply_changes(ObjectChange(service=service) for service in (back, paused))
    assert (progress.outcome(), progress.unconverged_services()[0]) == (WaitOutcome.PAUSED, "db")


def a_failed_job(name: str = "job", **fields: object) -> Service:
    """Return a job whose only slot has failed for good."""
    return replace(a_service_view(name, state=SlotState.FAILED), failed=1, **fields)  # type: ignore[arg-type]


def test_a_job_that_failed_for_good_ends_the_wait_as_failed() -> None:
    """It will not run again; one that waits out its back-off has not failed for good."""
    wanted = {"job": 1}
    assert _outcome(a_failed_job(), wanted=wanted) is WaitOutcome.FAILED
    assert _outcome(a_failed_job(), wanted={"job": 2}) is WaitOutcome.PENDING
    assert _outcome(replace(a_failed_job(), failed=0), wanted=wanted) is WaitOutcome.PENDING
    assert _outcome(replace(a_failed_job(), desired=2), wanted=wanted) is WaitOutcome.PENDING


def test_dependents_of_a_failed_job_are_not_waited_for() -> None:
    """What depends on its end, and what depends on that, cannot start; others are waited for."""
    wanted = {"job": 1, "web": 1, "proxy": 1, "db": 1}

    def depending(name: str, on: str, condition: DependencyCondition) -> Service:
        service = a_service_view(name)
        spec = replace(service.record.spec, depends_on=(Dependency(on, condition),))
        return replace(service, record=replace(service.record, spec=spec))

    web = depending("web", "job", DependencyCondition.COMPLETED)
    proxy = depending("proxy", "web", DependencyCondition.STARTED)
    db = a_service_view("db", is_converged=True)
    assert _outcome(a_failed_job(), web, proxy, db, wanted=wanted) is WaitOutcome.FAILED
    assert _outcome(a_failed_job(), web, proxy, wanted=wanted) is WaitOutcome.PENDING
    unready = a_service_view("db")
    assert _outcome(a_failed_job(), web, proxy, unready, wanted=wanted) is WaitOutcome.PENDING
    started = depending("web", "job", DependencyCondition.STARTED)
    assert _outcome(a_failed_job(), started, proxy, db, wanted=wanted) is WaitOutcome.PENDING


@pytest.mark.parametrize("is_required", [True, False])
def test_a_failed_update_ends_the_wait_for_its_dependents(is_required: bool) -> None:
    """Their updates never begin, unless the dependency is optional."""
    web = a_service_view()
    spec = replace(web.record.spec, depends_on=(Dependency("db", required=is_required),))
    web = replace(web, record=replace(web.record, spec=spec))
    db = a_service_view("db", revision=1, rollout=RolloutState.PAUSED)
    expected = WaitOutcome.PAUSED if is_required else WaitOutcome.PENDING
    assert _outcome(web, db, wanted={"web": 1, "db": 1}) is expected


def test_a_canary_step_at_100_percent_is_still_pending() -> None:
    """It may still be rolled back."""
    service = by_degrees(CanaryStatus(2, 2, 100))
    spec = a_service(dray=ServiceExtensions(canary=Canary((50, 100), 60.0)))
    assert (
        _outcome(replace(service, record=replace(service.record, spec=spec))) is WaitOutcome.PENDING
    )


def test_the_passing_states_of_a_healthy_start_are_not_logged() -> None:
    """Their reasons would read as faults."""
    pending = a_service_view(state=SlotState.PENDING, problems=("waits for a node",))
    done = a_service_view(state=SlotState.RUNNING, is_converged=True)
    assert _log((0, pending), (1, a_service_view()), (2, done), (3, done), (99, None)) == [
        "web: done, 1 running"
    ]


def test_a_repeated_error_is_logged_at_once_and_only_once() -> None:
    """Its time and process id differ with each attempt."""
    states = []
    for pid in range(20):
        error = f"12:00:{pid:02} [{pid}] FATAL: no password"
        states += [a_service_view(state=SlotState.FAILED, problems=(error,)), a_service_view()]
    assert _log(*enumerate(states)) == [
        "web: 0 of 1 running, 1 failed; 12:00:00 [0] FATAL: no password"
    ]


def test_a_stop_is_called_a_stop_even_after_a_failed_update() -> None:
    """That update's message is no news about the stop."""
    rollout = Rollout(RolloutState.ROLLED_BACK, 1, 3, message="revision 2 failed")
    stopped = Service(a_record(a_service(replicas=0), revision=3), (), 0, True, rollout)
    assert _log((0, stopped), revision=3) == ["web: stopped"]


def test_only_an_update_of_this_wait_says_why_it_stopped_first() -> None:
    """An unchanged service still has its last rollout."""
    rollout = Rollout(RolloutState.RUNNING, 1, 2, total=1, stop_first_reason="it is a singleton")
    updating = replace(a_service_view(revision=2, state=SlotState.RUNNING), rollout=rollout)
    done = replace(
        updating, is_converged=True, rollout=replace(rollout, state=RolloutState.COMPLETED)
    )
    assert _log((0, updating), (1, done)) == [
        "web: done, 1 running; stopped first: it is a singleton"
    ]
    assert _log((0, done)) == ["web: done, 1 running"]


def test_a_failed_update_is_logged_once_while_its_rollback_goes_on() -> None:
    """Another line follows only if the rollback is stuck."""
    rollout = Rollout(RolloutState.ROLLING_BACK, 1, 2, message="revision 2 failed: exit code 3")
    failed = a_service_view(revision=2, state=SlotState.FAILED, problems=("exit code 3",))
    stuck = a_service_view(revision=2, state=SlotState.PENDING, problems=("no node fits",))
    failed, stuck = replace(failed, rollout=rollout), replace(stuck, rollout=rollout)
    assert _log((0, failed), (1, stuck), (1 + LOG_QUIET_S, None), (99, None)) == [
        "web: 0 of 1 running, 1 failed; revision 2 failed: exit code 3",
        "web: 0 of 1 running, 1 pending; no node fits",
    ]


def test_problems_are_listed_for_unconverged_services() -> None:
    """They are what the person reads when the time is over."""
    progress = FedTracker({"web": 1, "db": 1})
    progress.apply_changes(
        [
            ObjectChange(service=a_service_view(problems=("no node has a GPU",))),
            ObjectChange(service=a_service_view("db", is_converged=True)),
        ]
    )
    assert progress.problem_lines() == ["web: no node has a GPU"]


def test_the_reason_for_a_wait_appears_once_it_is_long() -> None:
    """A log gets it once, even if nothing else changes."""
    progress = FedTracker({"web": 1, "db": 1})
    blocked = a_service_view(problems=("no node has a GPU",))
    assert progress.apply_changes([ObjectChange(service=blocked)]) == []
    for now_s, count in ((REASON_DELAY_S - 1, 0), (REASON_DELAY_S, 1)):
        assert progress.apply_changes([], now_s) == []
        assert len(progress.service_progress(is_final=False)[1].problems) == count
    assert progress.apply_changes([], LOG_QUIET_S) == [
        "web: 0 of 1 running, 1 starting; no node has a GPU"
    ]
    assert progress.apply_changes([], 2 * LOG_QUIET_S) == []
    unknown, web = progress.service_progress()
    assert (unknown.service, unknown.ready_slots, unknown.summary) == ("db", 0, "waits")
    assert (web.ready_slots, web.desired_slots, web.problems) == (0, 1, ("no node has a GPU",))
    assert format_progress_cells(web, NOW_S) == (
        "web",
        "░" * 10,
        "0/1",
        "1 starting",
    )


def test_a_failed_rollout_is_reported_with_its_reason() -> None:
    """Not that it is not so yet: it never will be."""
    progress = FedTracker({"web": 2})
    failed = a_service_view(revision=2, rollout=RolloutState.PAUSED)
    assert failed.rollout is not None
    told = replace(failed.rollout, message="revision 2 failed at web.1: exit code 3")
    service = replace(failed, rollout=told, problems=("exit code 3",))
    [line] = progress.apply_changes([ObjectChange(service=service)])
    assert line.count("exit code 3") == 1
    assert progress.rollout_failure_messages() == ["web: revision 2 failed at web.1: exit code 3"]
    assert progress.unconverged_services() == ["web"]


def test_an_error_that_differs_only_by_source_port_is_not_reprinted() -> None:
    """Each try of a pull comes from another port of the node."""
    tries = [
        a_service_view(problems=(f"read udp 10.0.0.1:{port}->10.0.0.2:53: refused",))
        for port in (40_001, 40_002)
    ]
    timeline = enumerate(tries * 3)
    assert len(_log(*((number * LOG_QUIET_S / 2, each) for number, each in timeline))) == 1


def test_pull_progress_updates_live_only_on_a_terminal() -> None:
    """A pipe gets one line if it takes long; a terminal sees the amount grow."""
    progress = FedTracker({"web": 1})
    pulls = [
        "nginx:1.29",
        "nginx:1.29: 3 MB",
        "nginx:1.29: 40 of 480 MB",
        "nginx:1.29: 480 of 480 MB",
    ]
    lines: list[str] = []
    drawn: list[str] = []
    for number, problems in enumerate([*((f"pulling {pull}",) for pull in pulls), ()]):
        change = ObjectChange(service=a_service_view(problems=problems))
        lines += progress.apply_changes([change], number * LOG_QUIET_S)
        [web] = progress.service_progress()
        drawn += web.problems
    assert lines == ["web: 0 of 1 running, 1 starting; pulling nginx:1.29: 3 MB"]
    assert drawn == [f"pulling {pull}" for pull in pulls]


def test_the_remaining_monitor_time_is_shown_in_the_progress_row() -> None:
    """All run and only time is missing: a terminal says so, and how much is left."""
    progress = FedTracker({"web": 1})
    watched = replace(a_service_view(), watched_until_unix_s=NOW_S + 2.3)
    assert progress.apply_changes([ObjectChange(service=watched)]) == []
    [web] = progress.service_progress()
    assert web.outcome is WaitOutcome.PENDING
    assert format_progress_cells(web, NOW_S)[-1] == "1 starting, watched for up to 5 s: 3 s left"
    assert format_progress_cells(web, NOW_S + 3)[-1] == "1 starting, watched for up to 5 s"


def test_problems_of_a_converged_service_are_still_reported() -> None:
    """A port that one node cannot open is no failure, and no secret."""
    progress = FedTracker({"web": 1, "db": 1})
    told = ("not published on node n1: port 80/tcp is taken by another program",)
    web = a_service_view(is_converged=True, problems=told)
    progress.apply_changes([ObjectChange(service=web), ObjectChange(service=a_service_view("db"))])
    assert progress.warning_lines() == [f"web: {told[0]}"]
    assert progress.problem_lines() == ["db: 0 of 1 running, 1 starting"]


def test_a_blocked_service_ends_the_wait_and_its_cause_is_named_first() -> None:
    """The dependency that has failed explains more than the service that waits for it."""
    api = replace(a_service_view("api"), blocked_reason="it depends on db, which has failed")
    assert _outcome(api, wanted={"api": 1}) is WaitOutcome.BLOCKED
    progress = FedTracker({"api": 1, "db": 1})
    db = replace(a_service_view("db", state=SlotState.FAILED), failed=1)
    progress.apply_changes([ObjectChange(service=api), ObjectChange(service=db)])
    assert progress.outcome() is WaitOutcome.FAILED
    assert progress.unconverged_services() == ["db", "api"]
    assert progress.problem_lines()[0] == f"api: {api.blocked_reason}"


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, WaitOutcome.CONVERGED),
        ({"watched_until_unix_s": 5.0}, WaitOutcome.PENDING),
        ({"has_only_port_problems": False}, WaitOutcome.PENDING),
    ],
)
def test_ignores_ports_treats_a_service_with_taken_ports_as_converged(
    changes: dict[str, object], outcome: WaitOutcome
) -> None:
    """A stack starts beside the Swarm, which still listens on them; all else is waited for."""
    web = a_service_view(state=SlotState.RUNNING, problems=("not published on node n1: in use",))
    web = replace(web, blocked_reason="in use", unpublished_nodes=1, has_only_port_problems=True)
    web = replace(web, **changes)
    progress = FedTracker({"web": 1}, ignores_ports=True)
    progress.apply_changes([ObjectChange(service=web)])
    assert progress.outcome() is outcome


def test_update_progress_counts_updated_replicas() -> None:
    """All replicas run all the time; how many of the old ones are left is what matters."""
    service = a_service_view(revision=2, state=SlotState.RUNNING)
    rollout = Rollout(RolloutState.RUNNING, 1, 2, updated=2, total=4)
    progress = FedTracker({"web": 2})
    lines = []
    for updated in range(3):  # a log gets the count only now and then
        view = replace(service, rollout=replace(rollout, updated=updated), desired=4)
        lines += progress.apply_changes([ObjectChange(service=view)], updated * LOG_QUIET_S / 2)
    assert lines == ["web: 2 of 4 updated, 1 running"]
    (standing,) = progress.service_progress()
    assert (standing.ready_slots, standing.desired_slots) == (2, 4)


def test_a_completed_task_of_a_non_job_service_gets_a_note_that_it_is_restarted() -> None:
    """A job in a file with `deploy:` runs forever unless it says otherwise."""
    service = a_service_view(state=SlotState.COMPLETED)
    progress = FedTracker({"web": 1})
    (line,) = progress.apply_changes([ObjectChange(service=service)])
    assert "restarted" in line
    assert "restarted" in progress.problem_lines()[0]
    job = replace(service.record.spec, mode=ServiceMode(ServiceModeKind.REPLICATED_JOB))
    working = replace(service, record=replace(service.record, spec=job))
    assert progress.apply_changes([ObjectChange(service=working)]) == []


def test_a_small_terminal_hides_finished_services_first() -> None:
    """Services that are waited for keep their lines, and long reasons are folded and cut."""
    names = [f"s{number}" for number in range(9)]
    progress = FedTracker(dict.fromkeys([*names, "web"], 1))
    done = [ObjectChange(service=a_service_view(name, is_converged=True)) for name in names]
    reason = "its health check failed: " + "connection refused " * 9
    progress.apply_changes([*done, ObjectChange(service=a_service_view(problems=(reason,)))])
    rows, left_out = fit_to_screen(progress.service_progress(), 80, rows_max=6, note_lines_max=2)
    assert [each.service for each, _ in rows] == ["s0", "s1", "s2", "web"]
    assert left_out == 6
    assert [len(lines) for _, lines in rows] == [0, 0, 0, 2]
    assert all(len(line) < 80 for _, lines in rows for line in lines)
    rows, left_out = fit_to_screen(progress.service_progress(), 80, rows_max=1, note_lines_max=2)
    assert ([each.service for each, _ in rows], left_out) == (["web"], 9)


def test_crashes_of_the_replaced_revision_give_no_warning() -> None:
    """The old container of a crash loop goes on crashing while `dray revert` waits."""
    progress = FedTracker({"web": 2})
    for restarts in (7, 8, 0):
        service = a_service_view(revision=2, is_converged=not restarts)
        slots = (replace(service.slots[0], restarts=restarts),)
        progress.apply_changes([ObjectChange(service=replace(service, slots=slots))])
    assert (progress.outcome(), progress.warning_lines()) == (WaitOutcome.CONVERGED, [])
