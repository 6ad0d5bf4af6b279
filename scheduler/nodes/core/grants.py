"""Decides which task of each singleton's slot may run. Pure.

The rules, in one term of a leader:

1. A slot has one holder. Another task gets it when the holder's node says that it is over, or when
   the last grant has certainly run out: `SINGLETON_MARGIN_S` after it was asked for. Nodes count
   from when they sent the request, which was earlier.
2. What leaders before this one have granted is not known. So a task that holds a grant keeps it,
   since nobody else can have one; any other waits for `SINGLETON_MARGIN_S` after the election.

That a leader answers only while no other one can exist is for its caller to see to.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from dray.model import SlotKey
from dray.names import NodeId, TaskId
from dray.node_messages import Grant, GrantClaim, GrantReply, GrantRequest
from dray.scheduler.planning.reconcile.inputs.situation import SINGLETON_MARGIN_S

__all__ = ["GrantBook"]


@dataclass(frozen=True, slots=True)
class _Holder:
    """Who may run a slot: until `over_at_s` at most, on the leader's monotonic clock."""

    task_id: TaskId
    node_id: NodeId
    over_at_s: float


class GrantBook:
    """The grants of one term."""

    def __init__(self, started_s: float) -> None:
        """Begin a term, in which nothing has been granted yet."""
        self._free_at_s = started_s + SINGLETON_MARGIN_S
        self._holders: dict[SlotKey, _Holder] = {}
        self._slots: defaultdict[NodeId, set[SlotKey]] = defaultdict(set)

    def answer(self, node_id: NodeId, request: GrantRequest, asked_at_s: float) -> GrantReply:
        """Return the answer to a node's request, and note what it grants.

        Args:
            node_id: The node.
            request: Its request. Those of one node are answered in the order in which it sent them.
            asked_at_s: When the request was received; never less than before.
        """
        if request.is_complete:
            self._release(node_id, {claim.task_id for claim in request.claims})
        grants = []
        for claim in request.claims:
            wait_s = self._over_at_s(claim) - asked_at_s
            if wait_s <= 0.0:
                self._grant(node_id, claim, asked_at_s + SINGLETON_MARGIN_S)
            grants.append(Grant(claim.task_id, max(0.0, wait_s)))
        return GrantReply(request.sequence, tuple(grants))

    def _over_at_s(self, claim: GrantClaim) -> float:
        """Return from when on no other task can run in the slot of a claim."""
        holder = self._holders.get(claim.slot)
        if holder is None:
            return 0.0 if claim.is_held else self._free_at_s
        return 0.0 if holder.task_id == claim.task_id else holder.over_at_s

    def _grant(self, node_id: NodeId, claim: GrantClaim, over_at_s: float) -> None:
        before = self._holders.get(claim.slot)
        if before is not None and before.node_id != node_id:
            self._forget(before.node_id, claim.slot)
        self._holders[claim.slot] = _Holder(claim.task_id, node_id, over_at_s)
        self._slots[node_id].add(claim.slot)

    def _release(self, node_id: NodeId, claimed: set[TaskId]) -> None:
        """Free the slots of a node's tasks that are over."""
        for slot in tuple(self._slots.get(node_id, ())):
            if self._holders[slot].task_id not in claimed:
                del self._holders[slot]
                self._forget(node_id, slot)

    def _forget(self, node_id: NodeId, slot: SlotKey) -> None:
        self._slots[node_id].discard(slot)
        if not self._slots[node_id]:
            del self._slots[node_id]
