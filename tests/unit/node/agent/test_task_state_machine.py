"""The transitions of a task's state machine."""

from __future__ import annotations

import dataclasses
from dataclasses import replace

import pytest

from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    AttemptState,
    Health,
    RestartCondition,
    RestartPolicy,
    SlotKey,
    UnhealthyAction,
)
from dray.names import TaskId
from dray.node.agent.core.restarts import EXIT_HISTORY_MAX, RESTART_DELAY_MAX_S, RESTART_DELAY_MIN_S
from dray.node.agent.core.stop_gate import RestartRules, StopCause
from dray.node.agent.core.task import CommandKind, TaskState, build_attempt_report, next_command
from dray.node.agent.core.task_events import (
    BecameIdle,
    ClockReading,
    ConnectionArrived,
    ContainerCreated,
    ContainerExited,
    ContainerGone,
    ContainerStarted,
    ContainerStopped,
    DesiredStateChanged,
    HealthObserved,
    HookFailed,
    HostShuttingDown,
    ImageReady,
    RestartReviewed,
    StartDeadlineExceeded,
    StepFailed,
    StepRejected,
    TaskEvent,
    WaitElapsed,
)
from dray.node.agent.core.task_transitions import PULL_TRIES_MAX, START_DEADLINE_S, apply_event
from dray.node.features.monitoring.core.containers import list_restart_samples
from dray.node.runtime.interface import RefusalKind, Refused

S = AttemptState
NOW = ClockReading(100.0, 1_700_000_000.0)
RULES = RestartRules(RestartPolicy(delay_s=5.0), on_unhealthy=UnhealthyAction.RESTART_AT_ONCE)
NEVER = RestartRules(RestartPolicy(RestartCondition.NONE))
AWAY = StepFailed("the Docker Engine does not respond")
NO_IMAGE = StepRejected(Refused(RefusalKind.IMAGE_NOT_FOUND, "no such image: nginx:nope"))
NO_REGISTRY = StepRejected(
    Refused(RefusalKind.REGISTRY_UNREACHABLE, "registry is away", retryable=True)
)
EVENTS: tuple[TaskEvent, ...] = (
    DesiredStateChanged(True),
    DesiredStateChanged(False),
    WaitElapsed(),
    ImageReady("sha256:1"),
    ContainerCreated("c1", "10.192.0.5"),
    ContainerStarted(NOW.unix_s),
    HookFailed("hook"),
    ContainerExited(0),
    ContainerExited(1),
    ContainerGone(),
    HealthObserved(Health.HEALTHY),
    HealthObserved(Health.UNHEALTHY),
    RestartReviewed(()),
    ContainerStopped(),
    BecameIdle(),
    ConnectionArrived(),
    NO_IMAGE,
    NO_REGISTRY,
    AWAY,
    StartDeadlineExceeded(),
)


def a_state(state: AttemptState = S.PENDING, **changes: object) -> TaskState:
    """Return a task in some state."""
    base = TaskState(TaskId("a" * 26), SlotKey("shop", "web", 1), state=state)
    if state in (S.CREATING, S.STARTING):
        base = dataclasses.replace(base, deadline_at_s=NOW.monotonic_s + 50)
    if state >= S.STARTING:
        base = dataclasses.replace(base, container_id="c1")
    if state >= S.RUNNING:
        base = dataclasses.replace(base, started_unix_s=NOW.unix_s - 1)
    if state is S.STOPPING:
        base = dataclasses.replace(base, stop_cause=StopCause.ORDERED)
    return dataclasses.replace(base, **changes)  # type: ignore[arg-type]


def run(
    state: TaskState, *events: TaskEvent, rules: RestartRules = RULES, now: ClockReading = NOW
) -> TaskState:
    """Return the state after some events."""
    for event in events:
        state = apply_event(state, event, rules, now)
    return state


