"""Failure detection: computes a node's condition from its stream and its peers' probes. Pure.

`node_condition(stream, evidence, now_s)` implements the table in docs/concepts/architecture.md; the
first matching row wins. Its inputs are the node's stream to the leader, the probe results
(*findings*) of the nodes with a live stream (*reporters*), and how long the leader has been able to
judge.

Details that the table leaves open:

- Findings about an earlier incarnation of the node do not count, nor do those of nodes without a
  live stream. A node does not report about itself.
- *Isolated* needs enough witnesses for 10 s, and more of them than peers that reach the node: two
  nodes that cannot receive must not cause all others to be evacuated.
- A peer whose TCP connection the node's kernel accepts reaches the node, which is only slow. That
  ends after 30 s in which the node reports no overload: then its gossip is broken.
- A node without a stream in this term may have died before the term began, so the rows for a lost
  stream apply to it as well. The last row is only for nodes that no witness has ever heard from.
- Many nodes that fall silent together suggest a network fault, so the verdict is delayed.
- Without enough evidence the result is UNKNOWN, which triggers no action.

Times are on the leader's monotonic clock.
"""

from __future__ import annotations

import enum
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from dray.model import NodeCondition, ReachKind, WitnessEvidence
from dray.names import NodeId

WITNESSES_NEEDED: Final = 2  # or all reporters, if there are fewer
# Witnesses needed for a node that does not respond at all. All witnesses of a dead node notice at
# about the same time. With 25% packet loss in a five-node cluster, a live node looks silent to two
# witnesses 34 times an hour, and never to three.
WITNESSES_NEEDED_FOR_SILENCE: Final = 3
# After a false alarm, the verdict waits this long for each witness that a small cluster lacks.
LOSSY_NETWORK_VERDICT_DELAY_S: Final = 3.0
ISOLATED_AFTER_S: Final = 10.0
BROKEN_GOSSIP_AFTER_S: Final = 30.0  # gossip's `stalled_until_dead_s`: peers then send no traffic
STALLED_TIMEOUT_S: Final = 20.0  # then it is down
AGENT_DOWN_TIMEOUT_S: Final = 30.0  # then it is down; an upgrade of the daemon takes less
FEW_REPORTERS_VERDICT_DELAY_S: Final = (
    15.0  # with few reporters: it may be the leader that is cut off
)
MASS_FAILURE_VERDICT_DELAY_S: Final = (
    30.0  # delay of the verdict on nodes that fell silent together
)
MASS_FAILURE_WINDOW_S: Final = 10.0  # nodes that fall silent in this window count together
MASS_FAILURE_NODES_MIN: Final = 10  # or a third of the cluster if that is fewer, but at least two
NEVER_SEEN_TIMEOUT_S: Final = 60.0
REBOOT_TIMEOUT_S: Final = 120.0  # for a node that announced a reboot; then its tasks are replaced

PROBING_PEERS: Final = 7  # gossip's `witnesses`

ZONE_RECONNECT_TIMEOUT_S: Final = 60.0  # after a zone's return; a node still absent is down alone
DOUBT_CONFIRMED_AFTER_S: Final = 2.0  # a zone that is well has answered a ping by then
RECOVERY_S: Final = 15.0  # its first node is back; the others need a moment, and are held meanwhile


class StreamKind(enum.Enum):
    """The state of a node's stream to the leader."""

    UP = 1
    LOST = 2
    """It was up in this term, and ended or did not answer a ping."""
    NONE = 3
    """It was not up in this term."""
    LEFT = 4
    """The node announced that it leaves permanently, and the stream ended."""
    REBOOTING = 5
    """The node announced a reboot, and the stream ended."""


@dataclass(frozen=True, slots=True)
class StreamStatus:
    """The state of a node's stream, and since when, on the leader's monotonic clock."""

    kind: StreamKind
    since_s: float


