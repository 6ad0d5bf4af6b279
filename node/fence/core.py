"""Implements the write lease protocol for both roles: the holder and the witness. Pure.

A `LeaseKeeper` is one run of a node's fence process. Its driver

- passes the leader's assignments to `assign`, and responds with `report`;
- sends `build_requests` every `renew_interval_s`, and passes all datagrams to `receive`;
- writes `find_unstored` to the disk, and calls `mark_stored` once that is synced;
- stops the writers of each volume by its time in `list_expiries`.

After a reboot, the next keeper gets the last `DurableState` that was written. After a restart
within one boot, it also gets `confirmations`. All times are on the node's CLOCK_BOOTTIME.

A datagram is `DRL1`, its kind (1 byte), the lease id (8), a nonce (16), the witness's node id, and
the HMAC-SHA256 of all that under the lease's secret (32).

A witness that has not responded for a whole lease gets probes, which renew nothing, and a request
only in reply to its response. Otherwise a node that can send but not receive would stop its
writers, and still keep its witnesses from revoking the lease.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    WRITE_LEASE_S,
    HeldLeases,
    LeaseAssignment,
    LeaseState,
    WriteLease,
)
from dray.errors import FailedPrecondition

NONCE_BYTES: Final = 16
_REQUEST_PREFIX: Final = b"DRL1\x01"
_RESPONSE_PREFIX: Final = b"DRL1\x02"
_PROBE_PREFIX: Final = b"DRL1\x03"
_PROBE_RESPONSE_PREFIX: Final = b"DRL1\x04"
_RESPONSE_PREFIXES: Final = {
    _REQUEST_PREFIX: _RESPONSE_PREFIX,
    _PROBE_PREFIX: _PROBE_RESPONSE_PREFIX,
}
_LEASE_ID_START: Final = len(_REQUEST_PREFIX)
_NONCE_START: Final = _LEASE_ID_START + 8
_WITNESS_START: Final = _NONCE_START + NONCE_BYTES
_MAC_BYTES: Final = 32

Confirmations: TypeAlias = Mapping[str, Mapping[str, float]]
"""By lease id and witness: when the holder sent the latest request that the witness confirmed."""


@dataclass(frozen=True, slots=True)
class LeaseTiming:
    """The protocol's durations, which must be the same on all nodes; tests shorten them.

    Attributes:
        lease_s: How long a renewal lasts, from when its request was sent. A lease may have an
            extension, which the leader waits for in addition to `silence_s`.
        silence_s: A witness revokes only a lease that it has not renewed for this long.
        renew_interval_s: Between two rounds of requests.
        remaining_min_s: No container is started on a lease that expires sooner.
    """

    lease_s: float = WRITE_LEASE_S
    silence_s: float = REVOCATION_SILENCE_S
    renew_interval_s: float = 1.0
    remaining_min_s: float = 4.0


@dataclass(frozen=True, slots=True)
class DurableState:
    """What a node remembers across a reboot.

    Attributes:
        assignment: The last one whose epoch or leases were new, without `to_revoke`.
        enforced: The id of the enforced lease, by volume. Other volumes are not fenced.
        revoked: Ids of the witnessed leases that are never renewed again.
    """

    assignment: LeaseAssignment = field(default_factory=LeaseAssignment)
    enforced: Mapping[str, str] = field(default_factory=dict)
    revoked: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class RenewalRequest:
    """A datagram for a witness.

    Attributes:
        witness: Its node id.
        address: Its IP address; empty: the assignment has none.
    """

    witness: str
    address: str
    data: bytes


def has_leases(assignment: LeaseAssignment) -> bool:
    """Return whether an assignment makes the node hold or witness any lease."""
    return bool(assignment.witnessed) or any(held.leases for held in assignment.held)


def check_order(assignment: LeaseAssignment, latest: tuple[int, int]) -> None:
    """Refuse an assignment that is older than the latest (epoch, revision).

    Raises:
        FailedPrecondition: It is older.
    """
    if (assignment.epoch, assignment.revision) < latest:
        raise FailedPrecondition(
            f"the write leases of epoch {assignment.epoch}, revision {assignment.revision} are "
            f"outdated: this node has those of epoch {latest[0]}, revision {latest[1]}"
        )


def _sign(prefix: bytes, lease: WriteLease, nonce: bytes, witness: str) -> bytes:
    body = prefix + bytes.fromhex(lease.lease_id) + nonce + witness.encode()
    return body + hmac.digest(lease.secret, body, "sha256")


def _find_position(held: HeldLeases, lease_id: str | None) -> int:
    """Return the index of a lease in a volume's list; -1: it is not listed."""
    return next((i for i, lease in enumerate(held.leases) if lease.lease_id == lease_id), -1)


