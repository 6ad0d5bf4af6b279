"""A status says why a server of etcd is silent, and what to do when it takes no writes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Fault, FaultKind, NodeCondition, NodeUsage, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.etcd_servers import etcd_statuses
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.records import SchedulerRecord
from dray.scheduler.store.interface import StoreMember, StoreStatus
from dray.views import EtcdStatus
from tests.support.builders import a_node, a_snapshot, an_id, an_info, node_id

FULL = NodeUsage(etcd_disk_full=True)
IMAGES = Fault(FaultKind.DISK_FULL, 5.0, "9 MiB are free at /var/lib/docker")
ADDRESS = "192.0.2.2"


def status(
    member: StoreMember,
    node: NodeObservation | None,
    *,
    here: str = "192.0.2.99",
    full_here: str = "",
) -> EtcdStatus:
    """Return the status of a server, with what the leader knows of node n2."""
    memory = LeaderState(ObservedState({node_id(2): node})) if node else None
    state = ClusterState(a_snapshot(nodes=[a_node(2)]), TaskIndex(), memory, 9.0)
    store = StoreStatus((member,), StoreRevision(812))
    (found,) = etcd_statuses(store, state, here, full_here)
    return found


def silent(host: str = ADDRESS) -> StoreMember:
    """Return a server that does not answer."""
    return StoreMember(f"{host}:2379", healthy=False, problem=f"{host}:2379: no connection")


def a_ready(
    usage: NodeUsage | None = None,
    *faults: Fault,
    condition: NodeCondition = NodeCondition.READY,
) -> NodeObservation:
    """Return what the leader holds of node n2."""
    info = replace(an_info(2), advertise_address=ADDRESS)
    return NodeObservation(condition, 5.0, info, usage, faults)


@pytest.mark.parametrize("host", [ADDRESS, "n2", "n2.example.com", "127.0.0.1", "localhost"])
def test_a_full_disk_is_reported_with_its_node_name(host: str) -> None:
    """The node is found by address or host name; a loopback address is the scheduler's machine."""
    found = status(silent(host), a_ready(FULL), here=ADDRESS)
    assert not found.is_healthy
    assert found.problems == (
        "disk full on n2: etcd resumes once /var/lib/etcd has free space",
        "no connection",
    )


@pytest.mark.parametrize("host", [ADDRESS, "127.0.0.1"])
def test_a_scheduler_reports_its_own_disk_without_etcd(host: str) -> None:
    """Without etcd nobody leads, and no node is heard."""
    found = status(silent(host), None, here=ADDRESS, full_here="n9")
    assert found.problems[0].startswith("disk full on n9: ")
    elsewhere = status(silent("192.0.2.3"), None, here=ADDRESS, full_here="n9")
    assert elsewhere.problems[0] == "no connection"


def test_disk_hints_for_managed_etcd_name_its_own_directory_and_unit() -> None:
    """It is another one than a package's, and so is its unit."""
    state = ClusterState(a_snapshot(), TaskIndex(), None, 9.0)
    store = StoreStatus((silent(),), StoreRevision(812))
    (full,) = etcd_statuses(store, state, ADDRESS, "n2", is_own=True)
    (other,) = etcd_statuses(store, state, "", "", is_own=True)
    assert full.problems[0].endswith("once /var/lib/dray/manager/etcd has free space")
    assert "`journalctl -u dray-etcd` and `df /var/lib/dray/manager/etcd`" in other.problems[1]


def test_a_full_docker_disk_is_reported_for_an_unreachable_member() -> None:
    """Etcd may have its data elsewhere: what the node says of its disks is told as it is."""
    found = status(silent(), a_ready(NodeUsage(), IMAGES))
    assert found.problems[0] == "disk full on n2: 9 MiB are free at /var/lib/docker"


@pytest.mark.parametrize(
    ("host", "node"),
    [
        (ADDRESS, None),
        (ADDRESS, a_ready(NodeUsage())),
        (ADDRESS, a_ready(FULL, IMAGES, condition=NodeCondition.DOWN)),
        ("192.0.2.77", a_ready(FULL)),
        ("127.0.0.1", a_ready(FULL)),
    ],
)
def test_an_unreachable_member_without_a_known_cause_suggests_journalctl(
    host: str, node: NodeObservation | None
) -> None:
    """No leader, no fault, a lost node, another machine: none of them is considered full."""
    problem, hint = status(silent(host), node).problems
    assert problem == "no connection"
    assert "journalctl -u etcd" in hint


def test_a_healthy_member_is_warned_of_a_full_etcd_disk_but_not_a_full_docker_disk() -> None:
    """It is healthy until it needs the room; a disk full of images may be another one."""
    well = StoreMember(f"{ADDRESS}:2379", healthy=True, version="3.5.1")
    warned = status(well, a_ready(FULL))
    assert warned.is_healthy
    assert warned.problems[0].startswith("disk full on n2")
    assert status(well, a_ready(NodeUsage(), IMAGES)).problems == ()


@pytest.mark.parametrize(
    ("host", "here", "is_told"),
    [(ADDRESS, "", True), ("127.0.0.1", ADDRESS, True), ("192.0.2.3", ADDRESS, False)],
)
def test_a_failed_etcd_backup_is_shown_in_the_status(host: str, here: str, is_told: bool) -> None:
    """The scheduler of its machine knows; the server is healthy all the same."""
    scheduler = SchedulerRecord(SchedulerId(an_id(2)), f"{ADDRESS}:7400", backup_problem="no room")
    snapshot = replace(a_snapshot(), schedulers={scheduler.scheduler_id: scheduler})
    store = StoreStatus((StoreMember(f"{host}:7404", healthy=True),), StoreRevision(812))
    (found,) = etcd_statuses(store, ClusterState(snapshot, TaskIndex(), None, 9.0), here, "")
    assert found.is_healthy
    assert found.problems == (("the last daily backup failed: no room",) if is_told else ())


def test_a_server_without_a_leader_is_not_healthy() -> None:
    """It answers questions about itself, and nothing else."""
    found = status(StoreMember(f"{ADDRESS}:2379", True, lacks_leader=True), a_ready())
    assert not found.is_healthy
    assert found.problems == (
        "it has no leader: more than half of the servers must run and reach each other",
    )


def test_a_database_at_its_quota_is_reported_with_a_remedy() -> None:
    """The status names what dray does about it, and what to do if that is not enough."""
    member = StoreMember(f"{ADDRESS}:2379", True, alarms=("NOSPACE", "CORRUPT"), quota_bytes=7)
    found = status(member, a_ready())
    assert (found.is_healthy, found.db_quota_bytes) == (False, 7)
    assert "dray compacts and defragments it" in found.problems[0]
    assert "quota-backend-bytes" in found.problems[0]
    assert "CORRUPT" in found.problems[1]