@dataclass(frozen=True, slots=True)
class ProbeFinding:
    """What one reporter's probes of the node found, and since when by the leader's clock.

    Attributes:
        evidence: As the reporter sent it.
        since_s: Since when its `reach` has been the same, on the leader's monotonic clock.
    """

    evidence: WitnessEvidence
    since_s: float

    @property
    def reach(self) -> ReachKind:
        """How the node responded to the probes."""
        return self.evidence.reach

    @property
    def has_had_contact(self) -> bool:
        """Whether the reporter has heard from the node since the reporter started."""
        return self.evidence.last_contact_s is not None


@dataclass(frozen=True, slots=True)
class PeerEvidence:
    """What others know about a node. Times are on the leader's monotonic clock.

    Attributes:
        reporter_count: Other nodes with a live stream.
        findings: At most one of each reporter.
        is_warmup_over: The leader is past its warm-up, before which it judges no node.
        few_reporters_since_s: Since when reporters have been fewer than half of the recently ready
            nodes;
            None: they are not.
        half_connected_since_s: Since when at least half of the registered nodes have been
            connected; None: they are not.
        is_network_lossy: A reporter has lately heard a node again that it had found silent.
        is_in_mass_failure: It has recently fallen silent together with many other nodes.
        overloaded_at_s: When the node last said that it is short of CPU time.
    """

    reporter_count: int
    findings: tuple[ProbeFinding, ...] = ()
    is_warmup_over: bool = True
    few_reporters_since_s: float | None = None
    half_connected_since_s: float | None = None
    is_network_lossy: bool = False
    is_in_mass_failure: bool = False
    overloaded_at_s: float = -math.inf


def find_mass_failure(
    silent_since_s: Mapping[NodeId, float], registered: int, now_s: float
) -> frozenset[NodeId]:
    """Return the nodes that fell silent together with many others, less than a hold ago.

    Args:
        silent_since_s: When each silent node was last ready, on the leader's monotonic clock.
        registered: Number of nodes in the cluster.
        now_s: The leader's monotonic clock.
    """
    threshold = max(2, min(MASS_FAILURE_NODES_MIN, math.ceil(registered / 3)))
    times = sorted(silent_since_s.values())

    def count_near(at_s: float) -> int:
        first = bisect_left(times, at_s - MASS_FAILURE_WINDOW_S)
        return bisect_right(times, at_s + MASS_FAILURE_WINDOW_S) - first

    return frozenset(
        node_id
        for node_id, at_s in silent_since_s.items()
        if now_s - at_s < MASS_FAILURE_VERDICT_DELAY_S and count_near(at_s) >= threshold
    )


def node_condition(stream: StreamStatus, evidence: PeerEvidence, now_s: float) -> NodeCondition:
    """Return a node's condition.

    Args:
        now_s: The leader's monotonic clock.
    """
    assert len(evidence.findings) <= evidence.reporter_count, evidence
    if stream.kind is StreamKind.UP:
        is_isolated = evidence.is_warmup_over and _is_isolated(evidence, now_s)
        return NodeCondition.ISOLATED if is_isolated else NodeCondition.READY
    if stream.kind is StreamKind.LEFT:
        return NodeCondition.DOWN
    if stream.kind is StreamKind.REBOOTING:
        if now_s - stream.since_s < REBOOT_TIMEOUT_S:
            return NodeCondition.AGENT_DOWN
        stream = StreamStatus(StreamKind.LOST, stream.since_s)
    if (
        not evidence.is_warmup_over
        or evidence.reporter_count == 0
        or _may_leader_be_cut_off(evidence, now_s)
    ):
        return NodeCondition.UNKNOWN
    reaches = {finding.reach for finding in evidence.findings}
    if ReachKind.ANSWERED in reaches:
        return NodeCondition.UNREACHABLE
    if ReachKind.ACCEPTED in reaches:
        is_over = _has_timed_out(stream, evidence, ReachKind.ACCEPTED, STALLED_TIMEOUT_S, now_s)
        return NodeCondition.DOWN if is_over else NodeCondition.STALLED
    if ReachKind.REFUSED in reaches:
        is_over = _has_timed_out(stream, evidence, ReachKind.REFUSED, AGENT_DOWN_TIMEOUT_S, now_s)
        return NodeCondition.DOWN if is_over else NodeCondition.AGENT_DOWN
    if evidence.is_in_mass_failure:
        return NodeCondition.UNKNOWN
    return _condition_of_silent_node(stream, evidence, now_s)


