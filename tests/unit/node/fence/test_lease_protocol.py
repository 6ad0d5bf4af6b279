"""The write lease's wire format, and what a keeper remembers across assignments."""

from __future__ import annotations

import hmac
from dataclasses import replace

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    WRITE_LEASE_S,
    HeldLeases,
    LeaseAssignment,
    LeaseState,
    WitnessAddress,
    WriteLease,
)
from dray.node.fence.core import DurableState, LeaseKeeper, LeaseTiming, RenewalRequest

LEASE = WriteLease(b"l" * 32, ("a", "b"))
OTHER = WriteLease(b"o" * 32, ("c",))
HOLDING = LeaseAssignment(1, 5, (HeldLeases("db", (LEASE,)),))
WITNESSING = LeaseAssignment(1, 5, witnessed=(LEASE,))
REQUEST, RESPONSE, PROBE, PROBE_RESPONSE = range(1, 5)


def encode(kind, round_number, witness="a"):
    """Return a datagram as every release of dray encodes it."""
    body = b"DRL1" + bytes([kind]) + bytes.fromhex(LEASE.lease_id) + round_number.to_bytes(16)
    body += witness.encode()
    return body + hmac.digest(LEASE.secret, body, "sha256")


def start(node_id, assignment, now_s=0.0, **options):
    """Return a keeper that has found an assignment on its disk."""
    return LeaseKeeper(node_id, DurableState(assignment), now_s, **options)


def send(holder, now_s):
    """Return the requests of a round, whose number is the time."""
    return holder.build_requests(now_s.to_bytes(16), now_s)


def confirm(holder, round_number, now_s):
    """Deliver a witness's response, and store what it changes."""
    holder.receive(encode(RESPONSE, round_number), now_s)
    if state := holder.find_unstored():
        holder.mark_stored(state)


def test_request_response_and_probe_datagrams_keep_their_wire_format():
    """Old and new nodes witness each other's leases during an upgrade."""
    holder = start("h", replace(HOLDING, addresses=(WitnessAddress("a", "10.0.0.1"),)))
    assert send(holder, 9) == [
        RenewalRequest("a", "10.0.0.1", encode(REQUEST, 9)),
        RenewalRequest("b", "", encode(REQUEST, 9, "b")),
    ]
    assert send(holder, 10)[0].data == encode(PROBE, 10)
    assert holder.receive(encode(PROBE_RESPONSE, 10), 10.0) == encode(REQUEST, 10)
    witness = start("a", WITNESSING)
    assert witness.receive(encode(REQUEST, 9), 9.0) == encode(RESPONSE, 9)
    assert witness.receive(encode(PROBE, 10), 10.0) == encode(PROBE_RESPONSE, 10)


def test_a_late_response_counts_from_its_request_and_never_shortens_the_lease():
    """Responses may be reordered; one from a node that is no witness counts for nothing."""
    holder = start("h", HOLDING)
    for now_s in (1, 2, 3):
        send(holder, now_s)
    confirm(holder, 2, 4.0)
    confirm(holder, 1, 5.0)
    holder.receive(encode(RESPONSE, 3, "x"), 5.0)
    assert holder.list_expiries() == {"db": 2 + WRITE_LEASE_S}
    assert send(holder, 11)[0].data == encode(REQUEST, 11)
    last_start_s = 2 + WRITE_LEASE_S - LeaseTiming().remaining_min_s
    assert holder.list_expiring(last_start_s) == []
    assert holder.list_expiring(last_start_s + 0.5) == ["db"]


def test_a_lease_that_has_already_expired_is_not_acquired():
    """Enforcing it would stop the writers at once. Requests that old are forgotten."""
    holder = start("h", HOLDING)
    send(holder, 1)
    confirm(holder, 1, 1 + WRITE_LEASE_S)
    assert holder.list_expiries() == {}
    send(holder, 11)
    assert holder.receive(encode(PROBE_RESPONSE, 1), 11.0) is None


def test_assigning_another_lease_keeps_existing_expiry_and_silence_timers():
    """Otherwise each change would stop the writers, or delay a failover."""
    holder, witness = start("h", HOLDING), start("a", WITNESSING)
    send(holder, 1)
    confirm(holder, 1, 1.0)
    holder.assign(replace(HOLDING, revision=6, witnessed=(OTHER,)), 8.0)
    assert holder.list_expiries() == {"db": 1 + WRITE_LEASE_S}
    assert send(holder, 10)[1].data == encode(PROBE, 10, "b")
    witness.assign(replace(WITNESSING, revision=6, witnessed=(LEASE, OTHER)), 8.0)
    assert [state.silent_s for state in witness.report(8.5)] == [8.5, 0.5]


def test_a_new_epoch_is_stored_but_a_new_revision_or_revoke_request_is_not():
    """Nor is a request to revoke, which must not be repeated after a reboot."""
    witness = start("a", WITNESSING)
    witness.assign(replace(WITNESSING, revision=6, to_revoke=(LEASE.lease_id,)), 1.0)
    assert witness.find_unstored() is None
    witness.assign(replace(WITNESSING, epoch=2, to_revoke=(LEASE.lease_id,)), 1.0)
    assert witness.find_unstored() == DurableState(replace(WITNESSING, epoch=2))


def test_a_restarted_witness_waits_the_full_timeout_before_revoking():
    """It may have renewed the lease just before."""
    witness, revoking = start("a", WITNESSING, 100.0), (LEASE.lease_id,)
    witness.assign(replace(WITNESSING, to_revoke=revoking), 99.5 + REVOCATION_SILENCE_S)
    assert witness.find_unstored() is None
    witness.assign(replace(WITNESSING, to_revoke=revoking), 100.0 + REVOCATION_SILENCE_S)
    assert witness.find_unstored().revoked == set(revoking)


def test_a_shared_lease_is_acquired_only_when_all_its_volumes_enforce_it():
    """The leader would otherwise drop a lease that one of them still relies on."""
    held = (HeldLeases("db", (LEASE,)), HeldLeases("wal", (LEASE,)))
    for volumes in (["db"], ["wal"], ["db", "wal"]):
        disk = DurableState(replace(HOLDING, held=held), dict.fromkeys(volumes, LEASE.lease_id))
        state = LeaseState(LEASE.lease_id, is_acquired=len(volumes) == 2)
        assert LeaseKeeper("h", disk, 0.0).report(5.0) == (state,)


def test_has_leases_is_true_only_with_a_held_or_witnessed_lease():
    """A volume without leases needs none."""
    unfenced = HeldLeases("cache", ())
    assert start("a", WITNESSING).has_leases
    assert start("h", replace(HOLDING, held=(unfenced, *HOLDING.held))).has_leases
    assert not start("h", replace(HOLDING, held=(unfenced,))).has_leases
    assert not LeaseKeeper("h", DurableState(), 0.0).has_leases


def test_an_older_lease_is_acquired_although_newer_ones_have_no_quorum():
    """Also if the witnesses of several later ones do not respond."""
    later = (OTHER, WriteLease(b"t" * 32, ("d",)))
    holder = start("h", replace(HOLDING, held=(HeldLeases("db", (LEASE, *later)),)))
    send(holder, 1)
    confirm(holder, 1, 1.0)
    assert holder.list_expiries() == {"db": 1 + WRITE_LEASE_S}
