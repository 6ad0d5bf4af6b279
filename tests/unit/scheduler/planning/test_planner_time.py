"""Planner time is taken over from stored timers, and converted to and from dates."""

import pytest

from dray.model import AttemptReport, AttemptState, NodeCondition
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, WallClock
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_verdict_key
from dray.scheduler.store.core.records import NodeVerdict
from dray.scheduler.store.core.tables import decode_change
from dray.scheduler.store.core.timers import StoredTimers
from dray.scheduler.store.interface import Change, Item
from tests.support.builders import (
    a_key,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)

NOW_S = 100_000.0


def store_timer(revision, since_s):
    """Return the change with which any release records that a node is down."""
    node = node_id(revision)
    key, value = node_verdict_key(node), encode(NodeVerdict(node, since_s))
    return decode_change(Change(key, Item(key, value, revision, revision)))


@pytest.mark.parametrize(("skew_s", "ahead_s"), [(600, 600), (-600, -600), (0.5, 0)])
def test_a_follower_learns_the_time_from_the_least_delayed_timer(skew_s, ahead_s):
    """The second timer arrives 19 s late."""
    timers = StoredTimers()
    timers.follow([store_timer(1, NOW_S)], 10.0)
    timers.follow([store_timer(2, NOW_S + 1)], 30.0)
    assert timers.choose_offset_s(NOW_S + 30 + skew_s, 40.0, 0.0) == ahead_s


def test_a_restarted_scheduler_starts_no_earlier_than_the_last_written_timer():
    """An older record from a clock that was far ahead must not end the other waits."""
    timers = StoredTimers()
    timers.load([store_timer(1, 2 * NOW_S), store_timer(2, NOW_S)], 4.0)
    assert timers.choose_offset_s(NOW_S - 600, 5.0, 0.0) == -600
    assert timers.choose_offset_s(NOW_S + 600, 5.0, 0.0) == 0


def test_a_new_leader_returns_to_the_wall_clock_when_no_timer_runs():
    """So an offset does not stay for ever."""
    timers = StoredTimers()
    timers.follow([store_timer(1, NOW_S)], 10.0)
    timers.follow([decode_change(Change(node_verdict_key(node_id(1)), None))], 11.0)
    assert timers.choose_offset_s(NOW_S + 600, 12.0, 600.0) == 0


@pytest.mark.parametrize("step_s", [600.0, -600.0])
def test_dates_from_before_and_after_a_step_keep_their_ages(step_s):
    """The waits of `dray down` and of runs are counted from such dates."""
    clock = UNSET_CLOCK.with_offset(step_s, NOW_S - 20)
    assert clock.locate_past_date(NOW_S - 30, NOW_S) == NOW_S - 30
    assert clock.locate_past_date(NOW_S - 10 + step_s, NOW_S) == NOW_S - 10


@pytest.mark.parametrize("step_s", [600.0, -600.0])
def test_the_api_and_volume_failovers_see_true_ages_after_a_step(step_s):
    """Both are given the wall clock."""
    task, wall_s = a_task(1), NOW_S + step_s
    snapshot = a_snapshot([a_record(a_service(replicas=1))], {1: [task]}, nodes=[a_node(1)])
    report = AttemptReport(task.task_id, 1, AttemptState.RUNNING, started_unix_s=NOW_S - 1)
    nodes = {node_id(1): NodeObservation(NodeCondition.READY, NOW_S - 9, an_info(1))}
    observed = ObservedState(nodes, {task.task_id: report}, wall_clock=WallClock(step_s))
    state = ClusterState(snapshot, TaskIndex(snapshot), LeaderState(observed), wall_s)
    assert [view.observed.started_unix_s for view in state.tasks_of(a_key())] == [wall_s - 1]
    assert ReplicationView(snapshot, observed, wall_s).seconds_in_condition(node_id(1)) == 9
