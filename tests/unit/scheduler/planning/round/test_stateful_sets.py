"""Sets, from a Compose file to the rounds that place and replace their members."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.compose import Rejected
from dray.errors import FailedPrecondition
from dray.model import Availability
from dray.scheduler.features.projects.core.set_notes import list_set_notes
from dray.scheduler.features.volumes.core.moves import check_move, describe_moved_member
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.rebalance import moves
from dray.scheduler.planning.reconcile.data.member_sets import list_sets
from dray.scheduler.planning.replication.drains import list_movable_volumes
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from dray.views import RebalanceGoal
from tests.support.builders import a_key, node_id
from tests.unit.dray.compose.project.autoscale_files import loaded as load_service
from tests.unit.scheduler.planning.round.member_set_cluster import (
    VOLUMES,
    Cluster,
    as_services,
    number_of,
)

PRIMARY = {"x-dray": {"set": {"primary": "is-primary"}}}


def as_replicas(count=3, deploy=(), **keys):
    """Return members that are the replicas of one service."""
    deploy = {"replicas": count, **dict(deploy)}
    return {"m": {"image": "db:1", "volumes": ["each:/data"], "deploy": deploy, **keys}}


both_forms = pytest.mark.parametrize("form", [as_services, as_replicas])


START_FIRST = {"deploy": {"update_config": {"order": "start-first"}}}


@pytest.mark.parametrize(
    ("first", "second", "is_set"),
    [
        ({}, {"image": "db:2"}, True),
        ({"command": "db --name a"}, {"command": "sh -c 'mkdir /x; exec db --name b'"}, True),
        ({"image": "redis"}, {"image": "redis", "command": "redis-server --replicaof m1 1"}, True),
        ({"image": "m1:dray-0123456789ab"}, {"image": "m2:dray-0123456789ab"}, True),
        ({"image": "etcd"}, {"image": "etcd", **START_FIRST}, True),
        ({"x-dray": {"set": "a"}}, {"image": "x", "volumes": [], "x-dray": {"set": "a"}}, True),
        ({"x-dray": {"set": True}}, {"volumes": [], "x-dray": {"set": "true"}}, True),
        ({}, {"image": "other"}, False),
        ({"command": "redis-server a.conf"}, {"command": "redis-server b.conf --sentinel"}, False),
        ({"command": "python web.py"}, {"command": "python worker.py"}, False),
        ({"command": "bundle exec puma"}, {"command": "bundle exec sidekiq"}, False),
        ({"command": "./entrypoint-api.sh"}, {"command": "./entrypoint-worker.sh"}, False),
        ({"volumes": ["d1:/app/logs"]}, {"volumes": ["d2:/app/logs"]}, False),
        ({"volumes": ["d1:/kafka/logs"]}, {"volumes": ["d2:/kafka/logs"]}, True),
        ({}, {"volumes": ["d1:/data"]}, False),
        ({}, {"volumes": ["d2:/data:ro"]}, False),
        ({}, {"volumes": ["d2:/cache"]}, False),
        ({}, {"networks": ["other"]}, False),
        ({}, {"deploy": {"replicas": 2}}, False),
        ({}, {"deploy": {"mode": "global"}}, False),
        ({}, START_FIRST, False),
        ({}, {"x-dray": {"set": False}}, False),
        ({"x-dray": {"set": "a"}}, {"x-dray": {"set": "b"}}, False),
    ],
)
def test_services_with_one_program_and_separate_volumes_form_a_set(first, second, is_set):
    """Unless the file says otherwise."""
    services = as_services(2)
    cluster = Cluster({"m1": services["m1"] | first, "m2": services["m2"] | second})
    assert [len(item.members) for item in list_sets(cluster.snapshot)] == [2] * is_set


@both_forms
def test_members_are_spread_over_nodes_and_zones(form):
    """With too few nodes, evenly."""
    cluster = Cluster(form(), nodes=6, zones="aaaabc")
    assert {cluster.snapshot.nodes[node].zone for node in cluster.locate().values()} == {*"abc"}
    cluster = Cluster(form(6))
    assert list(Counter(cluster.locate().values()).values()) == [2, 2, 2]
    assert not cluster.describe_sharing()


def test_services_with_set_false_are_packed_onto_one_node():
    """The same services, declared independent."""
    assert len(set(Cluster(as_services(**{"x-dray": {"set": False}})).locate().values())) == 1


def test_members_are_spread_even_if_init_jobs_mount_their_volumes_first():
    """They run first, so they decide the members' nodes."""
    services = as_services()
    for n in (1, 2, 3):
        services[f"i{n}"] = {"image": "chown", "volumes": [f"d{n}:/data"]}
        services[f"m{n}"]["depends_on"] = {f"i{n}": {"condition": "service_completed_successfully"}}
    assert len(set(Cluster(services).locate().values())) == 3


