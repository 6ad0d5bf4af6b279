"""Who witnesses a write lease, and when the leader may rely on it having expired."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    WRITE_LEASE_S,
    HeldLeases,
    LeaseAssignment,
    LeaseState,
    WitnessAddress,
    WriteLease,
)
from dray.model import (
    Mount,
    MountKind,
    NodeCondition,
    ProjectSpec,
    ServiceExtensions,
    VolumeSpec,
)
from dray.scheduler.features.volumes.core.leases import (
    LEASES_MAX,
    assume_revoked,
    build_assignments,
    choose_witnesses,
    list_addresses,
    measure_stopped_s,
    with_acquired,
    with_witnesses,
)
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import ProjectRecord, VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import ReplicaPromotion, VolumeReplication, is_armed
from tests.support.builders import (
    a_container,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    an_info,
    node_id,
)

OLD = WriteLease(b"old", ("a", "b"), is_acquired=True)
NEW = WriteLease(b"new", ("c",))
UNFENCED = WriteLease(b"unfenced")
DOWN, AGENT_DOWN = NodeCondition.DOWN, NodeCondition.AGENT_DOWN


def ids(numbers):
    """Return the ids of nodes."""
    return tuple(map(node_id, numbers))


def build_view(present=(), *, zones="aaaaaa", managers=(), conditions=None, copies=2, loss_s=60.0):
    """Return a node for each letter of `zones`; n1 has a volume with the `present` witnesses."""
    container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    service = a_service(container=container, dray=ServiceExtensions(volume_loss_max_s=loss_s))
    leases = (OLD, NEW, WriteLease(b"present", ids(present))) if present else ()
    state = VolumeReplication(is_pooled=True, leases=leases)
    pin = VolumePin("shop", "shop_data", node_id(1), is_made=True, replication=state)
    project = ProjectSpec("shop", volumes=(VolumeSpec("data", "shop_data", copies=copies),))
    nodes = [
        a_node(n, labels={"zone": z}, is_manager=n in managers) for n, z in enumerate(zones, 1)
    ]
    snapshot = replace(
        a_snapshot([a_record(service)], nodes=nodes),
        projects={"shop": ProjectRecord(project)},
        volume_pins={VolumeKey("shop", "shop_data"): pin},
    )
    observed = {
        node_id(n): NodeObservation((conditions or {}).get(n, NodeCondition.READY), 0.0, an_info(n))
        for n in range(1, len(zones) + 1)
    }
    return ReplicationView(snapshot, ObservedState(observed), 1_000.0)


def choose(present=(), *, holders=range(2, 7), unreachable=(), refusing=(), **options):
    """Return the witnesses that the volume should have."""
    view = build_view(present, **options)
    (group,) = list_groups(view.snapshot)
    return choose_witnesses(view, group, ids(holders), ids(unreachable), ids(refusing))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (2, 3)),
        ({"copies": 3}, (2, 3, 4, 5)),
        ({"loss_s": 0.0}, ()),
        ({"copies": 1}, ()),
        ({"managers": (1,)}, ()),
        ({"managers": (1, 5)}, (2, 5)),
        ({"managers": (4, 5), "holders": (6,)}, (4, 6)),
        ({"holders": (2, 3), "zones": "aaaabb"}, (5, 6)),
        ({"unreachable": (2,), "conditions": {3: AGENT_DOWN}}, (4, 5)),
    ],
)
def test_each_replica_has_two_witnesses_if_the_volume_can_fail_over(options, expected):
    """Other zones are preferred, then holders, then managers; all must be reachable."""
    assert choose(**options) == ids(expected)


@pytest.mark.parametrize(
    ("present", "options", "expected"),
    [
        ((5, 6), {"holders": (2,)}, (5, 6)),
        ((3, 4, 5, 6), {}, (3, 4)),
        ((5, 6), {"conditions": {5: AGENT_DOWN}}, (5, 6)),
        ((2, 3), {"conditions": {3: DOWN}}, (2, 4)),
        ((2, 3), {"unreachable": (3,)}, (2, 4)),
        ((2, 3), {"zones": "aaa", "unreachable": (3,)}, (2, 3)),
        ((2, 3), {"zones": "aaa", "unreachable": (3,), "refusing": (3,)}, (2,)),
        ((2, 3), {"zones": "aaa", "conditions": {3: DOWN}}, (2,)),
        ((2, 3), {"zones": "aaa", "unreachable": (2, 3)}, ()),
        ((2, 3), {"zones": "aaaa", "unreachable": (2, 3)}, (2, 4)),
    ],
)
def test_existing_witnesses_are_kept_while_they_can_renew_the_lease(present, options, expected):
    """An unreachable one stays only where it does not raise the quorum."""
    assert choose(present, **options) == ids(expected)


def test_a_lease_is_appended_for_other_witnesses_or_after_a_revocation():
    """None is dropped, as the node may be enforcing it."""
    assert with_witnesses((), (), b"new") == ()
    assert with_witnesses((NEW, OLD), ("b", "a"), b"next") == (NEW, OLD)
    assert with_witnesses((OLD,), ("c",), b"new") == (OLD, NEW)
    revoked = replace(NEW, is_revoked=True)
    assert with_witnesses((revoked,), ("c",), b"next") == (revoked, WriteLease(b"next", ("c",)))


def test_a_full_list_of_leases_ends_with_one_that_needs_no_witnesses():
    """It grows no further, and is emptied as soon as the node responds."""
    full = with_witnesses((OLD,) * (LEASES_MAX - 1), ("c",), b"new")
    assert full[-1] == NEW
    ended = with_witnesses(full, ("d",), b"unfenced")
    assert ended == (*full, UNFENCED) == with_witnesses(ended, ("e",), b"next")
    assert with_acquired(ended, {UNFENCED.lease_id}) == ()


def test_only_leases_before_the_acquired_one_are_dropped():
    """The node may acquire a later one at any time."""
    leases, acquired = (OLD, NEW, UNFENCED), replace(NEW, is_acquired=True)
    assert with_acquired(leases, {"unknown"}) == leases
    assert with_acquired(leases, {OLD.lease_id, NEW.lease_id}) == (acquired, UNFENCED)
    assert with_acquired((OLD, NEW), {NEW.lease_id}) == (acquired,)
    assert with_acquired((UNFENCED, NEW), {UNFENCED.lease_id})[1:] == (NEW,)


def report(lease, silences_s, *, is_revoked=True):
    """Return what the witnesses of a lease say, given each one's silence."""
    return {
        node: {lease.lease_id: LeaseState(lease.lease_id, is_revoked=is_revoked, silent_s=silent_s)}
        for node, silent_s in silences_s.items()
    }


