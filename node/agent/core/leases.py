"""Tracks the leases (grants) that allow singleton tasks to run on this node.

All times are on CLOCK_BOOTTIME, which keeps running while the host is suspended. A lease counts
from when its request was sent, so a late reply never extends it. The module is pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final

from dray.cluster.node_messages import GRANT_S, GrantClaim, GrantReply, GrantRequest
from dray.model import SlotKey
from dray.names import TaskId

PENDING_REQUESTS_MAX: Final = 16  # requests; older ones would grant nothing any more


@dataclass(frozen=True, slots=True)
class LeaseClaim:
    """The lease state of a singleton task that runs or is about to start.

    Attributes:
        expires_at_s: Its lease expiry; 0: it has no lease.
        other_lease_expires_at_s: The expiry of another task's lease on the slot, from the last
            reply; 0: none.
    """

    slot: SlotKey
    expires_at_s: float = 0.0
    other_lease_expires_at_s: float = 0.0


class LeaseTable:
    """The singleton leases of one node."""

    def __init__(self) -> None:
        self._claims: dict[TaskId, LeaseClaim] = {}
        self._sent_at_s_by_sequence: dict[int, float] = {}
        self._sequence = 0

    @property
    def claims(self) -> Mapping[TaskId, LeaseClaim]:
        """All claims, by task."""
        return MappingProxyType(self._claims)

    def add_claim(self, task_id: TaskId, slot: SlotKey, until_s: float = 0.0) -> None:
        """Request a lease on a slot for a task; an existing claim keeps its lease."""
        self._claims.setdefault(task_id, LeaseClaim(slot, until_s))

    def drop_claims(self, task_ids: Iterable[TaskId]) -> None:
        """Give up the claims of tasks that are over."""
        for task_id in task_ids:
            self._claims.pop(task_id, None)

    def build_request(self, now_s: float, *, is_complete: bool) -> GrantRequest:
        """Return the request to send now."""
        self._sequence += 1
        self._sent_at_s_by_sequence[self._sequence] = now_s
        self._sent_at_s_by_sequence.pop(self._sequence - PENDING_REQUESTS_MAX, None)
        claims = tuple(
            GrantClaim(task_id, claim.slot, is_held=claim.expires_at_s > now_s)
            for task_id, claim in sorted(self._claims.items())
        )
        return GrantRequest(self._sequence, is_complete, claims)

    def extend(self, task_id: TaskId, until_s: float) -> None:
        """Extend a task's lease; it is never shortened."""
        claim = self._claims[task_id]
        self._claims[task_id] = replace(claim, expires_at_s=max(claim.expires_at_s, until_s))

    def apply_reply(self, reply: GrantReply) -> None:
        """Apply the leader's reply; a reply to an unknown request changes nothing."""
        sent_at_s = self._sent_at_s_by_sequence.pop(reply.sequence, None)
        if sent_at_s is None:
            return
        for grant in reply.grants:
            claim = self._claims.get(grant.task_id)
            if claim is None:
                continue
            if grant.wait_s:
                claim = replace(claim, other_lease_expires_at_s=sent_at_s + grant.wait_s)
            else:
                until_s = max(claim.expires_at_s, sent_at_s + GRANT_S + reply.extension_s)
                claim = replace(claim, expires_at_s=until_s, other_lease_expires_at_s=0.0)
            self._claims[grant.task_id] = claim
