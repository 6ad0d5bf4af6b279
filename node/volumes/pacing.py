"""Decides when a node sends the next changes of a volume that is replicated continuously."""

from __future__ import annotations

from typing import Final

CHANGE_POLL_INTERVAL_S: Final = 1.0  # while nothing changes
# A round costs about the same however little it sends: benchmarks/storage/replication_cost.py.
ROUND_INTERVAL_MIN_S: Final = 4.0  # with the transfer, a power cut then loses at most 5 s
INTERVAL_PER_NEIGHBOUR_S: Final = 2.0  # so a node sends about one round in this time
LEADER_MARGIN_S: Final = 2.0  # for a round to arrive before the leader would start its own
ROUND_SHARE_MAX: Final = 0.25  # of the time; a busy disk or link lengthens the rounds
PAUSE_SHARE_MAX: Final = 0.01  # of the time, for containers that write to several volumes at once


def choose_round_interval_s(
    round_s: float, paused_s: float, neighbour_count: int, interval_max_s: float
) -> float:
    """Return the time from the start of one round to the next, given what the first one cost.

    Args:
        neighbour_count: The node's other grants that have changes in every round.
    """
    affordable_s = max(
        round_s / ROUND_SHARE_MAX,
        paused_s / PAUSE_SHARE_MAX,
        min(neighbour_count * INTERVAL_PER_NEIGHBOUR_S, interval_max_s - LEADER_MARGIN_S),
    )
    return min(max(ROUND_INTERVAL_MIN_S, affordable_s), interval_max_s)
