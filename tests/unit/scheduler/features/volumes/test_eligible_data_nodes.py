"""Data goes only to nodes where placement would start its services, and sidecars follow."""

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import (
    Affinity,
    AffinityTarget,
    AttemptState,
    Availability,
    Health,
    NetworkMode,
    PublishedPort,
    PublishMode,
)
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.holders import choose_holders
from dray.scheduler.features.volumes.core.intents import choose_destination
from dray.scheduler.features.volumes.core.moves import check_move
from dray.scheduler.features.volumes.core.restore_plan import choose_restore_node
from dray.scheduler.planning.placement.node import NodeClass, PlacementRules
from dray.scheduler.planning.replication.drains import list_drain_moves
from dray.scheduler.planning.replication.trial_placement import TrialPlacement
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import (
    ReplicaPromotion,
    VolumeOperation,
    VolumeReplication,
)
from tests.support.builders import a_slot, a_task, node_id, reserving
from tests.unit.scheduler.features.risks import cluster as risks
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    LEASE,
    cluster,
    describe,
    group_of,
    lose,
    service,
    with_record,
    with_state,
)
from tests.unit.scheduler.planning.round.member_set_cluster import Cluster, as_services

N1, N2, N3 = map(node_id, (1, 2, 3))
PORT = {"ports": (PublishedPort(5432, 5432, mode=PublishMode.HOST),)}
LARGE = {"reservations": reserving(3)}


def avoiding(spec, name, topology=""):
    """Add a required anti-affinity."""
    rule = Affinity(AffinityTarget.SERVICE, name, required=True, anti=True, topology=topology)
    return replace(spec, dray=replace(spec.dray, affinities=(rule,)))


def with_web_on_holder(*services, zones="aaa"):
    """Return a cluster in which n2 has the replica of shop/data, and a task of web."""
    view = cluster(*services, zones=zones, tasks={2: [a_task(1)]})
    return with_state(view, holders=(N2,), leases=(LEASE,))


def next_holders(view, *synced, obstructed=()):
    """Return the holders that shop/data gets next."""
    return choose_holders(
        view, group_of(view), synced=synced, failing=(), load_by_node={}, obstructed=obstructed
    )


@pytest.mark.parametrize(
    ("db", "web", "cause"),
    [
        (service(**PORT), service("web", (), **PORT), "host port"),
        (service(**LARGE), service("web", (), **LARGE), "CPU"),
        (avoiding(service(), "web"), service("web", ()), "affinity"),
        (service(), avoiding(service("web", ()), "db"), "affinity"),
    ],
)
def test_no_volume_is_moved_or_restored_to_an_ineligible_node(db, web, cause):
    """It keeps its replica until a better node has one."""
    view = with_web_on_holder(db, web)
    snapshot, nodes = view.snapshot, view.observed.nodes
    volume = find_policy_volume(snapshot, "shop", "data")
    assert cause in describe(view).failover_obstacle
    for attempt in (
        lambda: choose_destination(view, group_of(view), None),
        lambda: check_move(snapshot, nodes, DATA, N2, trials=view.trials),
        lambda: choose_restore_node(snapshot, nodes, volume, "n2"),
    ):
        with pytest.raises(FailedPrecondition, match=cause):
            attempt()
    assert next_holders(view, N2) == (N2, N3)
    assert next_holders(with_state(view, holders=(N2, N3)), N2) == (N2, N3)
    assert next_holders(with_state(view, holders=(N2, N3)), N2, N3) == (N3,)
    assert next_holders(lose(with_state(view, holders=()), N3)) == (N2,)
    emptied = replace(view, snapshot=replace(snapshot, assignments={}))
    assert choose_destination(emptied, group_of(view), None) == N2


def test_replica_placement_respects_zone_anti_affinity():
    """Only n4 is outside the zone of web."""
    view = with_web_on_holder(avoiding(service(), "web", "zone"), service("web", ()), zones="abbc")
    assert next_holders(view, N2) == (N2, node_id(4))


def test_volume_placement_counts_overcommitted_cpu_as_free_capacity():
    """The trial has the operator's rules."""
    view = with_web_on_holder(service(**LARGE), service("web", (), **LARGE))
    trials = TrialPlacement(PlacementRules(classes=(NodeClass(cpu_overcommit_percent=200),)))
    assert not replace(view, trials=trials).explain_unsuitable(group_of(view), N2)


