"""The rules of replication that the simulation does not reach, and the planner's hold."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaAction, ReplicaReport
from dray.model import (
    Availability,
    ConstraintOp,
    Placement,
    PlacementConstraint,
    ProjectSpec,
    VolumeSpec,
)
from dray.scheduler.features.volumes.core.health import (
    GroupHealth,
    describe_problem_change,
    find_problem,
)
from dray.scheduler.features.volumes.core.holders import choose_holders
from dray.scheduler.features.volumes.core.leases import choose_witnesses
from dray.scheduler.features.volumes.core.promotion import choose_takeover
from dray.scheduler.features.volumes.core.restore_plan import build_restored_pin
from dray.scheduler.features.volumes.core.snapshots import (
    UNKNOWN_REPLICA_TTL_S,
    find_replica,
    plan_cleanup,
)
from dray.scheduler.planning.reconcile import reconcile
from dray.scheduler.planning.reconcile.actions import ActionReason
from dray.scheduler.planning.replication.drains import list_drain_moves, list_movable_volumes
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication
from tests.support import builders
from tests.support.builders import a_node, a_slot, a_task, node_id, reserving
from tests.unit.scheduler.features.volumes.builders import LINEAGE, NOW_S, cluster, service


def holders_of(view: ReplicationView, load=None) -> list[str]:
    """Return the names of the holders that the first group would get."""
    group = list_groups(view.snapshot)[0]
    holders = choose_holders(view, group, synced=(), failing=(), load_by_node=load or {})
    return list(map(view.name_of, holders))


def test_no_replica_from_before_a_restore_is_promoted() -> None:
    """A failover would silently undo the restore."""
    view, key = cluster(service()), VolumeKey("shop", "shop_data")
    report = ReplicaReport((PoolVolume("shop_data", snapshots=(PoolSnapshot("s", LINEAGE),)),))
    assert find_replica(list_groups(view.snapshot)[0].volumes, report)
    pins = {key: build_restored_pin(view, key, node_id(1), "restore-1")}
    (volume,) = list_groups(replace(view.snapshot, volume_pins=pins))[0].volumes
    assert volume.state.is_pooled
    assert find_replica([volume], report) is None


def test_a_drain_plans_moves_only_for_volumes_that_have_a_replica() -> None:
    """Only of those with a replica; `dray leave` waits for the same ones."""
    view = cluster(service(), tasks={1: [a_task(1, a_slot(1, "db"))]})
    drained = {**view.snapshot.nodes, node_id(1): a_node(1, availability=Availability.DRAIN)}
    snapshot = replace(view.snapshot, nodes=drained)
    assert not list(list_drain_moves(replace(view, snapshot=snapshot)))
    assert not list_movable_volumes(snapshot, node_id(1))
    key, state = VolumeKey("shop", "shop_data"), VolumeReplication(True, (node_id(2),))
    pins = {key: replace(snapshot.volume_pins[key], replication=state)}
    snapshot = replace(snapshot, volume_pins=pins)
    (move,) = list_drain_moves(replace(view, snapshot=snapshot))
    assert (move.slot.service, move.from_node, move.to_node) == ("db", "n1", "n2")
    assert list_movable_volumes(snapshot, node_id(1)) == ("shop/data",)


def test_a_replica_can_take_over_after_copies_is_removed_but_before_conversion() -> None:
    """`copies` was removed while the volume's node was down."""
    view = cluster(service(loss_max_s=0.0))
    plain = ProjectRecord(ProjectSpec("shop", volumes=(VolumeSpec("data", "shop_data"),)))
    view = replace(view, snapshot=replace(view.snapshot, projects={"shop": plain}))
    reports = {
        node_id(2): ReplicaReport(
            (PoolVolume("shop_data", snapshots=(PoolSnapshot("s", LINEAGE),)),)
        )
    }
    takeover = choose_takeover(view, list_groups(view.snapshot)[0], [node_id(2)], reports, None)
    assert takeover.node_id == node_id(2)


def test_replica_placement_prefers_another_zone_over_a_lower_load() -> None:
    """Witnesses prefer other zones too."""
    assert holders_of(cluster(service()), {node_id(2): 1}) == ["n3"]
    view = cluster(service(), zones="aaabc")
    assert holders_of(view, {node_id(4): 2, node_id(5): 1}) == ["n5"]
    group = list_groups(view.snapshot)[0]
    assert choose_witnesses(view, group, (node_id(4),), (), ()) == (node_id(4), node_id(5))