@pytest.mark.parametrize("leases", [(), (NEW,), (OLD, UNFENCED)])
def test_the_stop_time_is_unknown_without_an_acquired_witnessed_lease(leases):
    """It has acquired no lease, or may have acquired one without witnesses."""
    assert not is_armed(leases)
    reports = report(OLD, {"a": 20.0, "b": 20.0}) | report(NEW, {"c": 20.0})
    assert measure_stopped_s(leases, reports) is None


@pytest.mark.parametrize("witnesses", ["a", "ab", "abc", "abcd"])
def test_writers_have_stopped_exactly_when_no_quorum_is_left(witnesses):
    """A witness that responds without revoking can still renew."""
    lease = replace(OLD, witnesses=tuple(witnesses))
    silent = report(lease, dict.fromkeys(witnesses, 20.0), is_revoked=False)
    for count, others in itertools.product(range(len(witnesses) + 1), ({}, silent)):
        reports = others | report(lease, dict.fromkeys(witnesses[:count], 20.0))
        can_renew = len(witnesses) - count >= lease.quorum
        assert (measure_stopped_s([lease], reports) is None) == can_renew


def test_the_stopped_time_counts_from_the_expiry_of_the_last_renewable_lease():
    """A lease that is not known to be acquired must be revoked too."""
    lease = replace(OLD, witnesses=tuple("abde"))
    reports = report(lease, {"a": 50.0, "b": 20.0, "d": 40.0, "e": 30.0})
    assert measure_stopped_s([lease], reports) == 30.0 - WRITE_LEASE_S
    assert measure_stopped_s([lease, NEW], reports) is None
    for silent_s, stopped_s in ((WRITE_LEASE_S + 5.0, 5.0), (0.0, 0.0)):
        assert measure_stopped_s([lease, NEW], reports | report(NEW, {"c": silent_s})) == stopped_s


def test_only_a_witness_that_has_been_silent_long_enough_is_assumed_to_revoke():
    """The same rule as on the witness."""
    early, late = {"a": REVOCATION_SILENCE_S - 0.5}, {"b": REVOCATION_SILENCE_S}
    assumed = assume_revoked(report(OLD, early | late, is_revoked=False))
    assert assumed == report(OLD, early, is_revoked=False) | report(OLD, late)


def test_a_witness_keeps_its_address_until_it_reports_another():
    """A new leader must not take it away from the holder."""
    known = [WitnessAddress(node_id(n), "10.0.0.1") for n in (2, 3, 7)]
    addresses = list_addresses(build_view(), [WriteLease(b"", ids((8, 7, 2)))], known)
    assert addresses == (WitnessAddress(node_id(2), an_info(2).advertise_address), known[2])


def test_holders_witnesses_and_former_holders_get_their_leases():
    """The node of a replaced copy stays fenced, by a lease that nobody witnesses any more."""
    address = WitnessAddress("a", "10.0.0.1")
    promotions = (ReplicaPromotion(1, leases=(NEW,)),)
    state = VolumeReplication(True, leases=(OLD,), promotions=promotions, addresses=(address,))
    copies = (VolumeCopy("former", generation=1), VolumeCopy("unfenced", generation=2))
    pins = (
        VolumePin("shop", "cache", "other"),
        VolumePin("shop", "db", "holder", stale_copies=copies, replication=state),
        VolumePin("shop", "wal", "other", replication=VolumeReplication(True)),
    )
    snapshot = replace(a_snapshot(), volume_pins={VolumeKey("shop", p.volume): p for p in pins})
    witnessing = LeaseAssignment(witnessed=(WriteLease(OLD.secret, OLD.witnesses),))
    assert build_assignments(snapshot) == {
        "holder": LeaseAssignment(held=(HeldLeases("db", (OLD,)),), addresses=(address,)),
        "former": LeaseAssignment(held=(HeldLeases("db", (NEW,)),)),
        "a": witnessing,
        "b": witnessing,
    }


def test_a_revocation_stands_although_its_witness_has_restarted_since():
    """The witness then counts the silence from its start."""
    reports = {"a": {OLD.lease_id: LeaseState(OLD.lease_id, is_revoked=True, silent_s=1.0)}}
    assert assume_revoked(reports) == reports
