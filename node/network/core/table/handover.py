"""Decides how long a restarted daemon keeps the previous daemon's nftables entries.

A daemon that just started has not yet heard of other nodes' services, which does not mean that
there are none. The previous entries are kept until gossip has found peers and brought nothing new
for `GOSSIP_QUIET_PERIOD_S`, or for at most `HANDOVER_MAX_S`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from dray.model import FactView, Member, MemberState
from dray.names import NodeId

__all__ = ["GOSSIP_QUIET_PERIOD_S", "HANDOVER_MAX_S", "TableHandover"]

HANDOVER_MAX_S: Final = 60.0  # a node that has found no peer by then is alone
GOSSIP_QUIET_PERIOD_S: Final = 2.0  # gossip brings the parts of a full state within one


@dataclass(frozen=True, slots=True)
class TableHandover:
    """The progress of gossip since this daemon started.

    Attributes:
        started_at_s: When it began, monotonic.
        member_and_service_counts: How many members and services the latest view had.
        quiet_since_s: Since when no more of them came, monotonic; None: no peer was found yet.
        timeout_s: After which it ends in any case.
    """

    started_at_s: float
    member_and_service_counts: tuple[int, int] = (0, 0)
    quiet_since_s: float | None = None
    timeout_s: float = HANDOVER_MAX_S

    def updated_with_view(
        self, view: FactView, own: NodeId, peers: Collection[NodeId], now_s: float
    ) -> TableHandover:
        """Return the state after a newer view.

        Args:
            view: What gossip knows.
            own: This node.
            peers: The other nodes; without any, this node's services are all there are.
            now_s: Monotonic clock.
        """
        members = tuple(view.members())
        counts = (len(members), sum(1 for _ in view.services()))
        has_gossip_data = (
            counts[1] > 0 if not peers else any(_is_live_peer(member, own) for member in members)
        )
        if not has_gossip_data or counts == self.member_and_service_counts:
            return self
        return replace(self, member_and_service_counts=counts, quiet_since_s=now_s)

    @property
    def ends_at_s(self) -> float:
        """When it ends if gossip brings nothing more, monotonic."""
        deadline_s = self.started_at_s + self.timeout_s
        return (
            deadline_s
            if self.quiet_since_s is None
            else min(deadline_s, self.quiet_since_s + GOSSIP_QUIET_PERIOD_S)
        )


def _is_live_peer(member: Member, own: NodeId) -> bool:
    return member.node_id != own and member.state is MemberState.ALIVE