@both_forms
def test_members_sharing_a_node_are_not_moved_but_get_a_volume_move_suggestion(form):
    """The suggested move is accepted while the member runs, unless it could not start there."""
    cluster = Cluster(form(), paused=(2, 3))
    cluster.run(5)
    assert not cluster.stops
    [text] = cluster.describe_sharing()
    assert text.endswith("dray volume move shop/d3 n2; dray volume move shop/d2 n3")
    move = cluster.observe().nodes, VolumeKey("shop", "d3"), node_id(2)
    assert list(describe_moved_member(cluster.snapshot, move[1]))[-1].endswith("share that node")
    assert check_move(cluster.snapshot, *move, may_stop_member=True).name == "d3"
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        check_move(cluster.snapshot, *move)
    cluster.edit_node(node_id(2), availability=Availability.DRAIN)
    with pytest.raises(FailedPrecondition, match=r"could not start after the move: .*drained"):
        check_move(cluster.snapshot, *move, may_stop_member=True)


def test_a_move_does_not_stop_a_member_whose_anonymous_data_would_stay_behind():
    """Such data of another member is no obstacle."""
    cluster = Cluster(as_services(), paused=(2, 3))
    cluster.run(5)
    nodes, key = dict(cluster.observe().nodes), VolumeKey("shop", "d3")

    def check_with_data_of(service):
        [slot] = [task.slot for task in cluster.tasks() if task.slot.service == service]
        nodes[node_id(1)] = replace(nodes[node_id(1)], anonymous_data=frozenset({(slot, "/cache")}))
        return check_move(cluster.snapshot, nodes, key, node_id(2), may_stop_member=True)

    assert check_with_data_of("m2").name == "d3"
    with pytest.raises(FailedPrecondition, match="shop/m3 has data in an anonymous volume"):
        check_with_data_of("m3")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_an_update_takes_one_member_at_a_time_and_the_primary_last(seed):
    """Whatever `update_config` and `depends_on` say."""
    rng = random.Random(seed)
    count, form = rng.randint(2, 4), rng.choice([as_services, as_replicas])
    config = {
        "parallelism": rng.randint(0, 2),
        "order": rng.choice(["start-first", "stop-first"]),
        "delay": rng.choice(["0s", "4s"]),
    }
    services = form(count, deploy={"update_config": config}, **PRIMARY)
    if form is as_services and rng.random() < 0.5:
        services["m2"]["depends_on"] = ["m1"]
    cluster = Cluster(services)
    cluster.primary, cluster.has_health_check = rng.randint(1, count), rng.random() < 0.7
    cluster.apply({name: service | {"image": "db:2"} for name, service in services.items()})
    assert not cluster.run()
    assert sorted(cluster.stops) == list(range(1, count + 1))
    assert (cluster.down_max, cluster.stops[-1]) == (1, cluster.primary)


@both_forms
@pytest.mark.parametrize("cause", ["lost", "drained"])
def test_an_update_waits_while_a_member_is_down_or_about_to_be(form, cause):
    """Until the user raises the budget."""
    cluster = Cluster(form())
    if cause == "lost":
        cluster.lost.add(cluster.locate()[3])
    else:
        cluster.edit_node(cluster.locate()[3], availability=Availability.DRAIN)
    cluster.apply(form(image="db:2"))
    waits = cluster.run(20)
    assert not cluster.stops
    assert ("unavailable_max" if cause == "lost" else "node activate") in describe(waits[0])
    assert isinstance(waits[0], reasons.BudgetWait)
    cluster.apply(form(image="db:2", **{"x-dray": {"unavailable_max": 2}}))
    cluster.run(30)
    assert (cluster.stops, cluster.down_max) == ([1, 2], 1)


@pytest.mark.parametrize("has_run", [True, False])
def test_a_stopped_member_blocks_an_update_only_if_it_has_run_before(has_run):
    """A spare service without replicas holds nothing up."""
    stopped = {"m3": as_services(deploy={"replicas": 0})["m3"]}
    cluster = Cluster(as_services() | ({} if has_run else stopped))
    cluster.apply(as_services(image="db:2") | stopped)
    assert any("dray start shop/m3" in describe(wait) for wait in cluster.run(30)) is has_run
    assert cluster.stops == ([3] if has_run else [1, 2])


@both_forms
@pytest.mark.parametrize("has_health_check", [True, False])
def test_a_crashing_release_takes_down_only_one_member(form, has_health_check):
    """It serves for a moment before it crashes. The next release repairs that member first."""
    cluster = Cluster(form())
    cluster.has_health_check = has_health_check
    cluster.has_crashed = lambda task: task.service_revision == 2
    cluster.apply(form(image="db:2"))
    cluster.run(30)
    assert cluster.stops == [1]
    cluster.apply(form(image="db:3"))
    cluster.run()
    assert ({task.service_revision for task in cluster.tasks()}, cluster.down_max) == ({3}, 1)


