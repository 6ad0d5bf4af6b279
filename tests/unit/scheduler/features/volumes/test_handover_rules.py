"""Where a handover takes volumes, which tasks follow, and when a lease would protect nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, Availability
from dray.scheduler.features.reboots.core.machine import RebootFacts, order_nodes
from dray.scheduler.features.upgrades.core.facts import NodeFacts
from dray.scheduler.features.volumes.core.handovers import (
    choose_destinations,
    have_services_arrived,
)
from dray.scheduler.features.volumes.core.health import HolderHealth
from dray.scheduler.features.volumes.core.leases import choose_witnesses
from dray.scheduler.features.volumes.core.operations import Step, enter_step, with_operation
from dray.scheduler.features.volumes.rounds import find_due_time
from dray.scheduler.planning.reconcile import reconcile
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node, with_copy_generation
from dray.scheduler.planning.reconcile.data.handovers import follows_handover
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.store.core.volume_records import ReplicaPromotion, VolumeOperation
from dray.views import Reboot, RebootPhase, StoredVolume
from tests.support.builders import CountingIds, a_service, a_slot, a_task, an_id
from tests.support.fakes.present_images import confirm_all
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    N1,
    N2,
    N3,
    N4,
    NOW_S,
    cluster,
    group_of,
    lose,
    protected,
    remove,
    service,
    with_managers,
    with_record,
    with_state,
    with_store,
)

DRAINED_HOLDER = with_record(protected(), N2, availability=Availability.DRAIN)


def choose(view, **options):
    """Return the destination of each group."""
    groups = list_groups(view.snapshot)
    return list(choose_destinations(view, groups, {g.key: () for g in groups}, **options).values())


def test_the_groups_of_a_project_go_to_a_common_holder():
    """Each one alone would take its first holder."""
    view = cluster(service(), service("web", ("wal",)))
    pins = zip(view.snapshot.volume_pins.items(), ((N2, N3), (N4, N3)), strict=True)
    changed = {
        key: replace(pin, replication=replace(pin.replication, holders=holders))
        for (key, pin), holders in pins
    }
    assert choose(with_store(view, volume_pins=changed)) == [N3, N3]


@pytest.mark.parametrize(
    ("pending", "expected"), [((N1, N3), N2), ((N1, N2, N3), N4), ((N1, N2, N3, N4), N2)]
)
def test_a_rolling_reboot_moves_a_volume_to_a_rebooted_node(pending, expected):
    """The holder remains the fallback."""
    view = with_store(protected(), reboot=Reboot(an_id(1), RebootPhase.DRAINING, pending))
    assert (choose(view), choose(view, holders_only=True)) == ([expected], [N2])


def test_a_volume_keeps_its_age_until_it_starts_empty():
    """It was first pinned at 5 s, and moves twice."""
    snapshot = protected().snapshot
    listed = StoredVolume("shop_data", "local", "shop", "data", created_unix_s=90.0)
    assert with_copy_generation(snapshot, N1, listed).created_unix_s == 5.0  # moved into the pool
    for node, has_data, expected_s in ((N2, True, 5.0), (N3, True, 5.0), (N4, False, 90.0)):
        pin = pin_volume_to_node(snapshot, DATA, node, 90.0, is_made=has_data)
        snapshot = replace(snapshot, volume_pins={DATA: pin})
        assert with_copy_generation(snapshot, node, listed).created_unix_s == expected_s


def test_a_node_reboots_after_the_holder_of_its_volume():
    """That holds even if the holder is the leader."""
    nodes = [NodeFacts(N1, "n1"), NodeFacts(N2, "n2", is_manager=True, is_leader=True)]
    facts = RebootFacts(None, {}, drain_targets={N1: [{N2}]})
    assert [node.name for node in order_nodes(nodes, facts)] == ["n2", "n1"]


def test_a_task_follows_a_moving_volume_unless_it_would_leave_files_behind():
    """It also stays while the node has not reported its volumes."""
    view, slot = cluster(service(), a_service("web")), a_slot(1, "web")
    node = replace(view.observed.nodes[N1], has_reported_all_volumes=True)
    assert not follows_handover(view.snapshot, N1, node, slot)
    pin = replace(view.snapshot.volume_pins[DATA], operation=VolumeOperation("a", "move", "step"))
    moving = replace(view.snapshot, volume_pins={DATA: pin})
    assert follows_handover(moving, N1, node, slot)
    assert not follows_handover(moving, N1, replace(node, anonymous_data={(slot, "/a")}), slot)
    assert not follows_handover(moving, N1, replace(node, has_reported_all_volumes=False), slot)


@pytest.mark.parametrize(
    ("view", "has_lease"),
    [
        (with_managers(protected(), N1, N2), False),
        (with_managers(protected(), N1, N2, store_signer=""), True),
        (with_managers(protected(), N1, N2, N3), True),
        (with_managers(protected(), N2, N3), True),
        (DRAINED_HOLDER, True),
        (with_managers(remove(remove(protected(), N3), N4), N2), False),
    ],
    ids=[
        "two managers",
        "external etcd",
        "three managers",
        "on a worker",
        "drained holder",
        "the worker of two nodes",
    ],
)
def test_only_a_volume_that_could_fail_over_has_a_lease(view, has_lease):
    """Otherwise the loss of a witness would stop its writer for nothing."""
    assert bool(choose_witnesses(view, group_of(view), (N2,), (), ())) == has_lease


@pytest.mark.parametrize(
    ("steps", "leaving"),
    [
        (("", ""), {"proxy"}),
        ((Step.CATCH_UP, Step.CATCH_UP), {"proxy"}),
        ((Step.STOP, Step.CATCH_UP), {"proxy"}),
        ((Step.STOP, Step.STOP), {"proxy", "cache", "db", "web"}),
    ],
)
def test_a_drain_stops_a_cache_and_the_services_with_data_in_one_plan(steps, leaving):
    """The proxy starts first elsewhere, so it does not have to wait."""
    cache = a_service("cache", image="redis")
    specs = (service(), service("web", ("wal",)), cache, a_service("proxy"))
    tasks = [a_task(number, a_slot(1, spec.name)) for number, spec in enumerate(specs, 1)]
    view = with_record(cluster(*specs, tasks={1: tasks}), N1, availability=Availability.DRAIN)
    pins = {}
    for (key, pin), step in zip(view.snapshot.volume_pins.items(), steps, strict=True):
        move = enter_step(VolumeOperation(pin.volume, "move", is_automatic=True, node_id=N2), step)
        replicated = replace(pin, replication=replace(pin.replication, holders=(N2,)))
        pins[key] = with_operation(replicated, move)
    snapshot = replace(view.snapshot, volume_pins=pins)
    first = reconcile(snapshot, replace(view.observed, node_checks={}), NOW_S, CountingIds())
    inspected = replace(view.observed, node_checks=confirm_all(first.node_needs))
    plan = reconcile(snapshot, inspected, NOW_S, CountingIds())
    assert {action.slot.service for action in plan.actions} == leaving


@pytest.mark.parametrize(("moved_ago_s", "is_replaced"), [(1.0, True), (60.0, False)])
def test_a_cache_stops_waiting_for_its_node_when_the_database_fails_over(moved_ago_s, is_replaced):
    """A move from before the outage does not end its wait."""
    task = a_task(1, a_slot(1, "cache"))
    view = lose(cluster(service(), a_service("cache", image="redis"), tasks={1: [task]}), for_s=25)
    pin = pin_volume_to_node(view.snapshot, DATA, N2, NOW_S - moved_ago_s, is_made=True)
    snapshot = replace(view.snapshot, volume_pins={DATA: pin})
    plan = reconcile(snapshot, view.observed, NOW_S, CountingIds())
    assert any(action.slot == task.slot for action in plan.actions) is is_replaced


@pytest.mark.parametrize(("now_s", "is_due"), [(6.0, False), (9.0, True), (1.0, True)])
def test_a_new_replica_waits_briefly_for_the_services_to_start(now_s, is_due):
    """The volume was promoted at 5 s. A clock that was set back delays nothing."""
    view = replace(with_state(protected(), promotions=(ReplicaPromotion(),)), now_unix_s=now_s)
    assert (find_due_time(view, group_of(view), HolderHealth()) == 0) is is_due


@pytest.mark.parametrize(("next_attempt_s", "has_arrived"), [(0.0, True), (NOW_S + 1, False)])
def test_a_shutdown_does_not_wait_for_a_service_that_has_failed_for_good(
    next_attempt_s, has_arrived
):
    """It will never serve, so the host would wait for the whole timeout."""
    task = a_task(1, a_slot(1, "db"))
    view = cluster(service(), tasks={2: [task]})
    failed = AttemptReport(task.task_id, 1, AttemptState.FAILED, next_attempt_unix_s=next_attempt_s)
    view = replace(view, observed=replace(view.observed, attempts={task.task_id: failed}))
    assert have_services_arrived(view, [group_of(view)], N1) == has_arrived
