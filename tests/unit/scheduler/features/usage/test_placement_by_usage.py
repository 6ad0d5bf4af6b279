"""Tasks go where there is room, by what they and their nodes were measured to use."""

from collections import Counter
from dataclasses import replace

import pytest

from dray.cluster.memory import GIB, MIB
from dray.model import (
    ContainerSpec,
    ImageOptions,
    Mount,
    MountKind,
    PackingPolicy,
    ResourceReservations,
    ServiceExtensions,
)
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.risks.core.prediction import list_failure_domains, predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.planning.rebalance import plan_allowed_moves
from dray.scheduler.planning.rebalance.shortages import predict_drain_shortages
from dray.views import RebalanceGoal
from tests.support.builders import a_service, node_id
from tests.support.clusters.resource_usage import UsageCluster

PACKED = ServiceExtensions(policy=PackingPolicy.BINPACK)


def _with_data(name, image=None, path=None):
    mounts = (Mount(MountKind.BIND, source=path or f"/srv/{name}", target="/data"),)
    return a_service(name, container=ContainerSpec(ImageOptions(image or name), mounts=mounts))


def _measure(cluster, **sizes):
    cluster.used |= sizes
    cluster.run(80)


def _plan(cluster, goal):
    view = cluster.columns.current_view(cluster.snapshot, cluster.observed)
    return plan_allowed_moves(cluster.snapshot, cluster.observed, view, goal, 100).plan


def _deploy_as_projects(cluster, names):
    for name in names:
        cluster.deploy(a_service(name), project=name)


@pytest.mark.parametrize("total", [512 * MIB, 64 * GIB])
def test_unreserved_services_are_spread_at_first_and_in_a_failover(total):
    """Those of different projects, whether the guess fits or not, and however little they use."""
    cluster = UsageCluster(*[total] * 3)
    _deploy_as_projects(cluster, [f"s{n}" for n in range(18)])
    assert [len(cluster.list_tasks(n)) for n in (1, 2, 3)] == [6, 6, 6]
    _measure(cluster, **{key.service: MIB for key in cluster.snapshot.services})
    cluster.down = {1}
    cluster.settle()
    assert [len(cluster.list_tasks(n)) for n in (2, 3)] == [9, 9]


@pytest.mark.parametrize("options", [None, PACKED])
@pytest.mark.parametrize("is_task", [True, False])
def test_a_full_node_gets_nothing_while_another_has_room(options, is_task):
    """Under any policy, and whatever fills it."""
    cluster = UsageCluster(2 * GIB, 2 * GIB)
    cluster.deploy(a_service("first"))
    cluster.other[1] = 0 if is_task else 1800 * MIB
    _measure(cluster, first=1500 * MIB if is_task else MIB)
    cluster.deploy(*(a_service(name, dray=options) for name in "abc"))
    assert [cluster.find_nodes(name) for name in "abc"] == [[2]] * 3


def test_binpack_fills_a_node_by_the_estimates_and_then_the_next():
    """Seven guesses fit into 2 GiB less the system's reserve."""
    cluster = UsageCluster(*[2 * GIB] * 3)
    cluster.deploy(*(a_service(f"s{n}", dray=PACKED) for n in range(9)))
    assert [len(cluster.list_tasks(n)) for n in (1, 2, 3)] == [7, 2, 0]


def test_services_within_their_reservations_pack_without_a_margin():
    """The last one fills the node exactly."""
    cluster, reserved = UsageCluster(2 * GIB, 2 * GIB), ResourceReservations(100, 896 * MIB)
    cluster.deploy(a_service("a", reservations=reserved))
    _measure(cluster, a=890 * MIB)
    cluster.deploy(a_service("b", reservations=reserved))
    assert cluster.find_nodes("a") == cluster.find_nodes("b")


def test_failover_uses_stored_estimates_and_overfills_only_as_a_last_resort():
    """The empty small node is chosen only when nothing else is left."""
    cluster = UsageCluster(8 * GIB, 8 * GIB, 2 * GIB)
    cluster.other[2] = 4 * GIB
    cluster.deploy(a_service("big"))
    _measure(cluster, big=2 * GIB)
    for lost, expected in ((1, [2]), (2, [3])):
        cluster.change_leader()
        cluster.down.add(lost)
        cluster.settle()
        assert cluster.find_nodes("big") == expected