def test_a_task_steps_from_accepted_to_running() -> None:
    """Each step leads to the next command, and what was learnt on the way is kept."""
    state, seen = a_state(), []
    for event in (
        WaitElapsed(),
        ImageReady("sha256:1"),
        ContainerCreated("c1", "10.192.0.5", "fd00::5"),
        ContainerStarted(NOW.unix_s),
    ):
        seen.append((state.state, next_command(state).kind))
        state = apply_event(state, event, RULES, NOW)
    assert seen == [
        (S.PENDING, CommandKind.WAIT),
        (S.PULLING, CommandKind.PULL),
        (S.CREATING, CommandKind.CREATE),
        (S.STARTING, CommandKind.START),
    ]
    assert next_command(state).kind is CommandKind.WAIT_FOR_EXIT
    report = build_attempt_report(state)
    assert (report.state, report.container_id, report.address) == (S.RUNNING, "c1", "10.192.0.5")
    assert (report.image_digest, report.address6) == ("sha256:1", "fd00::5")
    assert state.deadline_at_s is None


@pytest.mark.parametrize(
    ("state", "to"),
    [
        (S.PENDING, S.STOPPED),
        (S.PULLING, S.STOPPED),
        (S.CREATING, S.STOPPING),
        (S.STARTING, S.STOPPING),
        (S.RUNNING, S.STOPPING),
        (S.STOPPING, S.STOPPING),
        (S.COMPLETED, S.COMPLETED),
        (S.FAILED, S.FAILED),
        (S.REJECTED, S.REJECTED),
        (S.STOPPED, S.STOPPED),
    ],
)
def test_a_task_can_be_stopped_from_every_state(state: AttemptState, to: AttemptState) -> None:
    """No container yet: it is over at once. One that may run is ended first. No other attempt."""
    due = {"next_attempt_unix_s": NOW.unix_s + 5} if state is S.FAILED else {}
    after = run(a_state(state, **due), DesiredStateChanged(False))
    assert (after.state, after.is_wanted or state is S.STOPPED) == (to, state is S.STOPPED)
    done = run(after, ContainerStopped(), WaitElapsed())
    assert done.is_finished
    assert done.attempt == 1
    assert run(done, DesiredStateChanged(True)).state is done.state


@pytest.mark.parametrize(
    ("event", "to", "words"),
    [
        (ContainerExited(0), S.COMPLETED, ""),
        (ContainerExited(3), S.FAILED, "exit code 3"),
        (ContainerExited(137), S.FAILED, "signal 9"),
        (ContainerExited(137, oom_killed=True), S.FAILED, "out of memory"),
        (ContainerExited(None), S.FAILED, "unknown exit code"),
        (ContainerExited(127, error="exec: no such file"), S.FAILED, "no such file"),
        (ContainerExited(0, is_reboot=True), S.FAILED, "node was rebooted"),
        (ContainerGone(), S.FAILED, "removed outside dray"),
        (ContainerGone(is_reboot=True), S.FAILED, "node was rebooted"),
    ],
)
def test_every_exit_has_a_state_and_a_reason(
    event: TaskEvent, to: AttemptState, words: str
) -> None:
    """Users read why a container ended; a new attempt is due after the policy's pause."""
    after = run(a_state(S.RUNNING), event)
    assert after.state is to
    assert words in after.reason
    pause_s = 0.0 if getattr(event, "is_reboot", False) else RESTART_DELAY_MIN_S
    assert after.next_attempt_unix_s == NOW.unix_s + pause_s
    assert next_command(after).kind is CommandKind.WAIT
    again = run(after, WaitElapsed())
    assert (again.attempt, again.state, again.container_id) == (2, S.PENDING, "")


def test_an_image_that_does_not_exist_rejects_the_attempt_with_the_reason() -> None:
    """A no of the engine ends the attempt at once, in its words."""
    after = run(a_state(S.PULLING), NO_IMAGE)
    assert (after.state, after.reason) == (S.REJECTED, "no such image: nginx:nope")
    assert run(a_state(S.PULLING), NO_IMAGE, rules=NEVER).is_finished


def test_an_unreachable_registry_is_retried_before_the_attempt_fails() -> None:
    """The task stays in PULLING with the reason, with growing pauses, up to a limit."""
    state, waits = a_state(S.PULLING), []
    for _ in range(PULL_TRIES_MAX - 1):
        state = run(state, NO_REGISTRY)
        assert (state.state, state.reason) == (S.PULLING, "registry is away")
        waits.append(state.wait_until_at_s - NOW.monotonic_s)
    assert waits == sorted(waits)
    assert run(state, NO_REGISTRY).state is S.REJECTED