def _find_enforced_position(held: HeldLeases, state: DurableState) -> int:
    """Return the index of a volume's enforced lease; -1: the volume is not fenced.

    The leader relies on a lease that it marks as acquired, even if this node has lost its state.
    """
    marked = (i for i, lease in enumerate(held.leases) if lease.is_acquired)
    return max([_find_position(held, state.enforced.get(held.volume)), *marked])


class LeaseKeeper:
    """The leases that one node holds and witnesses."""

    def __init__(
        self,
        node_id: str,
        stored: DurableState,
        now_s: float,
        confirmations: Confirmations | None = None,
        timing: LeaseTiming | None = None,
    ) -> None:
        """Start from the stored state; every witnessed lease counts as renewed now.

        Args:
            confirmations: Those of the previous keeper, only if it ran during this boot.
            timing: None: the protocol's defaults.
        """
        self._node_id = node_id
        self._timing = timing or LeaseTiming()
        self._stored = stored
        self._state = stored  # runs ahead of `_stored` until the write is synced
        self._version = (stored.assignment.epoch, stored.assignment.revision)
        self._confirmations = {key: dict(times) for key, times in (confirmations or {}).items()}
        self._sent_at_s_by_nonce: dict[bytes, float] = {}
        self._renewed_at_s: dict[str, float] = {}
        self._held_since_s: dict[str, float] = {}
        self._held: dict[str, WriteLease] = {}
        self._witnessed: dict[str, WriteLease] = {}
        self._unacquired_ids: set[str] = set()  # newer than their volume's enforced lease
        self._index_leases(now_s)
        self._acquire_leases(now_s)

    @property
    def has_leases(self) -> bool:
        """Whether the node holds or witnesses any lease."""
        return has_leases(self._state.assignment)

    @property
    def confirmations(self) -> Confirmations:
        """A copy of the holder's renewal times, which are valid until the next reboot."""
        return {key: dict(times) for key, times in self._confirmations.items()}

    # ---- the leader

    def assign(self, assignment: LeaseAssignment, now_s: float) -> None:
        """Replace the leases, and revoke those of `to_revoke` that have been silent long enough.

        Raises:
            FailedPrecondition: The assignment is outdated. Nothing was changed.
        """
        check_order(assignment, self._version)
        self._version = (assignment.epoch, assignment.revision)
        before = self._state.assignment
        # A new revision alone needs no write: a lease that is in two revisions is in all between.
        if replace(assignment, revision=before.revision, to_revoke=()) != before:
            self._state = replace(self._state, assignment=replace(assignment, to_revoke=()))
            self._index_leases(now_s)
        silent = {
            lease_id
            for lease_id in assignment.to_revoke
            if now_s - self._renewed_at_s.get(lease_id, now_s) >= self._timing.silence_s
        }
        revoked = self._state.revoked.union(silent).intersection(self._witnessed)
        self._state = replace(self._state, revoked=revoked)
        self._acquire_leases(now_s)

    def report(self, now_s: float) -> tuple[LeaseState, ...]:
        """Return the state of all leases; acquisitions and revocations count once stored."""
        acquired = set(self._held)
        for held in self._state.assignment.held:  # several volumes may share a lease
            enforced_id = self._stored.enforced.get(held.volume)
            acquired -= {lease.lease_id for lease in held.leases} - {enforced_id}
        revoked = self._stored.revoked & self._state.revoked
        return tuple(
            LeaseState(
                lease_id,
                is_acquired=lease_id in acquired,
                is_revoked=lease_id in revoked,
                silent_s=max(now_s - self._renewed_at_s.get(lease_id, now_s), 0.0),
            )
            for lease_id in self._held | self._witnessed
        )

    def _index_leases(self, now_s: float) -> None:
        assignment = self._state.assignment
        self._held = {lease.lease_id: lease for held in assignment.held for lease in held.leases}
        self._witnessed = {lease.lease_id: lease for lease in assignment.witnessed}
        self._renewed_at_s = {key: self._renewed_at_s.get(key, now_s) for key in self._witnessed}
        self._confirmations = {key: self._confirmations.get(key, {}) for key in self._held}
        self._held_since_s = {key: self._held_since_s.get(key, now_s) for key in self._held}

    # ---- the disk

    def find_unstored(self) -> DurableState | None:
        """Return the state that must be written; None: the disk is up to date."""
        return None if self._state == self._stored else self._state

    def mark_stored(self, state: DurableState) -> None:
        """Note that a result of `find_unstored` is synced. Writes must not overlap."""
        self._stored = state

    # ---- datagrams

    def build_requests(self, nonce: bytes, now_s: float) -> list[RenewalRequest]:
        """Return one round of requests. The nonce must never be used again, even after a reboot."""
        assert len(nonce) == NONCE_BYTES, nonce
        self._sent_at_s_by_nonce = {
            sent: sent_at_s
            for sent, sent_at_s in self._sent_at_s_by_nonce.items()
            if sent_at_s + self._timing.lease_s > now_s
        }
        self._sent_at_s_by_nonce.setdefault(nonce, now_s)
        assignment = self._state.assignment
        addresses = {witness.node_id: witness.address for witness in assignment.addresses}
        leases = {
            lease.lease_id: lease
            for held in assignment.held
            for lease in held.leases[max(_find_enforced_position(held, self._stored), 0) :]
        }
        return [
            RenewalRequest(
                witness,
                addresses.get(witness, ""),
                _sign(self._choose_prefix(lease, witness, now_s), lease, nonce, witness),
            )
            for lease in leases.values()
            for witness in lease.witnesses
        ]

    def _choose_prefix(self, lease: WriteLease, witness: str, now_s: float) -> bytes:
        confirmations = self._confirmations[lease.lease_id]
        since_s = confirmations.get(witness, self._held_since_s[lease.lease_id])
        return _REQUEST_PREFIX if now_s - since_s < self._timing.lease_s else _PROBE_PREFIX

    def receive(self, data: bytes, now_s: float) -> bytes | None:
        """Handle any datagram; return the reply for its sender, if there is one."""
        prefix, lease_id = data[:_LEASE_ID_START], data[_LEASE_ID_START:_NONCE_START].hex()
        nonce = data[_NONCE_START:_WITNESS_START]
        if prefix in _RESPONSE_PREFIXES:
            lease = self._witnessed.get(lease_id)
            if lease is None or lease_id in self._state.revoked:
                return None
            if not hmac.compare_digest(data, _sign(prefix, lease, nonce, self._node_id)):
                return None
            if prefix == _REQUEST_PREFIX:
                self._renewed_at_s[lease_id] = now_s
            return _sign(_RESPONSE_PREFIXES[prefix], lease, nonce, self._node_id)
        lease, sent_at_s = self._held.get(lease_id), self._sent_at_s_by_nonce.get(nonce)
        witness = data[_WITNESS_START:-_MAC_BYTES].decode(errors="replace")
        if lease is None or sent_at_s is None or witness not in lease.witnesses:
            return None
        if hmac.compare_digest(data, _sign(_PROBE_RESPONSE_PREFIX, lease, nonce, witness)):
            return _sign(_REQUEST_PREFIX, lease, nonce, witness)  # dated to the probe
        if hmac.compare_digest(data, _sign(_RESPONSE_PREFIX, lease, nonce, witness)):
            times = self._confirmations[lease_id]
            times[witness] = max(sent_at_s, times.get(witness, sent_at_s))
            if lease_id in self._unacquired_ids:
                self._acquire_leases(now_s)
        return None

    # ---- the holder

    def list_expiries(self) -> dict[str, float]:
        """Return until when each volume may be written to; those without a limit are left out."""
        return {
            volume: self._compute_expiry_s(lease)
            for volume, lease in self._iterate_enforced()
            if lease.witnesses
        }

    def list_expiring(self, now_s: float) -> list[str]:
        """Return the volumes on which no container may start now."""
        return [
            volume
            for volume, expires_at_s in self.list_expiries().items()
            if expires_at_s - now_s < self._timing.remaining_min_s
        ]

    def _iterate_enforced(self) -> Iterator[tuple[str, WriteLease]]:
        for held in self._state.assignment.held:
            if (position := _find_enforced_position(held, self._stored)) >= 0:
                yield held.volume, held.leases[position]

    def _compute_expiry_s(self, lease: WriteLease) -> float:
        if not lease.witnesses:
            return float("inf")
        times_s = sorted(self._confirmations[lease.lease_id].values(), reverse=True)
        if len(times_s) < lease.quorum:
            return float("-inf")
        return times_s[lease.quorum - 1] + self._timing.lease_s + lease.extension_s

    def _acquire_leases(self, now_s: float) -> None:
        """Choose the newest lease of each volume that has ever had its quorum."""
        enforced = {}
        self._unacquired_ids = set()
        for held in self._state.assignment.held:
            renewed = (
                i for i, lease in enumerate(held.leases) if self._compute_expiry_s(lease) > now_s
            )
            if (position := max([_find_enforced_position(held, self._state), *renewed])) >= 0:
                enforced[held.volume] = held.leases[position].lease_id
            self._unacquired_ids.update(lease.lease_id for lease in held.leases[position + 1 :])
        self._state = replace(self._state, enforced=enforced)
