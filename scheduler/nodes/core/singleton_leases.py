"""Grants leases to singleton tasks, so that at most one task runs per slot. Pure.

The rules within one leader term:

1. A slot has one lease holder. Another task gets the lease when the holder's node reports that the
   holder has stopped, or when the lease has certainly expired: `SINGLETON_FAILOVER_WAIT_S` after it
   was requested. Nodes count from when they sent the request, which is earlier.
2. Leases granted by earlier leaders are unknown. A task that holds one keeps it, since no other
   task can have one; any other task waits for `SINGLETON_FAILOVER_WAIT_S` after the election.
3. During an upgrade, leases are extended, so that singletons outlast a failed restart of a daemon.
   The store records that first, and the next leader then waits longer by the same time.
4. Other managers may have renewed a lease (`deputy_leases`). A task without one waits for those.

The caller must ensure that it responds only while no other leader can exist.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from dray.cluster.node_messages import Grant, GrantClaim, GrantReply, GrantRequest
from dray.model import SlotKey
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S

DEPUTY_LEASE_RETRY_S = 1.0  # when such a lease ends is not known


@dataclass(frozen=True, slots=True)
class _LeaseHolder:
    """The task that holds a slot's lease, until `expires_at_s` on the leader's monotonic clock."""

    task_id: TaskId
    node_id: NodeId
    expires_at_s: float


class SingletonLeaseTable:
    """The singleton leases of one leader term."""

    def __init__(self, started_s: float) -> None:
        """Begin a term, in which nothing has been granted yet."""
        self._earlier_leases_expire_at_s = started_s + SINGLETON_FAILOVER_WAIT_S
        self._earlier_extension_s = 0.0
        self._holders: dict[SlotKey, _LeaseHolder] = {}
        self._slots_by_node: defaultdict[NodeId, set[SlotKey]] = defaultdict(set)

    def extend_earlier_leases(self, extension_s: float) -> None:
        """Allow for extended leases of earlier leaders; call it before the first request."""
        self._earlier_extension_s = extension_s

    def handle_request(
        self,
        node_id: NodeId,
        request: GrantRequest,
        asked_at_s: float,
        extension_s: float = 0.0,
        deputy_leases: Sequence[GrantClaim] | None = (),
    ) -> GrantReply:
        """Return the response to a node's lease request, and record the leases granted.

        Args:
            request: Its request. Those of one node are answered in the order in which it sent them.
            asked_at_s: When the request was received; never less than before.
            extension_s: How much longer than usual the leases last.
            deputy_leases: Those that other managers have renewed, read after `asked_at_s`; None:
                they are unknown.
        """
        if request.is_complete:
            self._release_unclaimed(node_id, {claim.task_id for claim in request.claims})
        grants = []
        for claim in request.claims:
            wait_s = self._available_at_s(claim) - asked_at_s
            if _may_be_held_by_other(claim, deputy_leases):
                wait_s = max(wait_s, DEPUTY_LEASE_RETRY_S)
            if wait_s <= 0.0:
                self._grant(node_id, claim, asked_at_s + SINGLETON_FAILOVER_WAIT_S + extension_s)
            grants.append(Grant(claim.task_id, max(0.0, wait_s)))
        return GrantReply(request.sequence, tuple(grants), extension_s)

    @property
    def _earlier_leases_end_s(self) -> float:
        return self._earlier_leases_expire_at_s + self._earlier_extension_s

    def _available_at_s(self, claim: GrantClaim) -> float:
        """Return from when on no other task can run in the slot of a claim."""
        holder = self._holders.get(claim.slot)
        if holder is None:
            return 0.0 if claim.is_held else self._earlier_leases_end_s
        return 0.0 if holder.task_id == claim.task_id else holder.expires_at_s

    def _grant(self, node_id: NodeId, claim: GrantClaim, expires_at_s: float) -> None:
        before = self._holders.get(claim.slot)
        # A node never shortens a lease, so an extended one outlasts a later renewal.
        earlier_s = self._earlier_leases_end_s if before is None else before.expires_at_s
        expires_at_s = max(expires_at_s, earlier_s)
        if before is not None:
            self._remove_node_slot(before.node_id, claim.slot)
        self._holders[claim.slot] = _LeaseHolder(claim.task_id, node_id, expires_at_s)
        self._slots_by_node[node_id].add(claim.slot)

    def _release_unclaimed(self, node_id: NodeId, claimed: set[TaskId]) -> None:
        """Release the leases of a node's tasks that it no longer claims."""
        for slot in tuple(self._slots_by_node.get(node_id, ())):
            if self._holders[slot].task_id not in claimed:
                del self._holders[slot]
                self._remove_node_slot(node_id, slot)

    def _remove_node_slot(self, node_id: NodeId, slot: SlotKey) -> None:
        self._slots_by_node[node_id].discard(slot)
        if not self._slots_by_node[node_id]:
            del self._slots_by_node[node_id]


def _may_be_held_by_other(claim: GrantClaim, deputy_leases: Sequence[GrantClaim] | None) -> bool:
    return not claim.is_held and (
        deputy_leases is None
        or any(
            other.slot == claim.slot and other.task_id != claim.task_id for other in deputy_leases
        )
    )
