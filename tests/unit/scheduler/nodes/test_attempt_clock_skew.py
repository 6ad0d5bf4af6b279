"""Times of attempts are on the leader's clock, whatever a node's clock shows."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import AttemptReports
from dray.model import AttemptReport, AttemptState
from dray.scheduler.nodes.core.observations import Observations
from tests.support.builders import node_id, task_id

NOW_UNIX_S = 1_800_000_000.0
RUNNING = AttemptReport(task_id(1), 1, AttemptState.RUNNING)
offsets = pytest.mark.parametrize("off_s", [-3600.0, -6.0, 0.0, 6.0, 3600.0], ids="{:+}s".format)


class Leader:
    """A leader, and a node whose clock is off; both at one time."""

    def __init__(self, off_s: float) -> None:
        """Start with nothing reported."""
        self.memory = Observations(0.0)
        self.off_s = off_s
        self.now_unix_s = NOW_UNIX_S

    def told(self, report: AttemptReport, *, is_complete: bool = False) -> AttemptReport:
        """Let the node report, with its times moved to its clock; return what is kept."""
        here = replace(
            report,
            since_unix_s=report.since_unix_s + self.off_s if report.since_unix_s else 0.0,
            started_unix_s=report.started_unix_s + self.off_s if report.started_unix_s else 0.0,
            next_attempt_unix_s=report.next_attempt_unix_s + self.off_s
            if report.next_attempt_unix_s
            else 0.0,
        )
        sent_unix_s = self.now_unix_s + self.off_s
        message = AttemptReports(is_complete, (here,), sent_unix_s=sent_unix_s)
        self.memory.apply_report(node_id(1), message, 1.0, self.now_unix_s)
        return self.memory.observed().attempts[task_id(1)]


@offsets
def test_attempt_times_from_a_skewed_node_are_converted_to_the_leaders_clock(off_s: float) -> None:
    """Each attempt's start is by the leader's clock: a node that is behind makes none older."""
    leader = Leader(off_s)
    for attempt in range(1, 4):
        began = replace(
            RUNNING,
            attempt=attempt,
            since_unix_s=leader.now_unix_s - 0.25,
            started_unix_s=leader.now_unix_s - 0.25,
            restarts=attempt - 1,
        )
        assert leader.told(began) == began
        leader.now_unix_s += 2.0
        ended = replace(
            began,
            state=AttemptState.FAILED,
            since_unix_s=leader.now_unix_s,
            next_attempt_unix_s=leader.now_unix_s + 4.0,
        )
        assert leader.told(ended) == ended
        leader.now_unix_s += 4.0


@offsets
def test_a_complete_report_keeps_the_age_of_old_attempts_despite_clock_skew(off_s: float) -> None:
    """A complete report brings ages with it: nothing begins again with a new leader."""
    leader = Leader(off_s)
    old = replace(RUNNING, since_unix_s=NOW_UNIX_S - 500.0, started_unix_s=NOW_UNIX_S - 500.0)
    assert leader.told(old, is_complete=True) == old


def test_correcting_a_nodes_clock_keeps_reported_times() -> None:
    """What was told once keeps its time; the same report again is no news, later changes are."""
    leader = Leader(-3600.0)
    began = replace(RUNNING, since_unix_s=NOW_UNIX_S, started_unix_s=NOW_UNIX_S)
    leader.told(began)
    leader.now_unix_s += 1.0
    stamped = replace(began, since_unix_s=NOW_UNIX_S - 3600.0, started_unix_s=NOW_UNIX_S - 3600.0)
    sent_unix_s = leader.now_unix_s
    again = AttemptReports(True, (stamped,), sent_unix_s=sent_unix_s)
    assert leader.memory.apply_report(node_id(1), again, 1.0, leader.now_unix_s), (
        "the list is complete"
    )
    assert not leader.memory.apply_report(node_id(1), again, 1.0, leader.now_unix_s)
    assert leader.memory.observed().attempts[task_id(1)] == began


def test_a_report_without_node_time_is_dated_now() -> None:
    """An older one: what it reports has just happened, and is never taken to be older."""
    leader = Leader(0.0)
    said = replace(
        RUNNING, since_unix_s=5.0, started_unix_s=5.0, state=AttemptState.PENDING, attempt=2
    )
    message = AttemptReports(False, (replace(said, next_attempt_unix_s=9.0),))
    leader.memory.apply_report(node_id(1), message, 1.0, NOW_UNIX_S)
    kept = leader.memory.observed().attempts[task_id(1)]
    assert kept.since_unix_s == kept.started_unix_s == kept.next_attempt_unix_s == NOW_UNIX_S


@pytest.mark.parametrize("state", [AttemptState.PENDING, AttemptState.RUNNING])
def test_a_zero_timestamp_stays_zero(state: AttemptState) -> None:
    """A time of 0 means that it has not been: it is never made one."""
    leader = Leader(-60.0)
    said = replace(RUNNING, state=state, since_unix_s=NOW_UNIX_S)
    kept = leader.told(said)
    assert (kept.started_unix_s, kept.next_attempt_unix_s) == (0.0, 0.0)
