"""Symptoms become problems only when they last, and every target hears of start and end once."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dray.scheduler.features.alerts.core import routing
from dray.scheduler.features.alerts.core.tracking import (
    OPEN_PROBLEMS_MAX,
    RECOVERY_S,
    ProblemTracker,
)
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.scheduler.store.core.codec import encode
from dray.views import AlertTarget, Problem, Silence

WEB = Symptom("replicas", 30.0, Problem("replicas", "shop/web", "shop", "web", message="0 of 2"))
NODE = Symptom("node-down", 0.0, Problem("node-down", "n1", node="n1"))
ALL, BLOG = AlertTarget("all"), AlertTarget("blog", projects=("blog",))


class Story:
    """A leader that polls every second."""

    def __init__(self):
        self.tracker, self.log, self.now_s, self.silences = ProblemTracker(), ProblemLog(), 0.0, []

    def poll(self, seconds, *symptoms):
        """See these symptoms for some time; return the lasting problems."""
        for _ in range(int(seconds)):
            self.now_s += 1.0
            log = self.tracker.advance(self.log, symptoms, self.now_s, 1_000.0 + self.now_s)
            self.log = routing.address_endings(self.log, log, (ALL, BLOG), self.silences)
        return [item.problem for item in self.log.problems if not item.problem.ended_unix_s]

    def send(self, target=ALL):
        """Deliver a target's news; return each subject, and whether it has ended."""
        news = routing.list_news(self.log, target, self.silences)
        self.log = routing.mark_sent(self.log, target.name, news)
        return [(item.problem.subject, bool(item.problem.ended_unix_s)) for item in news]


def test_a_problem_opens_after_its_grace_period_and_survives_short_gaps():
    """A gap restarts the grace period, but does not end a problem that is open."""
    story = Story()
    assert story.poll(29, WEB) == story.poll(1) == story.poll(30, WEB) == []
    assert story.tracker.next_opening_s == 61.0
    assert story.poll(1, WEB) == story.poll(RECOVERY_S) == story.poll(5, WEB) != []
    assert story.poll(RECOVERY_S + 1) == []
    (item,) = story.log.problems
    assert (item.problem.since_unix_s, item.problem.ended_unix_s) == (1_031.0, 1_097.0)


def test_a_new_leader_neither_ends_nor_repeats_a_problem():
    """Although it sees nothing until the nodes have reported."""
    story = Story()
    before = story.poll(40, WEB)
    assert story.send() == [("shop/web", False)]
    story.tracker = ProblemTracker()
    assert story.poll(10) == story.poll(100, WEB) == before
    assert story.send() == []


def test_a_changing_message_is_stored_once_a_minute():
    """A change of its kind at once."""
    story, logs = Story(), set()
    for number in range(200):
        story.poll(1, replace(NODE, problem=replace(NODE.problem, message=str(number))))
        logs.add(story.log)
    assert len(logs) == 4
    assert story.poll(1, replace(NODE, problem=replace(NODE.problem, kind="x")))[0].kind == "x"


def test_a_silence_delays_new_alerts_but_not_recovery_alerts():
    """A problem that begins and ends within it is never sent."""
    story = Story()
    story.silences = [Silence("shop")]
    story.poll(40, WEB, NODE)
    assert (story.send(), story.send(BLOG)) == ([("n1", False)], [])
    story.silences = [Silence()]
    story.poll(40)
    assert story.send() == [("n1", True)]
    story.poll(40, WEB)
    story.silences = []
    assert story.send() == [("shop/web", False)]


@pytest.mark.slow
def test_a_flaky_alert_target_gets_every_recovery_exactly_once():
    """Even of a problem that was over before it responded, or ended while its start was sent."""
    for seed in range(20):
        rng, story, ends = random.Random(seed), Story(), []
        for _ in range(30):
            in_flight = routing.list_news(story.log, ALL, [])
            story.poll(rng.choice((5, 40)), *rng.sample((WEB, NODE), rng.randrange(3)))
            if rng.random() < 0.4:
                story.log = routing.mark_sent(story.log, ALL.name, in_flight)
                ends += [item.problem for item in in_flight if item.problem.ended_unix_s]
        story.poll(40)
        ends += [item.problem for item in routing.list_news(story.log, ALL, [])]
        assert sorted(map(repr, ends)) == sorted(repr(item.problem) for item in story.log.problems)


def test_a_project_over_the_open_problem_limit_does_not_crowd_out_node_problems():
    """The log stays small enough for the store."""
    story = Story()
    many = [
        Symptom("job", 0.0, Problem("job", f"shop/{number}", "shop", message="\U0001f525" * 999))
        for number in range(1_000)
    ]
    story.poll(2, *many)
    listed = story.poll(1, NODE, *many)
    assert len(listed) == OPEN_PROBLEMS_MAX + 2
    assert (listed[-2].message, listed[-1].subject) == ("700 more problems are not listed", "n1")
    assert len(encode(story.log)) < 200_000


@pytest.mark.slow
def test_projects_over_the_open_problem_limit_do_not_crowd_out_other_projects():
    """Not even beside a second one with many."""
    story = Story()
    many = [
        Symptom("job", 0.0, Problem("job", f"{project}/{number}", project))
        for project in ("blog", "wiki")
        for number in range(1_000)
    ]
    story.poll(2, *many)
    assert WEB.problem.subject in {item.subject for item in story.poll(32, *many, WEB)}


def test_an_open_problem_no_longer_observed_is_shown_without_a_next_step():
    """It would tell the user to remove a node that is back."""
    story = Story()
    down = replace(NODE, problem=replace(NODE.problem, message="down", next_step="dray node rm n1"))
    (problem,) = story.poll(5, down)
    story.poll(1)
    shown = story.tracker.describe(story.log.problems[0])
    assert shown.message.startswith("no longer seen")
    assert (shown.next_step, shown.ended_unix_s) == ("", 0)
    story.poll(1, down)
    assert story.tracker.describe(story.log.problems[0]) == problem
