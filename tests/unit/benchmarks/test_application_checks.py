"""The comparison with Compose finds each kind of fault, and accepts only the listed differences."""

from collections import Counter

import pytest

from benchmarks.applications.checks import (
    MARKER_PATH,
    Outcome,
    StatusSample,
    compare,
    list_named_markers,
)
from benchmarks.applications.differences import Difference
from benchmarks.applications.plan import LATER_KINDS, Kind, Step, draw_steps, parse_steps
from dray.cluster.changed_files import describe_discarded_files
from dray.views import ChangedFiles


def judge(kind, dray, compose=None):
    """Return each finding's rule, and the difference that accepts it."""
    findings = compare(kind, compose or Outcome(), dray)
    return [(finding.rule, finding.accepted) for finding in findings]


def sample(error, problem_kind="", project="shop", **fields):
    """Return a status of the project `shop` with at most one problem."""
    problems = [{"project": project, "kind": problem_kind, "message": "m"}] if problem_kind else []
    return StatusSample("shop", error, {"problems": problems, "activities": []}, **fields)


@pytest.mark.parametrize(
    ("kind", "outcome", "rule"),
    [
        (Kind.CRASH, Outcome(error="refused"), "down"),
        (Kind.CRASH, Outcome(lost={"a": 1}, has_ever_lost=True), "lost-write"),
        (Kind.CRASH, Outcome(is_new_job_stuck=True), "stuck-work"),
        (Kind.CRASH, Outcome(is_earlier_job_lost=True), "stuck-work"),
        (Kind.GOOD_RELEASE, Outcome(failed_commands=["up"]), "failed-command"),
        (Kind.OTHER_CHECKOUT, Outcome(restarted={"db"}), "restart"),
        (Kind.DRAIN, Outcome(refused_connections=1), "refused"),
        (Kind.HOST_JOB, Outcome(is_directory_stale=True), "stale-directory"),
        (Kind.CRASH, Outcome(lost_markers=Counter(web=1)), "lost-file"),
    ],
)
def test_harm_is_a_fault_unless_compose_suffers_it_too(kind, outcome, rule):
    """Compose is the reference for each of these rules."""
    assert judge(kind, outcome) == [(rule, None)]
    assert judge(kind, outcome, compose=outcome) == []


def test_write_that_compose_has_kept_counts_although_compose_has_lost_others():
    """A file that loses some data under Compose does not excuse every loss."""
    compose = Outcome(kept={"a"}, has_ever_lost=True)
    assert judge(Kind.CRASH, Outcome(lost={"a": 1}), compose) == [("lost-write", None)]


@pytest.mark.parametrize(
    ("written_at_s", "power_cut_at_s", "announced_s", "accepted"),
    [
        (95, 100, 10, Difference.FAILOVER_LOSS),
        (85, 100, 10, None),  # older than announced
        (140, 100, 10, None),  # acknowledged by the successor
        (95, 100, None, None),
        (95, 100, 61, None),  # more than the user has accepted
        (95, None, 10, None),  # the node had only lost its link
    ],
)
def test_loss_is_accepted_only_as_announced(written_at_s, power_cut_at_s, announced_s, accepted):
    """The write must lie within the time span that the failover has reported."""
    dray = Outcome(
        lost={"a": written_at_s}, power_cut_at_s=power_cut_at_s, announced_loss_s=announced_s
    )
    assert judge(Kind.POWER_CUT, dray) == [("lost-write", accepted)]


@pytest.mark.parametrize(
    ("status", "agrees"),
    [
        (sample(""), True),
        (sample("", "backup"), True),
        (sample("", "crash-loop", project="other"), True),
        (sample("refused", "replicas"), True),
        (sample("refused"), False),
        (sample("refused", "volume"), False),
        (sample("refused", "replicas", project="other"), False),
        (sample("", "crash-loop"), False),
        (StatusSample("shop", "", None), False),
    ],
)
def test_status_must_agree_with_the_driver(status, agrees):
    """Only the problems of the application's own project count."""
    expected = [] if agrees else [("wrong-status", None)]
    assert judge(Kind.CRASH, Outcome(samples=[status])) == expected


@pytest.mark.parametrize("accepted", [None, Difference.UNSEEN_ERRORS])
def test_up_must_fail_for_a_release_whose_failure_dray_can_see(accepted):
    """Errors in the responses of a running container are an accepted difference."""
    dray = Outcome(after_accepted_release=sample("500", is_error_hidden=bool(accepted)))
    assert judge(Kind.BAD_RELEASE, dray) == [("false-success", accepted)]


def test_command_must_have_its_effect():
    """An exit code of 0 is not enough."""
    compose = Outcome(restarted={"web"})
    assert judge(Kind.GOOD_RELEASE, Outcome(), compose) == [("not-deployed", None)]
    restore = Outcome(is_restore_ineffective=True)
    assert judge(Kind.BACKUP_AND_RESTORE, restore) == [("false-success", None)]
    assert judge(Kind.PROTECT, Outcome(cluster_obstacles=["no replica"])) == [("not-ready", None)]
    assert judge(Kind.POWER_CUT, Outcome(is_failover_missing=True)) == [("not-moved", None)]
    assert judge(Kind.DRAIN, Outcome(undrained={"db"})) == [("not-moved", None)]
    pressure = Outcome(is_pressure_unreported=True)
    assert judge(Kind.MEMORY_PRESSURE, pressure) == [("wrong-status", None)]


def test_twenty_steps_have_every_kind_and_can_be_repeated_from_their_text():
    """The printed list of steps gives the same run as the seed."""
    steps = parse_steps("20", seed=7)
    assert {step.kind for step in steps[1:]} == set(LATER_KINDS)
    assert steps[:5] == draw_steps(7, 5) != draw_steps(8, 5)
    assert parse_steps(",".join(map(str, steps)), seed=1) == steps
    assert parse_steps("import,crash:db", seed=1)[1] == Step(Kind.CRASH, "db")


@pytest.mark.parametrize("text", ["", "0", "crash", "import,import", "import,fire"])
def test_invalid_steps_are_refused(text):
    """A run deploys the project once, in its first step."""
    with pytest.raises(ValueError, match="step"):
        parse_steps(text, seed=1)


@pytest.mark.parametrize(
    ("kind", "fields", "is_fault"),
    [
        (Kind.POWER_CUT, {"moved": {"web"}}, False),
        (Kind.POWER_CUT, {"moved": {"db"}}, True),
        (Kind.DRAIN, {"moved": {"web"}}, True),
        (Kind.DRAIN, {"named_markers": {"web"}}, False),
    ],
)
def test_only_a_failover_or_a_warning_excuses_a_lost_file(kind, fields, is_fault):
    """A node that returns in time must still have the container."""
    assert bool(judge(kind, Outcome(lost_markers=Counter(web=1), **fields))) is is_fault


def test_a_marker_is_named_only_by_a_warning_with_its_path():
    """The wording is the product's own."""
    marker, other = ChangedFiles(("/a", MARKER_PATH), 2), ChangedFiles(("/a",), 1)
    found = {"shop/my-web.1": marker, "the.db": marker, "shop/y.1": other}
    output = "\n".join(describe_discarded_files(found.items()))
    assert list_named_markers(output) == {"shop/my-web", "the.db"}