def test_an_engine_outage_fails_nothing_and_resets_the_start_deadline() -> None:
    """The step is made again, and the start deadline begins again."""
    for at in (S.PULLING, S.CREATING, S.STARTING, S.RUNNING, S.STOPPING):
        after = run(a_state(at), AWAY)
        assert after.state is at
        assert after.wait_until_at_s > NOW.monotonic_s
        assert next_command(after).kind is next_command(a_state(at)).kind
        if at in (S.CREATING, S.STARTING):
            assert after.deadline_at_s == NOW.monotonic_s + START_DEADLINE_S


@pytest.mark.parametrize("at", [S.RUNNING, S.STOPPING])
def test_a_refusal_while_running_or_stopping_keeps_the_state_and_retries_later(
    at: AttemptState,
) -> None:
    """The step is repeated after a pause, not at once: the refusal may last."""
    after = run(a_state(at), NO_IMAGE)
    assert after.state is at
    assert after.wait_until_at_s > NOW.monotonic_s


@pytest.mark.parametrize("at", [S.CREATING, S.STARTING])
def test_a_missed_start_deadline_stops_the_container_and_fails_the_attempt(
    at: AttemptState,
) -> None:
    """The container may start any moment: it is stopped first, then the attempt has failed."""
    late = run(a_state(at, reason="port 80 is taken"), StartDeadlineExceeded())
    assert (late.state, late.stop_cause) == (S.STOPPING, StopCause.DEADLINE)
    after = run(late, ContainerStopped())
    assert after.state is S.FAILED
    assert "did not start within" in after.reason
    assert "port 80 is taken" in after.reason
    assert after.next_attempt_unix_s


def test_a_failed_start_hook_and_bad_health_end_the_container() -> None:
    """Both stop it as a stop would, and count as failures of the attempt."""
    hook = run(a_state(S.STARTING), HookFailed("post_start failed"), ContainerStopped())
    assert (hook.state, hook.reason) == (S.FAILED, "post_start failed")
    sick = run(a_state(S.RUNNING), HealthObserved(Health.UNHEALTHY))
    assert (sick.state, sick.stop_cause) == (S.STOPPING, StopCause.UNHEALTHY)
    assert run(sick, ContainerStopped()).state is S.FAILED
    assert run(sick, DesiredStateChanged(False), ContainerStopped()).state is S.STOPPED


@pytest.mark.parametrize(
    ("state", "event"),
    [
        (S.RUNNING, HealthObserved(Health.UNHEALTHY, "exit code 1: HTTP 502")),
        (S.STARTING, ContainerStarted(NOW.unix_s, Health.UNHEALTHY, "exit code 1: HTTP 502")),
    ],
    ids=["while it runs", "while its start hooks ran"],
)
def test_an_unhealthy_tasks_reason_is_its_check_output(
    state: AttemptState, event: TaskEvent
) -> None:
    """Until the attempt has ended, and after."""
    stopping = run(a_state(state), event)
    assert stopping.reason == "its health check failed: exit code 1: HTTP 502"
    assert run(stopping, ContainerStopped()).reason == stopping.reason


def test_an_unhealthy_service_without_restarts_keeps_running() -> None:
    """As with `docker compose`: bad health ends no service for good. A job is ended."""
    ill = run(a_state(S.RUNNING), HealthObserved(Health.UNHEALTHY, "exit code 1"), rules=NEVER)
    assert (ill.state, ill.health) == (S.RUNNING, Health.UNHEALTHY)
    assert ill.reason == "its health check failed: exit code 1"
    well = run(ill, HealthObserved(Health.HEALTHY), rules=NEVER)
    assert (well.state, well.health, well.reason) == (S.RUNNING, Health.HEALTHY, "")
    assert run(ill, RestartReviewed()).state is S.STOPPING, "its service is restarted from now on"
    began = ContainerStarted(NOW.unix_s, Health.UNHEALTHY)
    assert run(a_state(S.STARTING), began, rules=NEVER).state is S.RUNNING
    job = RestartRules(NEVER.restart, is_job=True)
    assert (
        run(
            a_state(S.RUNNING, health=Health.HEALTHY), HealthObserved(Health.UNHEALTHY), rules=job
        ).state
        is S.STOPPING
    )


