"""A lease lasts as long as its quorum allows, and is revoked only after it has expired."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    WRITE_LEASE_S,
    HeldLeases,
    LeaseAssignment,
    LeaseState,
    WriteLease,
)
from dray.errors import DrayError
from dray.node.fence.core import DurableState, LeaseKeeper
from dray.node.guard.writers import find_container_id, list_mounted_volumes

OLD = WriteLease(b"o" * 32, ("a", "b", "c", "d"))
NEW = WriteLease(b"n" * 32, ("e",))
WITNESSED = LeaseAssignment(1, 5, witnessed=(OLD, NEW))
REVOKING = replace(WITNESSED, to_revoke=(OLD.lease_id, "unknown"))


def holding(*leases: WriteLease) -> LeaseAssignment:
    """Return an assignment with one volume."""
    return LeaseAssignment(1, 5, (HeldLeases("db", leases),))


def store(keeper: LeaseKeeper) -> DurableState:
    """Write a keeper's change, and return what is on the disk."""
    state = keeper.find_unstored()
    assert state is not None
    keeper.mark_stored(state)
    return state


def start(node_id: str, assignment: LeaseAssignment) -> LeaseKeeper:
    """Return a node that has stored its first assignment at time 0."""
    keeper = LeaseKeeper(node_id, DurableState(), 0.0)
    keeper.assign(assignment, 0.0)
    store(keeper)
    return keeper


def renew(holder: LeaseKeeper, witnesses: str, now_s: int) -> None:
    """Run one round in which only these witnesses respond, half a second later."""
    for request in holder.build_requests(now_s.to_bytes(16), now_s):
        if request.witness in witnesses:
            response = start(request.witness, WITNESSED).receive(request.data, now_s)
            assert holder.receive(response, now_s + 0.5) is None


def test_a_lease_expiry_counts_from_the_oldest_renewal_in_its_quorum() -> None:
    """Before its first quorum the volume is not fenced; one witness counts only once."""
    holder = start("h", holding(OLD))
    renew(holder, "a", 1)
    renew(holder, "a", 2)
    assert (holder.find_unstored(), holder.list_expiries()) == (None, {})
    renew(holder, "b", 3)
    disk = store(holder)
    assert holder.list_expiries() == {"db": 2 + WRITE_LEASE_S}
    assert (holder.list_expiring(7.9), holder.list_expiring(8.1)) == ([], ["db"])
    restarted = LeaseKeeper("h", disk, 5.0, holder.confirmations)
    assert restarted.list_expiries() == holder.list_expiries()
    assert LeaseKeeper("h", disk, 0.0).list_expiries() == {"db": -math.inf}


def test_a_newer_lease_counts_only_once_it_is_stored() -> None:
    """From then on the earlier one is neither renewed nor relied on."""
    holder = start("h", holding(OLD, NEW))
    renew(holder, "ab", 1)
    store(holder)
    renew(holder, "e", 2)
    assert holder.list_expiries() == {"db": 1 + WRITE_LEASE_S}
    assert [state.is_acquired for state in holder.report(3.0)] == [True, False]
    store(holder)
    assert [state.is_acquired for state in holder.report(3.0)] == [False, True]
    renew(holder, "abcd", 4)
    assert holder.list_expiries() == {"db": 2 + WRITE_LEASE_S}
    assert [request.witness for request in holder.build_requests(bytes(16), 5.0)] == ["e"]


@pytest.mark.parametrize(
    "assignment", [LeaseAssignment(1, 5), holding(NEW), holding(OLD, WriteLease(b"alone"))]
)
def test_an_assignment_without_the_enforced_lease_stops_its_enforcement(
    assignment: LeaseAssignment,
) -> None:
    """By dropping the volume or its enforced lease, or with a lease that has no witnesses."""
    holder = start("h", holding(OLD))
    renew(holder, "ab", 1)
    store(holder)
    holder.assign(assignment, 2.0)
    store(holder)
    assert holder.list_expiries() == {}


def test_a_lease_assigned_as_acquired_is_enforced_without_stored_state() -> None:
    """Also by a node that has lost its state."""
    assert start("h", holding(replace(OLD, is_acquired=True))).list_expiring(0.0) == ["db"]


def test_a_holder_without_responses_sends_probes_instead_of_renewals() -> None:
    """Its probes keep no lease from being revoked; one that is answered leads to a renewal."""
    holder, witness = start("h", holding(replace(NEW, is_acquired=True))), start("e", WITNESSED)
    for now_s in range(30):
        (request,) = holder.build_requests(now_s.to_bytes(16), now_s)
        response = witness.receive(request.data, now_s)
    assert witness.report(29.0)[1].silent_s == 29.0 - (WRITE_LEASE_S - 1)
    renewal = holder.receive(response, 29.1)
    assert holder.list_expiring(29.1) == ["db"]
    assert holder.receive(witness.receive(renewal, 29.2), 29.3) is None
    assert holder.list_expiries() == {"db": 29 + WRITE_LEASE_S}