def _witnesses_needed(evidence: PeerEvidence) -> int:
    return min(WITNESSES_NEEDED, evidence.reporter_count)


def _is_isolated(evidence: PeerEvidence, now_s: float) -> bool:
    """Return whether enough peers have not reached a node with a live stream for long enough."""
    failures = [item for item in evidence.findings if not _is_reached(item, evidence, now_s)]
    reached = len(evidence.findings) - len(failures)
    missed = sum(finding.since_s <= now_s - ISOLATED_AFTER_S for finding in failures)
    return missed >= max(1, _witnesses_needed(evidence)) and missed > reached


def _is_reached(finding: ProbeFinding, evidence: PeerEvidence, now_s: float) -> bool:
    """Return whether a peer reaches a connected node, which may be too busy to respond."""
    if finding.reach is ReachKind.ACCEPTED:
        return now_s - max(finding.since_s, evidence.overloaded_at_s) < BROKEN_GOSSIP_AFTER_S
    return finding.reach is ReachKind.ANSWERED


def _may_leader_be_cut_off(evidence: PeerEvidence, now_s: float) -> bool:
    """Return whether it may be the leader that is cut off."""
    return (
        evidence.few_reporters_since_s is not None
        and now_s - evidence.few_reporters_since_s < FEW_REPORTERS_VERDICT_DELAY_S
    )


def _has_timed_out(
    stream: StreamStatus, evidence: PeerEvidence, reach: ReachKind, timeout_s: float, now_s: float
) -> bool:
    """Return whether only the node's kernel has answered for too long, to enough peers.

    The time runs from the later of the stream's loss and the oldest such finding.
    """
    start_times = [finding.since_s for finding in evidence.findings if finding.reach is reach]
    is_late = now_s - max(stream.since_s, min(start_times)) >= timeout_s
    return is_late and len(evidence.findings) >= _witnesses_needed(
        evidence
    )  # nobody reaches the daemon


def _condition_of_silent_node(
    stream: StreamStatus, evidence: PeerEvidence, now_s: float
) -> NodeCondition:
    """Judge silence: it takes enough witnesses, and one that has heard from the node before."""
    has_had_contact = any(finding.has_had_contact for finding in evidence.findings)
    is_enough = len(evidence.findings) >= min(WITNESSES_NEEDED_FOR_SILENCE, evidence.reporter_count)
    if evidence.is_network_lossy:
        is_enough &= now_s - stream.since_s >= LOSSY_NETWORK_VERDICT_DELAY_S * (
            WITNESSES_NEEDED_FOR_SILENCE - evidence.reporter_count
        )
    if is_enough and (has_had_contact or stream.kind is StreamKind.LOST):
        return NodeCondition.DOWN
    is_unseen = stream.kind is StreamKind.NONE and not has_had_contact
    has_waited = (
        evidence.half_connected_since_s is not None
        and now_s - evidence.half_connected_since_s >= NEVER_SEEN_TIMEOUT_S
    )
    return NodeCondition.DOWN if is_unseen and has_waited else NodeCondition.UNKNOWN


@dataclass(frozen=True, slots=True)
class HostStatus:
    """Whether a host responds to its peers, and since when on the leader's monotonic clock.

    A node is down 30 s after its daemon, but its containers run for as long as its kernel does.
    """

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


@dataclass(slots=True)
class _Zone:
    node_ids: list[NodeId] = field(default_factory=list)
    heard_at_s: float = -math.inf
    doubted_at_s: float | None = None
    recovering_until_s: float = -math.inf
    is_cut_off: bool = False  # from its first node that is down to its first that is ready
    returned_at_s: float = -math.inf


