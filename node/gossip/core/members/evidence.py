"""Records this node's own probe results, which the leader uses to decide if a node is down."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.model import ReachKind
from dray.names import NodeId

__all__ = ["Evidence", "Finding"]

RECOVERY_REPORT_WINDOW_S: Final = 60.0  # how long a member's recovery is reported as well


@dataclass(frozen=True, slots=True)
class Finding:
    """The latest probe result for one member.

    Attributes:
        life: Boot number of the probed member.
        reach: The result, unchanged since `since_s`.
        since_s: Monotonic time of the first probe with this result.
        at_s: Monotonic time of the latest one.
    """

    life: int
    reach: ReachKind
    since_s: float
    at_s: float

    def is_told(self, now_s: float) -> bool:
        """Return whether to report it: the member is unreachable or recovered recently."""
        return (
            self.reach is not ReachKind.ANSWERED or now_s - self.since_s < RECOVERY_REPORT_WINDOW_S
        )


class Evidence:
    """The latest result for each probed member. Reports from other nodes never count."""

    def __init__(self) -> None:
        self._results_by_node: dict[NodeId, Finding] = {}
        self.number = 0

    def __len__(self) -> int:
        return len(self._results_by_node)

    def note(self, node_id: NodeId, life: int, reach: ReachKind, now_s: float) -> bool:
        """Record a probe result; return whether it differs from the previous one."""
        old = self._results_by_node.get(node_id)
        is_same = old is not None and (old.life, old.reach) == (life, reach)
        since_s = old.since_s if old is not None and is_same else now_s
        self._results_by_node[node_id] = Finding(life, reach, since_s, now_s)
        was_fine = old is None or old.reach is ReachKind.ANSWERED
        if is_same or (was_fine and reach is ReachKind.ANSWERED):
            return False
        self.number += 1
        return True

    def of(self, node_id: NodeId, life: int) -> Finding | None:
        """Return the result for one boot of a member, or None."""
        finding = self._results_by_node.get(node_id)
        return finding if finding is not None and finding.life == life else None

    def forget(self, node_id: NodeId) -> None:
        """Forget a member."""
        self._results_by_node.pop(node_id, None)
