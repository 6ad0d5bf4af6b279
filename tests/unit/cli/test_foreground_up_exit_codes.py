"""`dray up` in the foreground: which exits count, and the exit code that they give."""

from dataclasses import replace

import pytest

from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.foreground.abort_policy import AbortPolicy
from dray.cli.workflows.foreground.exit_mode_overrides import adapt_project
from dray.cluster.exits import (
    UNKNOWN_TIMEOUT_S,
    ContainerExit,
    ExitTracker,
    has_ended,
)
from dray.model import (
    AttemptReport,
    AttemptState,
    Dependency,
    FailureAction,
    ProjectSpec,
    RestartCondition,
)
from dray.views import JobResult, SlotState, Task
from tests.support.builders import a_service, a_slot, task_id


def build_task(code=None, *, number=1, revision=2, **fields):
    """Return a task of web.1 that runs, or has exited with a code."""
    state = {None: "RUNNING", 0: "COMPLETED"}.get(code, "FAILED")
    report = AttemptReport(
        task_id(number), 1, AttemptState[state], exit_code=code, started_unix_s=1.0
    )
    report = replace(report, **fields)
    return Task(
        a_slot(1), SlotState[state], task_id(number), service_revision=revision, observed=report
    )


def make_history(task):
    """Return a task as the history lists it."""
    return replace(task, is_replaced=True)


RUNNING = build_task()
UNKNOWN = replace(RUNNING, state=SlotState.UNKNOWN, observed=None)
JOB_ENDED = Task(
    a_slot(1), SlotState.COMPLETED, service_revision=2, job_result=JobResult(0, task_id(1), 1)
)
POLLS = {
    "once": ([[RUNNING], [build_task(3)], [build_task(3)]], [3]),
    "job": ([[RUNNING], [JOB_ENDED]], [0]),
    "rolled back": ([[build_task(0, number=2, revision=1), make_history(build_task(3))]], [3]),
    "restarted": ([[RUNNING], [build_task(attempt=2), make_history(build_task(3))]], [3]),
    "failed over": ([[RUNNING], [build_task(number=2), make_history(RUNNING)]], [None]),
    "removed": ([[RUNNING], []], [None]),
    "election": ([[RUNNING], [UNKNOWN], [build_task(0)]], [0]),
    "node down": ([[RUNNING], [UNKNOWN], [UNKNOWN]], [None]),
    "rebooted": ([[RUNNING], [build_task(1, exit_code=0)]], [None]),
}


@pytest.mark.parametrize(("polls", "codes"), POLLS.values(), ids=POLLS)
def test_each_container_exit_is_reported_once(polls, codes):
    """One that disappears has no code, which is a failure."""
    tracker, exits = ExitTracker({"web": 2}, ()), []
    for index, tasks in enumerate(polls):
        exits += tracker.observe(tasks, index * UNKNOWN_TIMEOUT_S / 2)
    assert [ended.code for ended in exits] == codes
    assert [bool(ended.status) for ended in exits] == [code != 0 for code in codes]


def test_only_the_new_exit_of_a_container_that_starts_again_counts():
    """Both runs have the same task and attempt."""
    old = build_task(0, revision=1)
    tracker, history = ExitTracker({"web": 2}, [old]), make_history(old)
    assert not tracker.observe([build_task(0)], 0.0)  # only its revision has changed
    assert not tracker.observe([history, build_task(started_unix_s=2.0)], 1.0)
    (ended,) = tracker.observe([history, build_task(3, started_unix_s=2.0)], 2.0)
    assert ended.code == 3


def test_an_exit_from_before_the_command_started_is_ignored():
    """Its service runs again instead, unless it is restarted anyway."""
    earlier = [build_task(0)]
    assert ExitTracker({"web": 2}, earlier).observe(earlier, 0.0) == []
    assert has_ended(earlier[0])
    assert not has_ended(build_task(0, next_attempt_unix_s=5.0))


FROM_TESTS = {"code_from": "tests", "on_exit": True}


@pytest.mark.parametrize(
    ("flags", "codes", "cause", "status"),
    [
        (FROM_TESTS, {"job": 0, "other": 1, "tests": 0}, "tests", 0),
        (FROM_TESTS, {"db": 0}, "db", 143),
        ({**FROM_TESTS, "required": {"other"}}, {"other": 2}, "other", 1),
        (FROM_TESTS, {"tests": None}, "tests", 1),
        ({"on_exit": True}, {"db": 3, "tests": 4}, "db", 3),
        ({"code_from": "tests", "on_failure": True}, {"tests": 0, "db": 3}, "db", 3),
        ({"on_failure": True}, {"job": 0, "db": 0, "tests": 0}, None, 0),
        ({"on_failure": True}, {"job": 0, "db": 0}, None, 1),
        ({}, {"job": 0, "db": 0, "tests": 4}, None, 1),
    ],
)
def test_abort_flags_and_container_exits_determine_the_exit_code(flags, codes, cause, status):
    """Tests that did not finish never count as a success."""
    policy = AbortPolicy(frozenset({"job", "db", "tests"}), frozenset({"job"}), **flags)
    exits = [ContainerExit(a_slot(1, name), code) for name, code in codes.items()]
    ended = policy.find_cause(exits)
    assert (ended and ended.slot.service, policy.choose_exit_code(exits)) == (cause, status)


@pytest.mark.parametrize("flags", [FROM_TESTS, {"on_exit": True}])
def test_a_dependency_that_exits_before_it_is_healthy_fails(flags):
    """Also with code 0: the tests never ran."""
    policy = AbortPolicy(frozenset({"db", "tests"}), **flags)
    assert policy.choose_exit_code([ContainerExit(a_slot(1, "db"), 0)], awaited=["db"]) == 1


@pytest.mark.parametrize(
    "flag", ["-d", "--wait", "--watch", "--timeout=1", "--attach-dependencies"]
)
def test_attach_with_detach_wait_watch_or_timeout_is_a_usage_error(flag, capsys):
    """Before any file is read."""
    assert main(["up", "--attach", "web", flag], {}) == ExitCode.USAGE
    assert flag.partition("=")[0] in capsys.readouterr().err


@pytest.mark.parametrize(("restart", "condition"), [("", "NONE"), ("always", "ANY")])
def test_exit_code_from_adds_dependencies_and_policies_only_to_the_named_service(
    restart, condition
):
    """They wait for running services, but never in a cycle, and keep a written restart policy."""
    report = replace(a_service("report"), depends_on=(Dependency("tests"),))
    project = ProjectSpec(
        "shop", services=(a_service("tests"), report, a_service("new"), a_service())
    )
    config, running = {"services": {"tests": {"restart": restart}}}, {"report", "tests", "web"}
    policy = AbortPolicy(frozenset(running))
    assert adapt_project(project, config, policy, running) == project
    tests, *others = adapt_project(project, config, replace(policy, **FROM_TESTS), running).services
    assert tuple(others) == project.services[1:]
    assert tests.depends_on == (Dependency("web", required=False),)
    assert tests.update.failure_action is FailureAction.CONTINUE
    assert tests.task.restart.condition is RestartCondition[condition]
