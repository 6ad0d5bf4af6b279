"""The risks of small clusters, and the verdicts on their drains."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.ingress import PROXY
from dray.cluster.replication import WriteLease
from dray.model import (
    Dependency,
    DependencyCondition,
    IngressRoute,
    NodeCondition,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    VolumeLoss,
)
from dray.scheduler.features.risks.core.facts import ImageCopies, Managers
from dray.scheduler.features.risks.core.prediction import predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import ProtectionRecord, VolumeReplication
from dray.views import ProtectionDefaults
from tests.support.builders import a_key, a_slot, node_id, reserving
from tests.unit.scheduler.features.risks.cluster import Cluster

N1, N2, N3 = map(node_id, (1, 2, 3))
THREE_MANAGERS = Managers((N1, N2, N3), 3, (N1, N2, N3))


def test_the_suggested_node_removes_a_capacity_risk():
    """The suggested node removes the risk."""
    large = {"reservations": reserving(cpus=3)}
    risks = Cluster().run("web", 1, 2, 3, **large).predict()
    assert risks["n1 degraded capacity"] == "add a node with 3 CPUs free"
    assert Cluster("aaaa").run("web", 1, 2, 3, **large).predict() == {}


def test_losing_the_only_manager_is_an_outage_for_singletons_elsewhere():
    """A singleton stops on the other nodes too."""
    cluster = Cluster().run("one", 3, dray=ServiceExtensions(singleton=True))
    assert set(cluster.predict(managers=THREE_MANAGERS)) == {"n3 interruption replicas"}
    base = cluster._index(None, {"managers": Managers((N1,), 1, (N1,))})
    outages = [r for r in run_steps(predict_risks(base)) if r.severity == "outage"]
    assert [(r.if_lost, r.services) for r in outages] == [("n1", ()), ("n1", ("one",))]


@pytest.mark.parametrize("has_neighbour", [False, True])
@pytest.mark.parametrize(
    ("loss", "severity"), [(VolumeLoss.WAIT, "outage"), (VolumeLoss.ACCEPT, "data-loss")]
)
def test_an_anonymous_database_is_an_outage_unless_its_loss_is_accepted(
    loss, severity, has_neighbour
):
    """With a neighbour that may move, the failover is planned rather than estimated."""
    cluster = Cluster().run("db", 1, dray=ServiceExtensions(volume_loss=loss))
    if has_neighbour:
        cluster.run("cache", 1, 2, reservations=reserving(cpus=3.5)).run(
            "job", 3, reservations=reserving(cpus=3.5)
        )
    cluster.databases[1] = frozenset({(a_slot(1, "db"), "/data")})
    if loss is VolumeLoss.WAIT:
        pin = VolumePin("shop", "v", N1, is_made=True, anonymous_key="db.1.abcdef@/data")
        cluster.pins[VolumeKey("shop", "v")] = pin
    risks = cluster.predict()
    assert [name for name in risks if name.endswith("volume")] == [f"n1 {severity} volume"]


def test_a_local_volume_is_an_outage_or_data_loss_risk():
    """A service waits for its data, or starts without it."""
    fix = Cluster().run("db", 1, data=True).predict()["n1 outage volume"]
    assert fix.startswith(
        "dray cluster protect --copies 2 --volume-loss 1m; or x-dray: {copies: 2}"
    )
    accepting = ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)
    assert "n1 data-loss volume" in Cluster().run("db", 1, data=True, dray=accepting).predict()


@pytest.mark.parametrize(
    ("zones", "age_s", "outages"), [("abc", 5, []), ("abc", 500, ["n1"]), ("aab", 5, ["zone a"])]
)
def test_a_replica_prevents_an_outage_only_if_recent_and_in_another_zone(zones, age_s, outages):
    """A replica must be recent, and outside the lost zone."""
    state = VolumeReplication(True, (N2,), (WriteLease(b"x", (N2, N3), True),))
    cluster = Cluster(zones).run(
        "db", 1, data=True, replication=state, dray=ServiceExtensions(volume_loss_max_s=60)
    )
    risks = cluster.predict(replica_ages_s={VolumeKey("shop", "shop_db"): {N2: age_s}})
    assert [key for key in risks if "interruption" not in key] == [
        f"{n} outage volume" for n in outages
    ]


@pytest.mark.parametrize(
    ("holders", "unknown", "expected"),
    [
        ({N1}, (), "outage image"),
        ({N1}, {N2}, "unknown state"),
        ({N1, N2, N3}, (), "interruption replicas"),
    ],
)
def test_an_image_on_only_one_node_is_an_outage_risk_if_that_node_is_lost(
    holders, unknown, expected
):
    """A node that did not respond may lack the image."""
    images = {"web:1": ImageCopies(frozenset(holders), frozenset(unknown))}
    assert set(Cluster().run("web", 1).predict(images=images)) == {f"n1 {expected}"}


def test_a_spare_image_copy_on_another_node_removes_the_image_outage_risk():
    """A tag that a user has loaded serves only its own node."""
    images = {"web:1": ImageCopies(frozenset({N1, N3}), spares=frozenset({N3}))}
    assert set(Cluster().run("web", 1).predict(images=images)) == {"n1 interruption replicas"}


def test_a_failed_image_copy_is_reported_as_a_risk_with_its_reason():
    """The reason for the missing copy is shown."""
    risks = Cluster().run("web", 1).predict(missing_copies={a_key(): ({N1}, "n2: it is full")})
    assert [fix for key, fix in risks.items() if "image" in key] == [
        "a copy failed on n2: it is full"
    ]


def test_services_sharing_only_an_image_are_not_treated_as_a_replica_set():
    """Nothing suggests that they replicate each other."""
    cluster = Cluster()
    for number, name in enumerate(("cache", "queue", "sessions"), 1):
        cluster.run(name, number, image="redis:7", data=True)
    assert "set: true" in cluster.predict()["n1 outage volume"]
    cluster.drained = [1]
    assert cluster.judge(1) == "refused"


def test_a_set_has_an_outage_only_when_it_loses_quorum():
    """Only a lost majority is an outage, and members that are down count."""
    assert "volume move shop/etcd2 n3" in Cluster().run_set(1, 1, 2).predict()["n1 outage set"]
    assert Cluster().run_set(1, 2).predict()["n2 outage set"].startswith("add a third member")
    cluster = Cluster().run_set(1, 2, 3)
    assert set(cluster.predict()) == {"assumption set"}
    cluster.conditions[3] = NodeCondition.UNKNOWN
    assert {"n1 outage set", "n2 outage set", "unknown state"} <= set(cluster.predict())


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ({"127.0.0.1"}, ["n1 outage"]),
        ({"127.0.0.1", "127.0.0.2"}, []),
        ({"192.0.2.1"}, ["assumption"]),
        (None, ["unknown"]),
    ],
)
def test_a_host_name_with_one_dns_record_is_a_risk(addresses, expected):
    """One record is a single point of failure; a foreign address cannot be judged."""
    cluster = Cluster().run(
        "web", 1, 2, dray=ServiceExtensions(ingress=(IngressRoute("shop.example.com", 80),))
    )
    cluster.run(
        PROXY.service, 1, 2, 3, project=PROXY.project, mode=ServiceMode(ServiceModeKind.GLOBAL, 0)
    )
    risks = cluster.predict(addresses={"shop.example.com": addresses} if addresses else {})
    assert list(risks) == [f"{text} host-name" for text in expected]


@pytest.mark.parametrize(("members", "managers"), [((1, 2, 3), Managers()), ((), THREE_MANAGERS)])
def test_of_two_drained_quorum_members_only_the_first_is_safe_to_stop(members, managers):
    """Of two drained nodes, only the first may go down."""
    cluster = Cluster().run_set(*members)
    cluster.drained = [2, 1]
    verdicts = [cluster.judge(*nodes, managers=managers) for nodes in ([2], [1], [1, 2])]
    assert verdicts == ["safe", "wait", "refused"]


def test_the_drain_verdict_is_wait_for_temporary_obstacles_and_refused_otherwise():
    """That is a member or manager that is down, and a task that has yet to move."""
    members, moving, pinned, empty = (
        Cluster().run_set(1, 2, 3),
        Cluster().run("web", 1),
        Cluster().run("db", 1, data=True),
        Cluster(),
    )
    assert empty.judge(1) == "refused"
    members.conditions[3] = NodeCondition.DOWN
    members.drained = moving.drained = pinned.drained = empty.drained = [1]
    assert [item.judge(1) for item in (members, moving, pinned)] == ["wait", "wait", "refused"]
    assert empty.judge(1, managers=replace(THREE_MANAGERS, etcd=(N1, N2))) == "wait"


def test_a_service_that_waits_for_a_health_check_fails_over_after_its_dependency():
    """Each link of the chain takes another round."""
    state = VolumeReplication(True, (N2,), (WriteLease(b"x", (N2, N3), True),))
    cluster, needs, ages_s = Cluster(), (), {}
    for name in ("db", "api", "web"):
        options = ServiceExtensions(volume_loss_max_s=60)
        record = cluster.run(name, 1, data=True, replication=state, dray=options).records.pop()
        cluster.records.append(replace(record, spec=replace(record.spec, depends_on=needs)))
        needs = (Dependency(name, DependencyCondition.HEALTHY),)
        ages_s[VolumeKey("shop", f"shop_{name}")] = {N2: 5}
    assert {key.split()[1] for key in cluster.predict(replica_ages_s=ages_s)} == {"interruption"}


def test_a_default_volume_loss_removes_the_outage_of_a_replicated_volume():
    """The fix names only the setting that is missing."""
    state = VolumeReplication(True, (N2,), (WriteLease(b"x", (N2, N3), True),))
    cluster = Cluster().run("db", 1, data=True, replication=state)
    ages_s = {VolumeKey("shop", "shop_db"): {N2: 5}}
    fix = cluster.predict(replica_ages_s=ages_s)["n1 outage volume"]
    assert fix.startswith("dray cluster protect --volume-loss 1m;")
    cluster.protection = ProtectionRecord((ProtectionDefaults(volume_loss_max_s=60.0),))
    assert "n1 outage volume" not in cluster.predict(replica_ages_s=ages_s)


def test_protect_is_not_suggested_for_a_shared_directory():
    """It would give it no replica."""
    cluster = Cluster().run("db", 1, data=True)
    [(key, pin)] = cluster.pins.items()
    cluster.pins[key] = pin = replace(pin, host_path="/srv/shared")
    cluster.pins[VolumeKey("blog", "other")] = replace(pin, project="blog", volume="other")
    assert "shared directory /srv/shared" in cluster.predict()["n1 outage volume"]