def test_a_broken_member_does_not_wait_for_the_update_of_its_dependency():
    """That update waits for it."""
    services = as_services(2)
    services["m2"]["depends_on"] = ["m1"]
    cluster = Cluster(services)
    cluster.is_well = lambda task: (number_of(task), task.service_revision) != (2, 1)
    cluster.apply({name: service | {"image": "db:2"} for name, service in services.items()})
    cluster.run()
    assert cluster.stops == [2, 1]


@both_forms
def test_an_update_of_a_set_with_no_healthy_member_proceeds_one_at_a_time(form):
    """It may work in spite of its health check, and no new member is healthy alone."""
    cluster = Cluster(form())
    cluster.is_well = lambda _: sum(task.service_revision == 2 for task in cluster.tasks()) > 1
    cluster.apply(form(image="db:2"))
    cluster.run(10)
    assert cluster.stops == [1]
    cluster.run(40)
    assert cluster.stops == [1, 2, 3]


def test_a_drain_moves_members_without_data_one_at_a_time():
    """And spreads them."""
    cluster = Cluster(as_services(volumes=[], **{"x-dray": {"set": True}}), 4, paused=(2, 3, 4))
    cluster.edit_node(node_id(1), availability=Availability.DRAIN)
    cluster.run(30)
    assert (set(cluster.locate().values()), cluster.down_max) == ({*map(node_id, (2, 3, 4))}, 1)


@both_forms
@pytest.mark.parametrize("kind", ["move", "transfer", "conversion"])
def test_simultaneous_volume_operations_stop_only_one_member_at_a_time(form, kind):
    """Drains and rebalancing move members with data in this way."""
    cluster = Cluster(form())
    operation = VolumeOperation(kind=kind, step="stop", is_holding=True, node_id=node_id(1))
    pins = {
        key: replace(pin, operation=replace(operation, operation_id=key.volume))
        for key, pin in cluster.snapshot.volume_pins.items()
    }
    cluster.snapshot = replace(cluster.snapshot, volume_pins=pins)
    cluster.run(10)
    assert cluster.stops == [1]


@pytest.mark.parametrize("is_set", [True, False])
def test_compaction_does_not_put_set_members_on_one_node(monkeypatch, is_set):
    """Independent services with replicated volumes are packed."""
    cluster = Cluster(as_services())
    cluster.apply(as_services(**{"x-dray": {"set": is_set}}))
    snapshot, observed = cluster.snapshot, cluster.observe()
    monkeypatch.setattr(moves, "list_services_with_movable_data", lambda _: set(snapshot.services))
    view = cluster.fleet.current_view(snapshot, observed)
    allowed = moves.plan_allowed_moves(snapshot, observed, view, RebalanceGoal.COMPACT, 10)
    assert bool(allowed.plan.moves) is not is_set


def test_only_the_apply_that_forms_a_set_gets_a_note_about_it():
    """With the volume that keeps its members together."""
    cluster = Cluster(as_services(1))
    before, services = cluster.snapshot, as_services(2)
    for service in services.values():
        service["volumes"].append("d6:/certs")
    cluster.apply(services)
    state = SimpleNamespace(
        snapshot=cluster.snapshot, leader_state=None, now_unix_s=0, task_index=None
    )
    [note] = list_set_notes(before, state, "shop", cluster.ids)
    assert "m1, m2 form the set m" in note
    assert "d6, which they share" in note
    assert not list(list_set_notes(cluster.snapshot, state, "shop", cluster.ids))


@pytest.mark.parametrize(
    "service",
    [
        {"x-dray": {"set": "a b"}},
        {"x-dray": {"set": ["a"]}},
        {"x-dray": {"set": {"primary": 1}}},
        {"x-dray": {"set": True, "blue_green": True}},
        {"x-dray": {"set": True}, "deploy": {"mode": "global"}},
    ],
)
def test_an_invalid_set_declaration_is_refused(service):
    """At its key."""
    result = load_service(**service)
    assert isinstance(result, Rejected)
    assert "x-dray.set" in result.problems[0].path


def test_a_stopped_set_starts_although_its_first_member_needs_the_others():
    """It was healthy alone only before they joined."""
    services = as_services(2)
    services["m2"]["depends_on"] = {"m1": {"condition": "service_healthy"}}
    cluster = Cluster(services)
    cluster.apply(as_services(2, deploy={"replicas": 0}))
    cluster.run(5)
    cluster.is_well = lambda _: len(cluster.tasks()) == 2
    cluster.apply(services)
    cluster.run(30)
    assert cluster.locate().keys() == {1}
    cluster.run(40)
    assert cluster.locate().keys() == {1, 2}


