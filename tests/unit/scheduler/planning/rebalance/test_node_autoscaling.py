"""More nodes are recommended when tasks are pending, fewer when nodes are idle."""

from __future__ import annotations

from dataclasses import replace

from dray.model import NodeCondition, ServiceMode, ServiceModeKind, ServiceRevision
from dray.scheduler.planning import reasons
from dray.scheduler.planning.rebalance.node_autoscaling import (
    COOLDOWN_S,
    SCALE_DOWN_AFTER_S,
    SCALE_UP_AFTER_S,
    NodeRecommender,
    idle_nodes,
)
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import (
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
    reserving,
)

READY = ObservedState(
    {
        node_id(number): NodeObservation(NodeCondition.READY, 0.0, an_info(number))
        for number in (1, 2, 3)
    }
)


def test_more_nodes_are_recommended_when_tasks_are_pending() -> None:
    """Not at once, and not again before a new machine can have come."""
    snapshot = a_snapshot([a_record(a_service(reservations=reserving(cpus=2)))], {1: []})
    pending = {
        a_slot(1): reasons.NoSuitableNode("no node has 2 CPUs"),
        a_slot(2): reasons.NoSuitableNode("no node has 2 CPUs"),
    }
    wishes = NodeRecommender()
    assert wishes.next_recommendation(snapshot, READY, pending, 0.0) is None
    wish = wishes.next_recommendation(snapshot, READY, pending, SCALE_UP_AFTER_S)
    assert wish is not None
    (service,) = wish.services
    assert (wish.wish, service["service"], service["tasks"]) == ("more", "shop/web", 2)
    assert (service["cpu_millis"], service["reason"]) == (2_000, "no node has 2 CPUs")
    assert (
        wishes.next_recommendation(snapshot, READY, pending, SCALE_UP_AFTER_S + COOLDOWN_S - 1)
        is None
    )
    assert (
        wishes.next_recommendation(snapshot, READY, pending, SCALE_UP_AFTER_S + COOLDOWN_S) == wish
    )


def test_no_more_nodes_are_recommended_if_the_last_did_not_help() -> None:
    """A machine came and everybody waits as before: it may go again, until there is a revision."""
    record = a_record(a_service())
    one, two, three = (
        a_snapshot([record], {number: [] for number in range(1, nodes + 1)}) for nodes in (1, 2, 3)
    )
    changed = replace(three, services={a_key(): replace(record, revision=ServiceRevision(2))})
    waits = {
        a_slot(number): reasons.NoSuitableNode("no node has the label disk=ssd")
        for number in (1, 2)
    }
    waits_less = {a_slot(1): reasons.NoSuitableNode("no node has the label disk=ssd")}
    wishes = NodeRecommender()
    found = []
    for times, (snapshot, pending) in enumerate(
        ((one, waits), (one, waits), (two, waits_less), (three, waits_less), (changed, waits_less))
    ):
        wishes.next_recommendation(snapshot, READY, pending, times * SCALE_DOWN_AFTER_S * 2)
        wish = wishes.next_recommendation(
            snapshot, READY, pending, (times * 2 + 1) * SCALE_DOWN_AFTER_S
        )
        found.append(wish and wish.wish)
    assert found == ["more", "more", "more", "fewer", "more"]


def test_fewer_nodes_are_recommended_when_some_are_idle() -> None:
    """An agent that runs everywhere is no work, and a manager is never idle."""
    agent = a_service("agent", mode=ServiceMode(ServiceModeKind.GLOBAL, 0))
    tasks = {
        1: [a_task(1, a_slot(1, "agent"))],
        2: [a_task(2, a_slot(2, "agent")), a_task(3)],
    }
    nodes = [a_node(3, is_manager=True)]
    snapshot = a_snapshot([a_record(agent), a_record()], tasks, nodes=nodes)
    wishes = NodeRecommender()
    assert wishes.next_recommendation(snapshot, READY, {}, 0.0) is None
    wish = wishes.next_recommendation(snapshot, READY, {}, SCALE_DOWN_AFTER_S)
    assert wish is not None
    assert (wish.wish, [each["name"] for each in wish.machines]) == ("fewer", ["n1"])


def test_a_node_with_a_local_volume_is_not_idle_but_one_with_nfs_is() -> None:
    """A database that is stopped, or a job between its runs, would lose it with the machine."""
    pins = [
        VolumePin("shop", "shop_data", node_id(1)),
        VolumePin("shop", "/srv/shop", node_id(2), export="nfs4 files:/srv/shop"),
    ]
    snapshot = replace(
        a_snapshot(tasks={1: [], 2: []}),
        volume_pins={VolumeKey(each.project, each.volume): each for each in pins},
    )
    assert [each.name for each in idle_nodes(snapshot, READY)] == ["n2"]
