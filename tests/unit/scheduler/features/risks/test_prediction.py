"""The risks of small clusters, and the verdicts on their drains."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.ingress import PROXY
from dray.cluster.replication import WriteLease
from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    IngressRoute,
    Mount,
    MountKind,
    NodeCondition,
    ProjectSpec,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    VolumeLoss,
    VolumeSpec,
)
from dray.scheduler.features.risks.core.drains import check_drain
from dray.scheduler.features.risks.core.facts import Facts, ImageCopies, Managers
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.risks.core.prediction import list_failure_domains, predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.keys import drain_key
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication
from tests.builders import (
    CountingIds,
    a_container,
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

N1, N2, N3 = map(node_id, (1, 2, 3))
THREE_MANAGERS = Managers((N1, N2, N3), 3, (N1, N2, N3))


class Cluster:
    """Nodes n1, n2 … with 4 CPUs, in the given zones."""

    def __init__(self, zones="aaa"):
        self.zones = dict(enumerate(zones, 1))
        self.tasks = {number: [] for number in self.zones}
        self.records, self.volumes, self.drained = [], [], []
        self.pins, self.attempts, self.conditions = {}, {}, {}

    def run(
        self, name, *numbers, image="web:1", data=False, replication=None, project="shop", **fields
    ):
        """Add a service with a replica on each of these nodes."""
        container, volume = a_container(image), f"shop_{name}"
        if data:
            container = replace(container, mounts=(Mount(MountKind.VOLUME, name, "/data"),))
            self.volumes.append(VolumeSpec(name, volume, copies=2 if replication else 1))
            self.pins[VolumeKey("shop", volume)] = VolumePin(
                "shop", volume, node_id(numbers[0]), is_made=True, replication=replication
            )
        spec = a_service(name, replicas=len(numbers), container=container, **fields)
        self.records.append(a_record(spec, project=project))
        for slot, number in enumerate(numbers, 1):
            task = a_task(500 + len(self.attempts), a_slot(slot, name, project))
            self.tasks[number].append(task)
            self.attempts[task.task_id] = AttemptReport(task.task_id, 1, AttemptState.RUNNING)
        return self

    def run_set(self, *numbers):
        """Add a member on each of these nodes."""
        for index, number in enumerate(numbers, 1):
            self.run(f"etcd{index}", number, image="etcd:1", data=True)
        return self

    def _index(self, domains, facts):
        nodes = [
            a_node(
                n,
                labels={"zone": zone},
                availability=Availability.DRAIN if n in self.drained else Availability.ACTIVE,
            )
            for n, zone in self.zones.items()
        ]
        snapshot = replace(
            a_snapshot(self.records, self.tasks, nodes=nodes),
            volume_pins=self.pins,
            projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=tuple(self.volumes)))},
            mod_revisions={drain_key(node_id(n)): turn for turn, n in enumerate(self.drained, 1)},
        )
        reports = {
            node_id(n): NodeObservation(
                self.conditions.get(n, NodeCondition.READY),
                0,
                an_info(n),
                has_reported_all_volumes=True,
            )
            for n in self.zones
        }
        context = PlanningContext(
            snapshot, ObservedState(reports, self.attempts), 1e6, CountingIds()
        )
        base = Baseline(context, domains or list_failure_domains(snapshot))
        base.facts = Facts(**facts)
        run_steps(base.index_tasks())
        return base

    def predict(self, **facts):
        """Return the fixes by loss, severity and kind."""
        risks = run_steps(predict_risks(self._index(None, facts)))
        return {f"{r.if_lost} {r.severity} {r.kind}".strip(): r.fix for r in risks}

    def judge(self, *numbers, **facts):
        """Return the verdict on a shutdown."""
        reply = run_steps(check_drain(self._index({"": frozenset(map(node_id, numbers))}, facts)))
        return "safe" if reply.is_safe else "wait" if reply.waits else "refused"


def test_capacity_and_its_fix():
    """The suggested node removes the risk."""
    large = {"reservations": reserving(cpus=3)}
    risks = Cluster().run("web", 1, 2, 3, **large).predict()
    assert risks["n1 degraded capacity"] == "add a node with 3 CPUs free"
    assert Cluster("aaaa").run("web", 1, 2, 3, **large).predict() == {}


def test_nothing_is_rescheduled_without_quorum():
    """A singleton stops on the other nodes too."""
    cluster = Cluster().run("one", 3, dray=ServiceExtensions(singleton=True))
    assert set(cluster.predict(managers=THREE_MANAGERS)) == {"n3 interruption replicas"}
    base = cluster._index(None, {"managers": Managers((N1,), 1, (N1,))})
    outages = [r for r in run_steps(predict_risks(base)) if r.severity == "outage"]
    assert [(r.if_lost, r.services) for r in outages] == [("n1", ()), ("n1", ("one",))]


def test_local_volumes():
    """A service waits for its data, or starts without it."""
    assert "copies: 2" in Cluster().run("db", 1, data=True).predict()["n1 outage volume"]
    accepting = ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)
    assert "n1 data-loss volume" in Cluster().run("db", 1, data=True, dray=accepting).predict()


@pytest.mark.parametrize(
    ("zones", "age_s", "outages"), [("abc", 5, []), ("abc", 500, ["n1"]), ("aab", 5, ["zone a"])]
)
def test_replicated_volumes(zones, age_s, outages):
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
def test_images(holders, unknown, expected):
    """A node that did not respond may lack the image."""
    images = {"web:1": ImageCopies(frozenset(holders), frozenset(unknown))}
    assert set(Cluster().run("web", 1).predict(images=images)) == {f"n1 {expected}"}


def test_services_that_only_share_a_program_are_judged_alone():
    """Nothing suggests that they replicate each other."""
    cluster = Cluster()
    for number, name in enumerate(("cache", "queue", "sessions"), 1):
        cluster.run(name, number, image="redis:7", data=True)
    assert "set: true" in cluster.predict()["n1 outage volume"]
    cluster.drained = [1]
    assert cluster.judge(1) == "refused"


def test_sets():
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
def test_host_names(addresses, expected):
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
def test_drains_take_turns(members, managers):
    """Of two drained nodes, only the first may go down."""
    cluster = Cluster().run_set(*members)
    cluster.drained = [2, 1]
    verdicts = [cluster.judge(*nodes, managers=managers) for nodes in ([2], [1], [1, 2])]
    assert verdicts == ["safe", "wait", "refused"]


def test_a_drain_waits_for_what_is_temporary():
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
