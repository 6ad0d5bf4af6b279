"""Concludes from nodes' probe reports that the leader's host is down, to speed up failover.

A node's Hello carries the result of its probes of the last leader's host. A refused connection
proves only that the node daemon there is gone. If as many nodes as a down verdict needs
(`WITNESSES_NEEDED_FOR_SILENCE`) get no response at about the same time, the host is down, and its
scheduler with it. A wrong conclusion costs an election.
"""

from __future__ import annotations

from typing import Final

from dray.clock import Clock
from dray.model import NO_EPOCH, Epoch, ReachKind, StoreRevision, WitnessEvidence
from dray.names import NodeId
from dray.scheduler.leader.election.driver import Election
from dray.scheduler.nodes.core.conditions import WITNESSES_NEEDED_FOR_SILENCE
from dray.scheduler.store.mirror import StoreCache

__all__ = ["REPORTING_NODES_MIN", "LeaderHostFailureDetector"]

REPORTING_NODES_MIN: Final = 2  # a single one may be cut off itself
REPORT_WINDOW_S: Final = 10.0  # reports in this window count together; nodes repeat theirs sooner


class LeaderHostFailureDetector:
    """Collects nodes' probe results for the leader's host, and informs the election."""

    def __init__(self, election: Election, mirror: StoreCache, clock: Clock) -> None:
        """Start without a witness.

        Args:
            election: Gets epochs and proofs.
            mirror: Names the leader.
            clock: Its monotonic clock.
        """
        self._election = election
        self._mirror = mirror
        self._clock = clock
        self._epoch = NO_EPOCH
        self._no_response_at_s_by_node: dict[NodeId, float] = {}  # time of each node's report

    def record_probe_result(self, evidence: WitnessEvidence, epoch: Epoch) -> None:
        """Record a node's probe result for the host of the leader of an epoch."""
        self._election.report_seen_epoch(epoch)
        leader = self._mirror.snapshot.leader if self._mirror.revision else None
        if leader is None or self._election.is_leading:
            return
        if epoch != Epoch(leader.record.generation, leader.create_revision):
            return
        if epoch != self._epoch:
            self._epoch = epoch
            self._no_response_at_s_by_node.clear()
        now_s = self._clock.monotonic_s()
        self._no_response_at_s_by_node.pop(evidence.reporter, None)
        if evidence.reach is ReachKind.SILENT and not evidence.cut_off:
            self._no_response_at_s_by_node[evidence.reporter] = now_s
        count = sum(
            now_s - at_s < REPORT_WINDOW_S for at_s in self._no_response_at_s_by_node.values()
        )
        if count >= self._reporting_nodes_needed():
            reason = f"{count} nodes get no response from its host"
            self._election.report_leader_dead(StoreRevision(epoch.create_revision), reason)

    def _reporting_nodes_needed(self) -> int:
        """Return how many nodes have to agree: fewer where there are not so many others."""
        snapshot = self._mirror.snapshot
        down = sum(verdict.down_since_unix_s > 0 for verdict in snapshot.node_verdicts.values())
        others = len(snapshot.nodes) - down - 1  # without the leader's host
        return max(REPORTING_NODES_MIN, min(WITNESSES_NEEDED_FOR_SILENCE, others))