def test_volume_replicas_go_only_to_nodes_that_satisfy_the_placement_constraints() -> None:
    """Without such a node, the problem names the cause."""
    placement = Placement((PlacementConstraint("node.labels.zone", ConstraintOp.EQUAL, "a"),))
    assert holders_of(cluster(service(placement=placement), zones="aba")) == ["n3"]
    view = cluster(service(placement=placement), zones="ab")
    problem = find_problem(view, list_groups(view.snapshot)[0], GroupHealth(), 0.0)
    assert problem.startswith("it has 1 of 2 copies: n2 ")


def test_volume_replicas_skip_a_node_without_capacity_for_the_services() -> None:
    """The reservations of other services count."""
    services = (
        service(name, sources, reservations=reserving(3))
        for name, sources in (("db", ("data",)), ("web", ()))
    )
    assert holders_of(cluster(*services, tasks={2: [a_task(1)]})) == ["n3"]


@pytest.mark.parametrize(("other_s", "expected_s"), [(30.0, 30.0), (0.0, 0.0)])
def test_shared_volumes_form_one_group_with_the_strictest_loss(other_s, expected_s) -> None:
    """One writer without `volume_loss` rules out automatic failover."""
    assert len(list_groups(cluster(service()).snapshot)) == 2
    (group,) = list_groups(cluster(service(), service("log", ("data", "wal"), other_s)).snapshot)
    assert (group.display_name, group.loss_max_s) == ("shop/data, shop/wal", expected_s)


def test_a_group_with_unreplicated_data_gets_no_lease() -> None:
    """It could not fail over, so a lease could only stop it."""
    view = cluster(service(sources=("data", "cache")))
    group = list_groups(view.snapshot)[0]
    assert choose_witnesses(view, group, (), (), ()) == ()
    assert "shop/cache" in find_problem(view, group, GroupHealth(), 0.0)


@pytest.mark.parametrize(
    ("name", "lineage", "age_s", "is_writable", "actions"),
    [
        ("shop_data", LINEAGE, 1.0, False, "PRUNE"),
        ("shop_data", "1-other", 1.0, False, "CLONE PRUNE"),
        ("shop_data", LINEAGE, 1.0, True, "DEMOTE"),
        ("shop_data", "2-other", 1.0, True, ""),
        ("shop_gone", "1-other", 1.0, False, ""),
        ("shop_gone", "1-removed", 1.0, False, "PRUNE"),
        ("shop_gone", "1-other", UNKNOWN_REPLICA_TTL_S + 1, False, "PRUNE"),
    ],
)
def test_cleanup_prunes_clones_or_demotes_a_copy_by_lineage_age_and_writability(
    name, lineage, age_s, is_writable, actions
):
    """A remnant becomes a volume, and the replica of an unknown volume stays for a week."""
    stored = PoolVolume(name, "shop", "data", is_writable, (PoolSnapshot("s", lineage, age_s),))
    commands = plan_cleanup(cluster(service()), node_id(2), stored, {"1-removed"})
    assert [item.action for item in commands] == [ReplicaAction[a] for a in actions.split()]


def test_a_problem_that_differs_only_in_duration_gives_no_new_event() -> None:
    """Growing numbers do not flood the events."""
    volume = list_groups(cluster(service()).snapshot)[0].volumes[0]
    volume = volume.with_state(replace(volume.state, problem="n2 lacks 40s"))
    assert describe_problem_change(volume, "n2 lacks 1m5s") is None
    assert describe_problem_change(volume, "n3 lacks 40s").reason == "replication problem"
    assert describe_problem_change(volume, "").reason == "replication recovered"


@pytest.mark.parametrize(
    ("tasks", "is_held", "reasons"),
    [
        ([a_task(1, a_slot(1, "db"))], True, [ActionReason.VOLUME_HELD]),
        ([], True, []),
        ([], False, None),
    ],
)
def test_the_planner_runs_no_task_on_a_held_volume(tasks, is_held, reasons) -> None:
    """It stops the present task, and starts none until the volume is released."""
    view = cluster(service(), tasks={1: tasks}, is_held=is_held)
    plan = reconcile(view.snapshot, view.observed, now_unix_s=NOW_S, ids=builders.CountingIds())
    if is_held:
        assert [action.reason for action in plan.actions] == reasons
    else:
        assert [action.pinned_to for action in plan.actions] == [node_id(1)]
