"""Records this node's own probe results, which the leader uses to decide if a node is down."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from dray.model import ReachKind
from dray.names import NodeId

__all__ = ["ProbeResult", "ProbeResultLog"]

RECOVERY_REPORT_WINDOW_S: Final = 60.0  # how long a member's recovery is reported as well


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The latest probe result for one member.

    Attributes:
        boot_number: Boot number of the probed member.
        reachability: The result, unchanged since `unchanged_since_s`.
        unchanged_since_s: Monotonic time of the first probe with this result.
        probed_at_s: Monotonic time of the latest one.
        is_withheld: It is not reported yet, because the path may only be changing.
    """

    boot_number: int
    reachability: ReachKind
    unchanged_since_s: float
    probed_at_s: float
    is_withheld: bool = False

    def should_report(self, now_s: float) -> bool:
        """Return whether to report it: the member is unreachable or recovered recently."""
        return (
            self.reachability is not ReachKind.ANSWERED
            or now_s - self.unchanged_since_s < RECOVERY_REPORT_WINDOW_S
        )


class ProbeResultLog:
    """The latest result for each probed member. Reports from other nodes never count."""

    def __init__(self) -> None:
        self._results_by_node: dict[NodeId, ProbeResult] = {}
        self.change_count = 0

    def __len__(self) -> int:
        return len(self._results_by_node)

    def record_result(
        self, node_id: NodeId, life: int, reach: ReachKind, now_s: float, *, withhold: bool = False
    ) -> bool:
        """Record a probe result; return whether it differs from the previous one.

        With `withhold`, a different result is not reported until `release` is called.
        """
        old = self._results_by_node.get(node_id)
        is_same = old is not None and (old.boot_number, old.reachability) == (life, reach)
        self._results_by_node[node_id] = (
            replace(old, probed_at_s=now_s)
            if old is not None and is_same
            else ProbeResult(life, reach, now_s, now_s, withhold)
        )
        was_fine = old is None or old.reachability is ReachKind.ANSWERED
        if is_same or (was_fine and reach is ReachKind.ANSWERED):
            return False
        self.change_count += 1
        return True

    def release(self, node_id: NodeId) -> bool:
        """Stop withholding a member's result; return whether one was withheld."""
        result = self._results_by_node.get(node_id)
        if result is None or not result.is_withheld:
            return False
        self._results_by_node[node_id] = replace(result, is_withheld=False)
        self.change_count += 1
        return True

    def get_result(self, node_id: NodeId, life: int) -> ProbeResult | None:
        """Return the result for one boot of a member, or None."""
        finding = self._results_by_node.get(node_id)
        return finding if finding is not None and finding.boot_number == life else None

    def forget(self, node_id: NodeId) -> None:
        """Forget a member."""
        self._results_by_node.pop(node_id, None)