class ZoneMonitor:
    """What the leader last heard from each zone, during one term.

    When a node falls silent, its zone is *in doubt* until the leader hears from any node in it. The
    leader pings them all at once, so a single failure is judged as fast as without zones. If none
    responds, the zone's nodes are held like those of any mass failure, and then go down together.
    """

    def __init__(self) -> None:
        self._name_by_node: Mapping[NodeId, str] = {}
        self._zones: dict[str, _Zone] = {}

    def set_zones(self, name_by_node: Mapping[NodeId, str]) -> None:
        """Take the zones of the nodes that have one; the same object costs nothing."""
        if name_by_node is self._name_by_node:
            return
        self._name_by_node = name_by_node
        self._zones = {name: self._zones.get(name, _Zone()) for name in name_by_node.values()}
        for zone in self._zones.values():
            zone.node_ids = []
        for node_id, name in name_by_node.items():
            self._zones[name].node_ids.append(node_id)

    def record_contact(self, node_id: NodeId, now_s: float) -> None:
        """Note a message from a node."""
        zone = self._find_zone(node_id)
        if zone is None:
            return
        if zone.doubted_at_s is not None and now_s - zone.doubted_at_s > DOUBT_CONFIRMED_AFTER_S:
            zone.recovering_until_s = now_s + RECOVERY_S
        zone.heard_at_s, zone.doubted_at_s = now_s, None

    def would_raise_doubt(self, node_id: NodeId, since_s: float) -> bool:
        """Return whether a node's silence since a time would put its zone in doubt."""
        zone = self._find_zone(node_id)
        return zone is not None and zone.doubted_at_s is None and since_s > zone.heard_at_s

    def record_silence(self, node_id: NodeId, since_s: float, now_s: float) -> None:
        """Note that a node has been silent since a time."""
        if self.would_raise_doubt(node_id, since_s):
            self._zones[self._name_by_node[node_id]].doubted_at_s = now_s

    def is_recovering(self, node_id: NodeId, now_s: float) -> bool:
        """Return whether a node's zone has just begun to respond again."""
        zone = self._find_zone(node_id)
        return zone is not None and now_s < zone.recovering_until_s

    def iter_nodes_in_doubt(self) -> Iterator[NodeId]:
        """Yield the nodes of all zones that are in doubt."""
        for zone in self._zones.values():
            if zone.doubted_at_s is not None:
                yield from zone.node_ids

    def iter_peers_in_doubt(self, node_id: NodeId) -> Iterator[NodeId]:
        """Yield the other nodes of a node's zone, if that is in doubt."""
        zone = self._find_zone(node_id)
        if zone is not None and zone.doubted_at_s is not None:
            yield from (peer for peer in zone.node_ids if peer != node_id)

    def mark_cut_off(self, node_id: NodeId) -> tuple[str, bool]:
        """Mark a node's zone as cut off; return its name, and whether that is news."""
        name = self._name_by_node[node_id]
        zone = self._zones[name]
        is_news, zone.is_cut_off = not zone.is_cut_off, True
        return name, is_news

    def mark_returned(self, name: str, now_s: float) -> bool:
        """Mark a zone as reachable; return whether that is news."""
        zone = self._zones.get(name)
        if zone is None or not zone.is_cut_off:
            return False
        zone.is_cut_off, zone.returned_at_s = False, now_s
        return True

    def is_outage_over(self, name: str, now_s: float) -> bool:
        """Return whether a zone is back, and its nodes have had time to reconnect."""
        zone = self._zones.get(name)
        return zone is None or (
            not zone.is_cut_off and now_s - zone.returned_at_s >= ZONE_RECONNECT_TIMEOUT_S
        )

    def get_name(self, node_id: NodeId) -> str:
        """Return a node's zone; empty: it has none."""
        return self._name_by_node.get(node_id, "")

    def _find_zone(self, node_id: NodeId) -> _Zone | None:
        return self._zones.get(self.get_name(node_id))
