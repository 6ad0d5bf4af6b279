"""Defines the events and effects exchanged between the gossip core and its I/O driver.

A core is a pure state machine: `handle(event, now_s)` takes one event and returns effects, in the
order in which they are to be carried out. It has no clock, no socket and no randomness but the
generator that it was given: the same events with the same seed give the same effects. The driver
promises:

- `now_s` is monotonic. A jump forward (a paused host) is passed on as it is: the core detects
  it.
- Effects are carried out in order. A datagram may be lost, delayed, duplicated or reordered.
- A timer fires once, at or after its time. A later `ArmTimer` of the same key replaces it: the
  driver passes the generation back, and the core ignores all but the newest.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

from dray.model import FactKey, FactView, FaultKind, Member, ReachKind, WitnessEvidence
from dray.names import NodeId

# With its seal (30 bytes, `sealing`) and IP and UDP headers it has below 1,240: fits every path
# with VXLAN or WireGuard on it without fragments.
DATAGRAM_BYTES_MAX: Final = 1_160
STREAM_MESSAGE_BYTES_MAX: Final = 1_048_576  # one chunk of a full sync


@dataclass(frozen=True, slots=True, order=True)
class GossipAddress:
    """Where a peer's gossip listens: IP address and port (UDP and TCP)."""

    host: str
    port: int


@dataclass(frozen=True, slots=True, order=True)
class TimerKey:
    """What a timer is for.

    Its kind, which the core chooses ("probe", "suspicion" …), and the member it is about, or empty.
    """

    kind: str
    node_id: str = ""


class Rng(Protocol):
    """The seeded generator that a core is given; `random.Random` is one."""

    def random(self) -> float:
        """Return a number in [0, 1)."""
        ...

    def randrange(self, stop: int, /) -> int:
        """Return an integer in [0, `stop`)."""
        ...


# Events: inputs from the driver to the core.


@dataclass(frozen=True, slots=True)
class DatagramReceived:
    """A datagram arrived; `data` is as it came, at most 64 KiB, and not to be trusted."""

    source: GossipAddress
    data: bytes


@dataclass(frozen=True, slots=True)
class StreamReceived:
    """One message of a TCP exchange arrived, at most `STREAM_MESSAGE_BYTES_MAX`, not to be trusted.

    The answer to an `OpenStream` has its `stream_id`, from 1. A peer's request has a negative one,
    new each time; it is answered by an `SendStreamResponse` among the effects of this event, or
    not.
    """

    source: GossipAddress
    stream_id: int
    data: bytes


@dataclass(frozen=True, slots=True)
class TimerFired:
    """The timer of `key` that was armed with `generation` is due.

    `lateness_s`: how much later than asked the driver ran.
    """

    key: TimerKey
    generation: int
    lateness_s: float = 0.0


@dataclass(frozen=True, slots=True)
class TcpProbeConnected:
    """The kernel of `target` has accepted a probe's connection; the result follows."""

    target: NodeId


@dataclass(frozen=True, slots=True)
class TcpProbeFinished:
    """The result of a TCP connect probe of `target`, which may be a timeout.

    ANSWERED: its user space sent `data` back on the connection, not to be trusted.
    """

    target: NodeId
    probe_result: ReachKind
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class EchoRepliesStopped:
    """The host of `target` no longer answers ICMP echo requests; see `members.echo_monitor`."""

    target: NodeId


@dataclass(frozen=True, slots=True)
class LoopLagged:
    """The driver's event loop lagged by this much: the host is starved of CPU."""

    lateness_s: float


@dataclass(frozen=True, slots=True)
class WallClockRead:
    """The wall-clock time in Unix seconds; read every minute.

    Only the order of probes depends on it; with a wrong clock they come at uneven times.
    """

    unix_s: float


@dataclass(frozen=True, slots=True)
class JoinCluster:
    """Command: make contact with these addresses.

    Repeated by the core until one of them answers.
    """

    seeds: tuple[GossipAddress, ...]


@dataclass(frozen=True, slots=True)
class LeaveCluster:
    """Command: announce to the peers that this node is leaving."""


@dataclass(frozen=True, slots=True)
class PublishFact:
    """Command: publish a value of this node's own fact, or None to delete it.

    Unchanged values cost nothing. One beyond the limits gives a `FactRefused`.
    """

    name: str
    value: bytes | None


@dataclass(frozen=True, slots=True)
class RemoveMembers:
    """Command: an operator removed these members permanently; they cannot rejoin."""

    node_ids: tuple[NodeId, ...]


Event: TypeAlias = (
    DatagramReceived
    | StreamReceived
    | TimerFired
    | TcpProbeConnected
    | TcpProbeFinished
    | EchoRepliesStopped
    | LoopLagged
    | WallClockRead
    | JoinCluster
    | LeaveCluster
    | PublishFact
    | RemoveMembers
)


