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
- A node without a stream in this term may have died before the term began, so the rows for a lost
  stream apply to it as well. The last row is only for nodes that no witness has ever heard from.
- Many nodes that fall silent together suggest a network fault, so the verdict is delayed.
- Without enough evidence the result is UNKNOWN, which triggers no action.
"""

from __future__ import annotations

import enum
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.model import NodeCondition, ReachKind, WitnessEvidence
from dray.names import NodeId

__all__ = [
    "AGENT_DOWN_TIMEOUT_S",
    "FEW_REPORTERS_VERDICT_DELAY_S",
    "ISOLATED_AFTER_S",
    "LOSSY_NETWORK_VERDICT_DELAY_S",
    "MASS_FAILURE_VERDICT_DELAY_S",
    "NEVER_SEEN_TIMEOUT_S",
    "REBOOT_TIMEOUT_S",
    "STALLED_TIMEOUT_S",
    "WITNESSES_NEEDED",
    "WITNESSES_NEEDED_FOR_SILENCE",
    "PeerEvidence",
    "ProbeFinding",
    "StreamKind",
    "StreamStatus",
    "find_mass_failure",
    "node_condition",
]

WITNESSES_NEEDED: Final = 2  # or all reporters, if there are fewer
# Witnesses needed for a node that does not respond at all. All witnesses of a dead node notice at
# about the same time. With 25% packet loss in a five-node cluster, a live node looks silent to two
# witnesses 34 times an hour, and never to three.
WITNESSES_NEEDED_FOR_SILENCE: Final = 3
# After a false alarm, the verdict waits this long for each witness that a small cluster lacks.
LOSSY_NETWORK_VERDICT_DELAY_S: Final = 3.0
ISOLATED_AFTER_S: Final = 10.0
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
    """

    reporter_count: int
    findings: tuple[ProbeFinding, ...] = ()
    is_warmup_over: bool = True
    few_reporters_since_s: float | None = None
    half_connected_since_s: float | None = None
    is_network_lossy: bool = False
    is_in_mass_failure: bool = False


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
        stream: Its stream.
        evidence: What others know.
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
    reached = sum(finding.reach is ReachKind.ANSWERED for finding in evidence.findings)
    missed = _count_findings_older_than(_failed_probes(evidence.findings), now_s - ISOLATED_AFTER_S)
    return missed >= max(1, _witnesses_needed(evidence)) and missed > reached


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


def _failed_probes(findings: Iterable[ProbeFinding]) -> Iterable[ProbeFinding]:
    return (finding for finding in findings if finding.reach is not ReachKind.ANSWERED)


def _count_findings_older_than(findings: Iterable[ProbeFinding], latest_s: float) -> int:
    return sum(finding.since_s <= latest_s for finding in findings)