@pytest.mark.parametrize(
    ("state", "events"),
    [
        (S.RUNNING, (ContainerExited(137, is_reboot=True),)),
        (S.RUNNING, (ContainerGone(is_reboot=True),)),
        (S.RUNNING, (HostShuttingDown(), ContainerStopped())),
        (S.STARTING, (StartDeadlineExceeded(), ContainerStopped())),
        (S.PULLING, (NO_REGISTRY,) * PULL_TRIES_MAX),
    ],
    ids=["reboot", "gone with it", "shutdown", "slow engine", "no registry"],
)
def test_a_reboot_or_start_timeout_retries_a_no_restart_service_but_not_a_job(
    state: AttemptState, events: tuple[TaskEvent, ...]
) -> None:
    """Without a restart a service is done when its container ends, not when its machine does."""
    assert run(a_state(state), *events, rules=NEVER).next_attempt_unix_s
    job = RestartRules(NEVER.restart, is_job=True)
    assert run(a_state(state), *events, rules=job).is_finished


@pytest.mark.parametrize(
    ("state", "events", "has_run"),
    [
        (S.RUNNING, (ContainerExited(255, is_reboot=True),), True),
        (S.RUNNING, (HostShuttingDown(), ContainerStopped()), True),
        (S.STARTING, (ContainerGone(is_reboot=True),), True),
        (S.CREATING, (HostShuttingDown(), ContainerStopped()), False),
        (S.CREATING, (StartDeadlineExceeded(), ContainerStopped()), False),
    ],
)
def test_with_restart_no_only_a_program_that_has_not_run_is_tried_again(state, events, has_run):
    """It may have done its work before the reboot."""
    rules = RestartRules(RestartPolicy(RestartCondition.NONE, attempts_max=0))
    assert run(a_state(state), *events, rules=rules).is_finished == has_run


def test_a_missing_image_is_final_without_a_restart_policy() -> None:
    """An image that does not exist will not exist in a minute: whoever asked for it is told."""
    assert run(a_state(S.PULLING), NO_IMAGE, rules=NEVER).is_finished


def test_a_late_exit_report_does_not_delay_the_restart() -> None:
    """The pause counts from the end."""
    limited = RestartRules(RestartPolicy(delay_s=5.0, attempts_max=3))
    ended = run(a_state(S.RUNNING), ContainerExited(1, report_delay_s=2.0), rules=limited)
    assert ended.wait_until_at_s == NOW.monotonic_s + 3.0
    assert ended.next_attempt_unix_s == NOW.unix_s + 3.0


def test_becoming_healthy_updates_health_but_not_the_task_state() -> None:
    """A check that succeeds is news for discovery only."""
    after = run(a_state(S.RUNNING), HealthObserved(Health.HEALTHY))
    assert (after.state, after.health) == (S.RUNNING, Health.HEALTHY)
    assert run(after, HealthObserved(Health.HEALTHY)) is after


def pauses_of(policy: RestartPolicy, ran_s: tuple[float, ...]) -> list[float]:
    """Return the pauses before the next attempts of a container that crashes after these times."""
    rules, pauses, state = RestartRules(policy), [], a_state(S.RUNNING)
    for number, each_s in enumerate(ran_s, start=1):
        began = dataclasses.replace(state, state=S.RUNNING, started_unix_s=NOW.unix_s - each_s)
        ended = run(began, ContainerExited(1), rules=rules)
        pauses.append(round(ended.next_attempt_unix_s - NOW.unix_s, 2))
        assert ended.wait_until_at_s == pytest.approx(NOW.monotonic_s + pauses[-1])
        state = run(ended, WaitElapsed(), rules=rules)
        assert build_attempt_report(state).restarts == number
    return pauses


def test_a_stable_task_restarts_at_once_and_a_crash_loop_backs_off() -> None:
    """Up to the pause of the file, 5 s by default; a container that ran on begins again."""
    loop = (3600.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0)
    grown = [0.0, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]
    assert pauses_of(RestartPolicy(), (*loop, 3600.0, 1.0)) == [*grown, 0.0, 0.1]
    assert pauses_of(RestartPolicy(delay_s=0.3), loop[:5]) == [0.0, 0.1, 0.2, 0.3, 0.3]
    assert pauses_of(RestartPolicy(delay_s=0.0), loop) == grown