def test_a_witness_revokes_a_lease_only_after_renewals_have_stopped() -> None:
    """It is refused at once, reported once stored, and stays revoked while it is assigned."""
    request = start("h", holding(OLD)).build_requests(bytes(16), 0.0)[0].data
    witness = start("a", WITNESSED)
    assert witness.receive(request, 1.0)
    witness.assign(replace(REVOKING, revision=6), 12.5)
    assert witness.find_unstored() is None
    assert witness.report(12.5)[0] == LeaseState(OLD.lease_id, silent_s=11.5)
    witness.assign(replace(REVOKING, revision=6), 1.0 + REVOCATION_SILENCE_S)
    assert witness.receive(request, 14.0) is None
    assert not witness.report(14.0)[0].is_revoked
    witness = LeaseKeeper("a", store(witness), 3.0)
    witness.assign(WITNESSED, 3.0)
    assert witness.receive(request, 4.0) is None
    assert witness.report(4.0)[0] == LeaseState(OLD.lease_id, is_revoked=True, silent_s=1.0)


@pytest.mark.parametrize(("epoch", "revision"), [(1, 4), (0, 9)])
def test_an_outdated_assignment_is_refused(epoch: int, revision: int) -> None:
    """It changes nothing."""
    witness = start("a", WITNESSED)
    with pytest.raises(DrayError, match="outdated"):
        witness.assign(LeaseAssignment(epoch, revision), 1.0)
    assert witness.find_unstored() is None


def test_damaged_and_misdirected_datagrams_are_ignored() -> None:
    """So are a request that returns to the holder, and a response to an earlier process."""
    holder, witness = start("h", holding(NEW)), start("e", WITNESSED)
    request = holder.build_requests(bytes(16), 1.0)[0].data
    response = start("e", WITNESSED).receive(request, 1.0)
    for keeper, data in ((witness, request), (holder, response)):
        for i in range(len(data)):
            assert keeper.receive(data[:i], 2.0) is None
            assert keeper.receive(data[:i] + bytes([data[i] ^ 0x81]) + data[i + 1 :], 2.0) is None
    assert start("a", WITNESSED).receive(request, 2.0) is None
    assert holder.receive(request, 2.0) is None
    restarted = start("h", holding(NEW))
    restarted.receive(response, 2.0)
    assert holder.find_unstored() is restarted.find_unstored() is None
    assert witness.report(2.0)[1].silent_s == 2.0


@pytest.mark.parametrize(
    ("root", "mount_point", "names"),
    [
        ("/volumes/db/data", "/var/lib/postgresql", {"db"}),
        ("/dray/volumes/db/data/sub", "/with\\040space", {"db"}),
        ("/volumes/db/data//deleted", "/data", {"db"}),
        ("/volumes/db/data", "/host/var/lib/docker/volumes/db/_data", set()),
        ("/volumes/db/database", "/data", set()),
        ("/myvolumes/db/data", "/data", set()),
        ("/", "/volumes/db/data", set()),
    ],
)
def test_list_mounted_volumes_finds_volume_names_in_mountinfo(
    root: str, mount_point: str, names: set
) -> None:
    """A view of the host's mount is no use of the volume."""
    assert list_mounted_volumes(f"36 35 0:9 {root} {mount_point} rw - btrfs /dev/x rw\n") == names


@pytest.mark.parametrize("path", ["/docker/{}", "/system.slice/docker-{}.scope/init.scope"])
def test_the_container_id_is_parsed_from_a_cgroup_path_excluding_the_nodes_own(path: str) -> None:
    """The container in which the node itself runs is the host."""
    outer, inner = (path.format(digit * 64) for digit in "ab")
    assert find_container_id(f"0::{inner}\n", "0::/\n") == "b" * 64
    assert find_container_id(f"0::{outer}{inner}\n", f"0::{outer}\n") == "b" * 64
    assert find_container_id(f"0::{outer}\n", f"0::{outer}\n") == ""


@pytest.mark.parametrize(("top", "names"), [("/host", {"own"}), ("/other", {"own", "seen"})])
def test_a_view_of_the_hosts_root_is_no_use_of_the_volumes_in_it(top: str, names: set) -> None:
    """A mount of the host's /proc alone is no such view."""
    mountinfo = f"""1 0 0:1 / / rw - overlay overlay rw
2 1 0:2 / /proc rw - proc proc rw
3 1 8:1 / {top} ro - ext4 /dev/a rw
4 3 0:3 / /host/proc rw master:2 - proc proc rw
5 3 0:9 /volumes/seen/data /host/srv/shop/data rw - btrfs /dev/x rw
6 1 0:9 /volumes/own/data /data rw - btrfs /dev/x rw
"""
    assert list_mounted_volumes(mountinfo) == names
