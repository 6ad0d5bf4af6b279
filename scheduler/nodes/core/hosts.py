"""Tracks whether the host of a node without a daemon is still up. Pure.

A node is down 30 s after its daemon, but its containers run for as long as its kernel does.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.model import ReachKind
from dray.names import NodeId
from dray.scheduler.nodes.core.conditions import ProbeFinding

__all__ = ["HostStatus", "judge_host", "list_probing_peers"]

PROBING_PEERS: Final = 7  # gossip's `witnesses`


@dataclass(frozen=True, slots=True)
class HostStatus:
    """Whether a host responds to its peers, and since when on the leader's monotonic clock."""

    is_up: bool
    since_s: float


def list_probing_peers(ring: Sequence[NodeId], node_id: NodeId) -> list[NodeId]:
    """Return a node's successors among the sorted connected nodes.

    Only they keep probing a dead member; the others repeat their last result for an hour.
    """
    start = bisect_right(ring, node_id)
    return [ring[(start + step) % len(ring)] for step in range(min(PROBING_PEERS, len(ring)))]


def judge_host(before: HostStatus | None, findings: Sequence[ProbeFinding]) -> HostStatus | None:
    """Return a host's status from the findings of its probing peers; None: there were none.

    One response outweighs any silence, and only a later silence ends it: peers that reconnect, or
    that forget the node, do not switch it off.
    """
    responses = [item.since_s for item in findings if item.reach is not ReachKind.SILENT]
    if responses:
        return HostStatus(True, max(responses))
    silences = [item.since_s for item in findings]
    if before is None:
        return HostStatus(False, min(silences)) if silences else None
    if before.is_up and max(silences, default=before.since_s) > before.since_s:
        return HostStatus(False, max(silences))
    return before