def test_backoff_resets_only_after_a_run_longer_than_the_restart_window() -> None:
    """A minute is not enough for who asks for two."""
    assert pauses_of(RestartPolicy(window_s=120.0), (60.0, 60.0, 130.0)) == [0.1, 0.2, 0.0]


def test_with_max_attempts_backoff_starts_at_the_configured_delay() -> None:
    """What the service waits for may need a while; so may a registry."""
    limited = RestartPolicy(attempts_max=9)
    assert pauses_of(limited, (3600.0, 1.0, 1.0, 1.0)) == [0.0, 5.0, 10.0, 20.0]
    refused, policy = StepRejected(Refused(RefusalKind.OTHER, "no such image")), RestartPolicy()
    state = a_state(S.PULLING, failures=9)
    after = run(state, refused, rules=RestartRules(policy))
    assert after.next_attempt_unix_s == NOW.unix_s + RESTART_DELAY_MAX_S


@pytest.mark.parametrize(
    ("rules", "event", "is_restarted"),
    [
        (NEVER, ContainerExited(1), False),
        (RestartRules(RestartPolicy(RestartCondition.ON_FAILURE)), ContainerExited(0), False),
        (RestartRules(RestartPolicy(RestartCondition.ON_FAILURE)), ContainerExited(1), True),
        (RestartRules(RestartPolicy(RestartCondition.UNLESS_STOPPED)), ContainerExited(0), True),
        (RestartRules(RestartPolicy(), is_job=True), ContainerExited(0), False),
        (RestartRules(RestartPolicy(), is_job=True), ContainerExited(1), True),
        (RestartRules(RestartPolicy(attempts_max=0)), ContainerExited(1), False),
    ],
)
def test_the_restart_policy_decides_on_another_attempt(
    rules: RestartRules, event: TaskEvent, is_restarted: bool
) -> None:
    """Condition, kind of service and limit say whether another attempt follows."""
    after = run(a_state(S.RUNNING), event, rules=rules)
    assert bool(after.next_attempt_unix_s) is is_restarted
    assert after.is_finished is not is_restarted


def test_an_attempt_limit_above_the_history_size_is_enforced() -> None:
    """A container that always crashes is given up in the end, however often it may be restarted."""
    rules = RestartRules(RestartPolicy(delay_s=0.0, attempts_max=1_000))
    ends = tuple(NOW.unix_s - 1 - number for number in range(EXIT_HISTORY_MAX))
    assert run(a_state(S.RUNNING, ends_unix_s=ends), ContainerExited(1), rules=rules).is_finished


def test_a_container_that_is_already_unhealthy_when_started_is_stopped() -> None:
    """Its health does not change any more, so nothing else would end it."""
    state = run(a_state(S.STARTING), ContainerStarted(NOW.unix_s, Health.UNHEALTHY))
    assert (state.state, state.stop_cause) == (S.STOPPING, StopCause.UNHEALTHY)


def test_the_attempt_limit_counts_only_exits_within_its_window() -> None:
    """Old failures are forgotten; the reason says which limit was reached."""
    rules = RestartRules(RestartPolicy(delay_s=0.0, attempts_max=2, window_s=60.0))
    recent = a_state(S.RUNNING, ends_unix_s=(NOW.unix_s - 20, NOW.unix_s - 10))
    given_up = run(recent, ContainerExited(1), rules=rules)
    assert given_up.is_finished
    assert "restarted 2 times within 60 s" in given_up.reason
    old = a_state(S.RUNNING, ends_unix_s=(NOW.unix_s - 200, NOW.unix_s - 100))
    assert not run(old, ContainerExited(1), rules=rules).is_finished


@pytest.mark.parametrize("at", list(AttemptState))
@pytest.mark.parametrize("event", EVENTS, ids=range(len(EVENTS)))
def test_no_event_moves_a_task_state_backwards(at: AttemptState, event: TaskEvent) -> None:
    """(attempt, state) only grows, an ended attempt stays ended, and there is always a command."""
    before = a_state(at)
    after = run(before, event)
    assert after.version >= before.version
    if at in TERMINAL_ATTEMPT_STATES and after.attempt == before.attempt:
        assert after.state is before.state
    assert next_command(after).kind in CommandKind