@pytest.mark.parametrize(
    "changes",
    [
        {"operation": VolumeOperation("1", "move", "stop", is_holding=True, node_id=N2)},
        {"node_id": N2, "generation": 2},
    ],
)
def test_a_volume_group_moving_to_a_node_uses_up_its_capacity_for_other_groups(changes):
    """The first has no task on the node yet."""
    view = cluster(service(**LARGE), service("queue", ("wal",), **LARGE))
    assert not view.explain_unsuitable(group_of(view), N2)
    pins, key = dict(view.snapshot.volume_pins), VolumeKey("shop", "shop_wal")
    pins[key] = replace(pins[key], **changes)
    view = replace(view, snapshot=replace(view.snapshot, volume_pins=pins))
    assert "CPU" in view.explain_unsuitable(group_of(view), N2)


def test_a_sidecar_that_does_not_fit_prevents_a_move_but_no_failover():
    """It mounts no volume."""
    spec = service("exporter", (), **LARGE)
    task = replace(spec.task, network_mode=NetworkMode.SERVICE, network_mode_target="db")
    view = with_web_on_holder(service(), replace(spec, task=task), service("web", (), **LARGE))
    assert "shop/exporter" in view.explain_unsuitable(group_of(view), N2)
    assert not view.explain_unsuitable(group_of(view), N3)
    assert describe(view).is_failover_armed
    drained = with_record(view, N1, availability=Availability.DRAIN)
    assert not list(list_drain_moves(drained))
    (move,) = list_drain_moves(with_state(drained, holders=(N3,)))
    assert (move.slot.service, move.to_node) == ("exporter", "n3")


def test_a_holder_is_added_if_the_present_one_reports_an_obstacle():
    """Only the node knows its images and its ports."""
    view = with_web_on_holder(service())
    assert next_holders(view, N2, obstructed=[N2]) == (N2, N3)


@pytest.mark.parametrize("key", ["network_mode", "pid", "ipc"])
def test_a_sidecar_follows_a_service_whose_volume_has_moved(key):
    """Its old node is still active."""
    running = Cluster(as_services(1) | {"m2": {"image": "exporter:1", key: "service:m1"}})
    ((name, pin),) = running.snapshot.volume_pins.items()
    target = N2 if pin.node_id == N1 else N1
    running.snapshot = replace(running.snapshot, volume_pins={name: replace(pin, node_id=target)})
    running.run(20)
    assert (running.locate(), len(running.tasks())) == ({1: target, 2: target}, 2)


def test_a_restored_member_avoids_the_nodes_of_its_peers():
    """Even if the only other node has more tasks."""
    running = Cluster(as_services(), nodes=4, paused=(4,))
    running.lost.add(running.locate()[1])
    busy = cluster(tasks={4: [a_task(900), a_task(901, a_slot(2))]}).snapshot.assignments
    snapshot = replace(running.snapshot, assignments={**running.snapshot.assignments, **busy})
    volume = find_policy_volume(snapshot, "shop", "d1")
    assert choose_restore_node(snapshot, running.observe().nodes, volume, "").name == "n4"


@pytest.mark.parametrize(
    ("drain_revision", "report", "verdict"),
    [
        (1, {}, "safe"),
        (1, {"state": AttemptState.FAILED}, "wait"),
        (1, {"health": Health.STARTING}, "wait"),
        (1, {"started_unix_s": 1e6 - 1}, "wait"),
        (0, {"state": AttemptState.FAILED}, "safe"),
    ],
)
def test_a_drain_waits_until_the_service_that_it_moved_serves(drain_revision, report, verdict):
    """A service that moved for another reason does not delay it."""
    promotions = (ReplicaPromotion(drain_revision=drain_revision),)
    state = VolumeReplication(is_pooled=True, holders=(N3,), promotions=promotions)
    moved = risks.Cluster().run("db", 2, data=True, replication=state)
    moved.attempts = {key: replace(item, **report) for key, item in moved.attempts.items()}
    moved.drained.append(1)
    assert moved.judge(1) == verdict


def test_a_drain_does_not_wait_for_a_service_that_has_completed():
    """It gets no task on the new node."""
    promotions = (ReplicaPromotion(drain_revision=1),)
    state = VolumeReplication(is_pooled=True, holders=(N3,), promotions=promotions)
    moved = risks.Cluster().run("seed", 2, data=True, replication=state)
    moved.tasks[2], moved.drained = [], [1]
    assert moved.judge(1) == "wait"
    moved.job_verdicts[a_slot(1, "seed")] = JobVerdict(a_slot(1, "seed"), 1, 0)
    assert moved.judge(1) == "safe"