@both_forms
def test_a_failing_primary_command_adds_a_warning_to_each_stop_of_an_update(form):
    """The update goes on."""
    cluster = Cluster(form())
    cluster.role_failure = "it was not found"
    cluster.apply(form(image="db:2", **PRIMARY))
    cluster.run()
    assert sum("stopped although it was not found" in text for text in cluster.events) == 3


@pytest.mark.parametrize(
    ("name", "keys", "is_presumed"),
    [
        ("m2", {}, False),
        ("q2", {}, True),
        ("q2", {"environment": {"PEER": "tcp://m1:1"}}, False),
        ("q2", {"x-dray": {"set": True}}, False),
    ],
)
def test_a_set_is_only_presumed_without_similar_names_references_or_a_set_key(
    name, keys, is_presumed
):
    """A cache and a queue may both be Redis."""
    services = as_services(2)
    [member_set] = list_sets(Cluster({"m1": services["m1"], name: services["m2"] | keys}).snapshot)
    assert member_set.is_presumed is is_presumed


@pytest.mark.parametrize(
    ("keys", "is_presumed"),
    [
        ({"image": "postgres:17", "environment": {"POSTGRES_PASSWORD": "x"}}, True),
        ({"image": "mongo:8", "command": "--replSet rs0"}, False),
        ({"image": "redis:7", "command": "redis-server /data/redis.conf"}, False),
    ],
)
def test_a_set_of_stock_databases_is_only_presumed_without_cluster_configuration(keys, is_presumed):
    """`risks` judges the others one by one."""
    services = {name: service | keys for name, service in as_services(3).items()}
    [member_set] = list_sets(Cluster(services).snapshot)
    assert member_set.is_presumed is is_presumed


@both_forms
def test_an_update_pauses_while_members_are_unhealthy_and_resumes_afterwards(form):
    """They lack their quorum, or have rebooted. The update goes on once they are back."""
    cluster = Cluster(form())
    cluster.apply(form(image="db:2"))
    cluster.run(3)
    cluster.is_well = lambda _: False
    cluster.run(40)
    assert cluster.stops == [1]
    cluster.is_well = lambda _: True
    cluster.run(30)
    assert cluster.stops == [1, 2, 3]


def test_an_update_with_a_scale_down_stops_the_surplus_member_first():
    """It may be handing its data over."""
    cluster = Cluster(as_replicas(4))
    cluster.apply(as_replicas(3, environment={"A": "1"}))
    cluster.run(30)
    assert (cluster.stops, cluster.down_max) == ([4, 1, 2, 3], 1)


@pytest.mark.parametrize("has_peer", [True, False])
def test_a_drain_moves_a_replicated_member_only_to_a_node_without_another(monkeypatch, has_peer):
    """Otherwise a round of reboots would leave all members on one node."""
    monkeypatch.setitem(VOLUMES, "d1", {"name": "d1", "x-dray": {"copies": 2}})
    cluster = Cluster(as_services(), nodes=4, paused=(4,))
    key, pins = VolumeKey("shop", "d1"), cluster.snapshot.volume_pins
    state = VolumeReplication(True, (cluster.locate()[2] if has_peer else node_id(4),))
    pin = replace(pins[key], is_made=True, replication=state)
    snapshot = replace(cluster.snapshot, volume_pins=pins | {key: pin})
    assert list_movable_volumes(snapshot, pin.node_id) == (() if has_peer else ("shop/d1",))
    assert list_movable_volumes(snapshot, pin.node_id, is_leaving=True) == ("shop/d1",)


def test_rebalancing_does_not_move_a_member_to_a_node_that_has_another_member():
    """That would stop a member for nothing."""
    cluster = Cluster(as_services(), paused=(3,))
    homes = cluster.locate()
    assert homes[1] == homes[3]
    for target, expected in ((homes[2], {a_key("m3")}), (node_id(3), set())):
        move = SimpleNamespace(service=a_key("m3"), from_node=homes[3], to_node=target)
        plan = SimpleNamespace(moves=[move])
        assert moves._find_unsafe_member_moves(cluster.snapshot, plan, None) == expected


def test_a_primary_is_updated_after_all_replicas_of_the_sets_other_service():
    """Also during their delay, and while only the primary has reported its role."""
    services = as_replicas(2, {"update_config": {"delay": "8s"}}, **PRIMARY)
    services["m3"] = as_services(**PRIMARY)["m3"]
    cluster = Cluster(services)
    cluster.primary = 3
    cluster.apply({name: spec | {"environment": {"A": "1"}} for name, spec in services.items()})
    cluster.run()
    assert cluster.stops == [1, 2, 3]