def test_oom_kill_and_restart_counters_accumulate_across_attempts() -> None:
    """The container's own counter is gone before it is scraped."""
    state = a_state(S.RUNNING)
    for is_oom in (True, False, True):
        exited = ContainerExited(137, oom_killed=is_oom)
        state = run(run(replace(state, state=S.RUNNING), exited), WaitElapsed())
    samples = {sample.metric.name: sample.value for sample in list_restart_samples([state])}
    assert samples == {"dray_task_restarts_total": 3, "dray_task_oom_kills_total": 2}


def test_an_unhealthy_container_with_data_keeps_running():
    """It only leaves the traffic."""
    rules = RestartRules(RestartPolicy(RestartCondition.ANY), has_data=True)
    state = run(a_state(S.RUNNING), HealthObserved(Health.UNHEALTHY), rules=rules)
    assert (state.state, state.health) == (S.RUNNING, Health.UNHEALTHY)


def test_the_next_attempt_reports_an_expired_lease_as_the_interruption():
    """It begins at once, so the leader may see no report of the end."""
    ended = ContainerExited(0, has_lease_expired=True)
    state = run(a_state(S.RUNNING), ended, WaitElapsed())
    assert state.attempt == 2
    assert "lease expired" in build_attempt_report(state).interruption
    assert not run(replace(state, state=S.RUNNING), ContainerExited(1), WaitElapsed()).interruption


LIMITED = RestartRules(RestartPolicy(RestartCondition.ON_FAILURE, delay_s=1.0, attempts_max=1))
NO_MOUNT = StepRejected(Refused(RefusalKind.MOUNT_MISSING, "bind source path does not exist"))


@pytest.mark.parametrize(
    ("state", "events", "has_backoff"),
    [
        (S.PULLING, [NO_REGISTRY] * PULL_TRIES_MAX, True),
        (S.PULLING, [NO_IMAGE], True),
        (S.CREATING, [NO_MOUNT], True),
        (S.STARTING, [StartDeadlineExceeded(), ContainerStopped()], True),
        (S.RUNNING, [ContainerExited(137, oom_killed=True)], True),
        (S.RUNNING, [ContainerGone()], True),
        (S.RUNNING, [ContainerExited(0, is_engine_restart=True)], False),
        (S.RUNNING, [ContainerExited(255, is_reboot=True)], False),
        (S.RUNNING, [ContainerExited(137, is_fenced=True)], False),
    ],
)
def test_pull_mount_and_start_failures_do_not_count_against_max_attempts(
    state, events, has_backoff
) -> None:
    """After any number of other ends, it still has its one restart."""
    task = a_state()
    for _ in range(3):
        task = a_state(state, ends_unix_s=task.ends_unix_s, failures=task.failures)
        task = run(task, *events, rules=LIMITED)
        assert task.next_attempt_unix_s
        assert (task.next_attempt_unix_s > NOW.unix_s) == has_backoff
    assert bool(build_attempt_report(task).restarts) == has_backoff
    for is_finished in (False, True):
        task = run(
            a_state(S.RUNNING, ends_unix_s=task.ends_unix_s), ContainerExited(1), rules=LIMITED
        )
        assert task.is_finished == is_finished


def test_a_no_restart_service_retries_a_mount_or_image_only_if_it_had_it_before() -> None:
    """A mount may come late after a reboot. At the first start, `dray up` must fail at once."""
    assert run(a_state(S.CREATING), NO_MOUNT, rules=NEVER).is_finished
    assert not run(a_state(S.CREATING, attempt=2), NO_MOUNT, rules=NEVER).is_finished
    assert run(a_state(S.PULLING), NO_IMAGE, rules=NEVER).is_finished
    pinned = replace(NEVER, has_known_image=True)
    assert not run(a_state(S.PULLING), NO_IMAGE, rules=pinned).is_finished


def test_a_job_is_retried_after_a_registry_outage_but_not_for_a_missing_image() -> None:
    """Whoever waits for it gets a result."""
    job, retried = replace(LIMITED, is_job=True), a_state(S.PULLING, ends_unix_s=(NOW.unix_s,))
    assert not run(retried, *[NO_REGISTRY] * PULL_TRIES_MAX, rules=job).is_finished
    assert run(retried, NO_IMAGE, rules=job).is_finished