@pytest.mark.parametrize(("size", "nodes"), [(None, [1, 2]), (GIB, [1, 1])])
def test_replicas_share_a_node_only_if_measured_memory_does_not_fit_the_other(size, nodes):
    """A guess is no reason to give up availability."""
    cluster = UsageCluster(8 * GIB, 300 * MIB)
    cluster.deploy(a_service())
    _measure(cluster, **({"web": size} if size else {}))
    cluster.deploy(a_service(replicas=2))
    assert cluster.find_nodes("web") == nodes


def test_a_stop_first_update_stays_on_the_node_that_has_the_image():
    """An emptier node would have to pull it while the service is down."""
    cluster = UsageCluster(GIB, GIB)
    cluster.down = {2}
    cluster.deploy(*map(a_service, "abcd"))
    cluster.down = set()
    cluster.deploy(a_service("a", image="web:2"))
    assert [t.service_revision for t in cluster.list_tasks(1) if t.slot.service == "a"] == [2]


def test_services_with_volumes_share_a_node_per_project_and_projects_are_spread():
    """Two caches that only share their image are no set."""
    cluster = UsageCluster(64 * GIB, 4 * GIB, 4 * GIB)
    for project in "abc":
        cluster.deploy(
            _with_data(f"{project}-db"), _with_data(f"{project}-redis", "redis"), project=project
        )
        cluster.deploy(_with_data(f"{project}-cache", "redis"), project=project)
    homes = Counter((pin.project, pin.node_id) for pin in cluster.snapshot.volume_pins.values())
    assert list(homes.values()) == [3, 3, 3]
    assert len({node for _, node in homes}) == 3


def test_new_services_sharing_a_path_go_to_another_node_if_both_do_not_fit():
    """One of them alone would still fit."""
    cluster = UsageCluster(2 * GIB, 2 * GIB)
    cluster.deploy(_with_data("db"))
    _measure(cluster, db=1200 * MIB)
    cluster.deploy(*(_with_data(name, path="/srv/files") for name in "ab"))
    assert cluster.find_nodes("a") == cluster.find_nodes("b") != cluster.find_nodes("db")


@pytest.mark.parametrize(("size", "emptied"), [(100 * MIB, 2), (700 * MIB, 1), (GIB, 0)])
def test_compaction_empties_as_many_nodes_as_memory_estimates_allow(size, emptied):
    """It never plans a node that is too full."""
    cluster = UsageCluster(*[2 * GIB] * 3)
    _deploy_as_projects(cluster, "abc")
    _measure(cluster, a=size, b=size, c=size)
    assert len(_plan(cluster, RebalanceGoal.COMPACT).emptied_nodes) == emptied


def test_a_memory_imbalance_with_equal_task_counts_gets_one_rebalancing_suggestion():
    """After an upgrade, that is suggested once, and nothing moves."""
    cluster = UsageCluster(8 * GIB, 8 * GIB)
    _deploy_as_projects(cluster, "abcd")
    cluster.run(20)
    cluster.snapshot = replace(
        cluster.snapshot, moves=replace(cluster.snapshot.moves, is_usage_reviewed=False)
    )
    _measure(cluster, a=3 * GIB, b=MIB, c=3 * GIB, d=MIB)
    assert [move.service.service for move in _plan(cluster, RebalanceGoal.EVEN).moves] == ["a"]
    cluster.run(200)
    assert [event.reason for event in cluster.events].count("rebalancing suggested") == 1
    assert not cluster.moves


@pytest.mark.parametrize(("size", "count"), [(500 * MIB, 0), (GIB, 2)])
def test_risks_and_drains_name_the_memory_that_a_failover_would_lack(size, count):
    """Two tasks of 1 GiB exceed 2 GiB less the system's reserve."""
    cluster = UsageCluster(2 * GIB, 2 * GIB)
    _deploy_as_projects(cluster, "ab")
    _measure(cluster, a=size, b=size)
    base = Baseline(cluster.build_context(), list_failure_domains(cluster.snapshot))
    run_steps(base.index_tasks())
    effects = [risk.effect for risk in run_steps(predict_risks(base)) if risk.kind == "capacity"]
    assert [effect.endswith("would lack 256 MiB") for effect in effects] == [True] * count
    warnings = predict_drain_shortages(cluster.snapshot, cluster.observed, node_id(1))
    assert [text.startswith("n2 lacks 256 MiB") for text in warnings] == [True] * bool(count)