# Effects: what the core asks of the driver.


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Send one datagram of at most `DATAGRAM_BYTES_MAX`; a failure to send is a loss."""

    destination: GossipAddress
    data: bytes


@dataclass(frozen=True, slots=True)
class OpenStream:
    """Connect, send one message, and pass the answer back as `StreamReceived` with this id.

    Within `timeout_s` seconds; else nothing comes back.
    """

    destination: GossipAddress
    stream_id: int
    data: bytes
    timeout_s: float


@dataclass(frozen=True, slots=True)
class SendStreamResponse:
    """Send the response to a peer's TCP request; at most `STREAM_MESSAGE_BYTES_MAX`."""

    stream_id: int
    data: bytes


@dataclass(frozen=True, slots=True)
class ArmTimer:
    """Call back with `TimerFired` at `at_s` on the monotonic clock.

    Replaces an earlier one of the same key.
    """

    key: TimerKey
    generation: int
    at_s: float


@dataclass(frozen=True, slots=True)
class StartTcpProbe:
    """Probe a member's gossip port by TCP connect, and report the result as `TcpProbeFinished`.

    Once connected, `data` is sent as a stream's message; an answer counts as ANSWERED. Within
    `timeout_s`.
    """

    target: NodeId
    destination: GossipAddress
    timeout_s: float
    data: bytes


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member's state, boot number or address changed.

    `before` is None for a new member.
    """

    before: Member | None
    after: Member


@dataclass(frozen=True, slots=True)
class ViewChanged:
    """Facts, or states of members, changed: readers take the newer view (`GossipCore.view`).

    At most one an event, the last of its effects. `keys`: the facts that changed, in order.
    """

    sequence: int
    keys: tuple[FactKey, ...]


@dataclass(frozen=True, slots=True)
class FactRefused:
    """A `PublishFact` was refused: `reason` names the limit. The earlier value stands."""

    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class EvidenceChanged:
    """The results of this node's own probes (`GossipCore.evidence`) changed.

    `change_count` grows with each change.
    """

    change_count: int


Effect: TypeAlias = (
    SendDatagram
    | OpenStream
    | SendStreamResponse
    | ArmTimer
    | StartTcpProbe
    | MemberChanged
    | EvidenceChanged
    | FactRefused
    | ViewChanged
)


@dataclass(slots=True)
class GossipCounters:
    """A core's counters since its start; `GossipCore.counter_values` returns them by name.

    Attributes:
        junk: Datagrams and messages that cannot be decoded.
        foreign: Datagrams from another cluster.
        own: Datagrams with this node's id as sender (a clone, or a loop), or about its removal.
        stale: Datagrams from an older boot of their sender, or from a member beyond the limit.
        probes: Members probed.
        hastened: Probes started early because the member stopped answering ICMP echo requests.
        unanswered: Probes with neither a direct nor an indirect response.
        suspicions: Suspicions raised by this node's own probes.
        refutations: Refuted suspicions of this node.
        deaths: Members that this node declared dead.
        stalls: Members that this node declared stalled.
        false_alarms: Members considered dead here that returned without a restart.
        syncs: Syncs started by this node.
        pulls: Pulls started by this node.
    """

    junk: int = 0
    foreign: int = 0
    own: int = 0
    stale: int = 0
    probes: int = 0
    unanswered: int = 0
    suspicions: int = 0
    refutations: int = 0
    deaths: int = 0
    stalls: int = 0
    false_alarms: int = 0
    syncs: int = 0
    pulls: int = 0
    hastened: int = 0


class GossipCore(Protocol):
    """The gossip protocol of one node, without input or output."""

    def start(self, now_s: float) -> list[Effect]:
        """Return the first effects (timers). Called once, before any event."""
        ...

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        """Handle one event and return the resulting effects, in order.

        Never raises for anything that a peer sent: junk is counted and dropped. The state is
        consistent after every event.
        """
        ...

    def view(self) -> FactView:
        """Return the current view. O(1): views share what did not change."""
        ...

    def ring_successor(self) -> Member | None:
        """Return the next live member on the ring of ids, whose host this node monitors."""
        ...

    def evidence(self, now_s: float) -> tuple[WitnessEvidence, ...]:
        """Return the results of this node's own probes, sorted by target.

        Includes every unreachable member, and those for which this node is a witness.
        """
        ...

    def faults(self, now_s: float) -> tuple[tuple[FaultKind, str], ...]:
        """Return this node's network and timing faults, each with a message for users."""
        ...

    def is_synchronized(self) -> bool:
        """Return whether it has received a peer's whole state since its start."""
        ...

    def is_broadcast_pending(self, name: str) -> bool:
        """Return whether a fact of this node is still queued for its initial broadcast.

        An empty name refers to the node's own state, that is, its leave announcement.
        """
        ...

    def state_sizes_and_limits(self) -> dict[str, tuple[int, int]]:
        """Return the size of each part of the state, and its limit."""
        ...

    def counter_values(self) -> dict[str, int]:
        """Return the counters since the start, by name; for metrics."""
        ...
