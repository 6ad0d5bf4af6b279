"""A node under memory pressure is relieved with few moves, or its shortage is reported."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cluster.memory import GIB, MIB
from dray.model import RebalanceMode, ResourceReservations, ServiceExtensions
from dray.scheduler.features.usage.core.events import describe_memory
from dray.scheduler.features.usage.core.problems import list_memory_symptoms
from dray.scheduler.planning.rebalance.node_autoscaling import NodeRecommender
from dray.scheduler.planning.rebalance.shortages import list_shortages
from dray.scheduler.store.core.records import RebalancingRecord
from dray.views import RebalanceSettings
from tests.support.builders import a_service
from tests.support.clusters.resource_usage import UsageCluster


def _crowd(sizes, **options):
    """Return three nodes of 10 GiB, with services of so many GiB on the first."""
    cluster = UsageCluster(*[10 * GIB] * 3)
    cluster.down = {2, 3}
    cluster.deploy(*(a_service(name, **options) for name in sizes))
    cluster.down, cluster.used = set(), {name: int(size * GIB) for name, size in sizes.items()}
    return cluster


def _list_moved(cluster):
    return [move.slot.service for move in cluster.moves]


def test_under_memory_pressure_only_the_smallest_sufficient_task_moves():
    """Its successor starts before it stops."""
    cluster = _crowd({"large": 7, "medium": 2, "small": 0.3})
    cluster.run(1200)
    assert _list_moved(cluster) == ["medium"]
    assert not list(list_shortages(cluster.snapshot, cluster.observed))
    verbs = [e.message.split()[1] for e in cluster.events if e.subject == "shop/medium.1"]
    assert verbs == ["starts", "moves", "stops"]
    assert [e.reason for e in cluster.events].count("its node ran out of memory") == 2


def test_a_memory_shortage_problem_names_the_oom_killed_service_first():
    """The smaller one could move, but it is not the cause."""
    cluster = _crowd({"leak": 9.7, "worker": 0.19})
    cluster.killed = {"leak"}
    cluster.run(20)
    state = SimpleNamespace(snapshot=cluster.snapshot, leader_state=cluster)
    (symptom,) = list_memory_symptoms(state)
    assert "Largest: shop/leak (9.7 GiB), shop/worker" in symptom.problem.message
    assert symptom.problem.next_step.startswith("limit the memory of shop/leak")
    events = dict(describe_memory(cluster.snapshot, cluster.observed)).values()
    assert [event.subject for event in events] == ["node n1", "shop/leak.1"]


def test_an_oom_killed_task_moves_instead_of_a_healthy_one():
    """The node looks half empty after each kill."""
    cluster = _crowd({"healthy": 2, "victim": 3})
    cluster.killed = {"victim"}
    cluster.run(20)
    cluster.killed = set()
    cluster.run(600)
    assert _list_moved(cluster) == ["victim"]


def test_two_oom_killed_tasks_move_in_quick_succession():
    """A healthy one does."""
    cluster = _crowd({"a": 2, "b": 2, "healthy": 2})
    for name in "ab":
        cluster.killed = {name}
        cluster.run(40)
    assert _list_moved(cluster) == ["a", "b"]


def test_a_failover_uses_a_recovering_node_rather_than_overfill_another():
    """Its fault lasts a minute longer than the cause."""
    cluster = _crowd(dict.fromkeys("abcd", 1.5))
    cluster.other[2], cluster.other[3] = int(9.5 * GIB), 7 * GIB
    cluster.run(80)
    cluster.other[2], cluster.down = 0, {1}
    cluster.settle()
    assert [len(cluster.list_tasks(n)) for n in (2, 3)] == [3, 1]


def test_an_oom_killed_task_moves_to_an_empty_node_despite_a_too_high_past_peak():
    """Its estimate exceeds every node."""
    cluster = _crowd({"victim": 8.9})
    cluster.run(80)
    cluster.used["victim"], cluster.other[1], cluster.killed = GIB, 9 * GIB, {"victim"}
    cluster.run(20)
    assert _list_moved(cluster) == ["victim"]


def test_a_moved_task_moves_again_after_a_failover_has_brought_it_back():
    """It would otherwise crash for a day beside an empty node."""
    cluster = _crowd({"resident": 7, "victim": 2.5})
    cluster.run(200)
    cluster.down = {2, 3}
    cluster.settle()
    cluster.down, cluster.killed = set(), {"victim"}
    cluster.run(20)
    assert _list_moved(cluster) == ["victim", "victim"]


def test_a_busy_node_without_pressure_keeps_its_tasks():
    """Two empty nodes are no reason to restart anything."""
    cluster = _crowd({"a": 4, "b": 4.5})
    cluster.run(600)
    assert not cluster.moves


@pytest.mark.parametrize(
    ("options", "mode"),
    [
        ({"dray": ServiceExtensions(rebalance=RebalanceMode.OFF)}, RebalanceMode.ON),
        ({}, RebalanceMode.OFF),
        ({"dray": ServiceExtensions(unavailable_max=0)}, RebalanceMode.SUGGEST),
        ({"dray": ServiceExtensions(singleton=True)}, RebalanceMode.SUGGEST),
        ({"reservations": ResourceReservations(0, 4800 * MIB)}, RebalanceMode.SUGGEST),
    ],
)
def test_tasks_that_must_stay_are_not_moved_and_the_shortage_is_reported(options, mode):
    """By `rebalance: off`, a budget of 0, as singletons, or within their reservations."""
    cluster = _crowd({"a": 4.625, "b": 4.625}, **options)
    cluster.snapshot = replace(
        cluster.snapshot, rebalancing=RebalancingRecord(RebalanceSettings(mode))
    )
    cluster.run(200)
    assert not cluster.moves
    (shortage,) = list_shortages(cluster.snapshot, cluster.observed)
    assert shortage.missing_bytes == 512 * MIB


def test_a_leaking_task_moves_only_once_in_three_days_and_a_small_task_stays():
    """It starts small after each move or kill, and leaders change."""
    cluster = _crowd({"leak": 0})
    cluster.down = {2, 3}
    cluster.deploy(a_service("small"), project="other")
    cluster.down, cluster.used["small"] = set(), 50 * MIB
    cluster.other[1] = 5 * GIB
    for _ in range(72):
        (node,), count = cluster.find_nodes("leak"), len(cluster.moves)
        cluster.used["leak"] += 900 * MIB
        cluster.killed = {"leak"} if cluster.measure(node) > 9.6 * GIB else set()
        cluster.change_leader()
        cluster.run(3600, 1800)
        if cluster.killed or len(cluster.moves) > count:
            cluster.used["leak"] = 0
    assert _list_moved(cluster) == ["leak"]


def test_without_room_anywhere_nothing_moves_and_a_node_is_requested():
    """A move would only topple its target."""
    cluster, recommender = _crowd({"a": 4.8, "b": 4.8}), NodeRecommender()
    cluster.other[2] = cluster.other[3] = 6 * GIB
    cluster.run(200)
    assert not cluster.moves
    assert recommender.next_recommendation(cluster.snapshot, cluster.observed, {}, 0) is None
    request = recommender.next_recommendation(cluster.snapshot, cluster.observed, {}, 30)
    assert request.wish == "more"
    assert request.services[0]["estimated_memory_bytes"] > 4.8 * GIB


@pytest.mark.parametrize(("large", "moved"), [(8.8, []), (9.4, ["small"])])
def test_a_task_moves_to_a_nearly_full_node_only_when_an_oom_kill_is_imminent(large, moved):
    """The target is then under pressure itself, and passes nothing on."""
    cluster = _crowd({"large": large, "small": 0.5})
    cluster.other[2] = cluster.other[3] = int(8.7 * GIB)
    cluster.run(600)
    assert _list_moved(cluster) == moved
