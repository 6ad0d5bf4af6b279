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

__all__ = [
    "DATAGRAM_BYTES_MAX",
    "STREAM_MESSAGE_BYTES_MAX",
    "Address",
    "AnswerStream",
    "ArmTimer",
    "ClockRead",
    "Core",
    "Counts",
    "DatagramReceived",
    "EchoRepliesStopped",
    "Effect",
    "Event",
    "EvidenceChanged",
    "FactRefused",
    "Join",
    "Leave",
    "LoopLagged",
    "MemberChanged",
    "OpenStream",
    "PublishFact",
    "Remove",
    "Rng",
    "SendDatagram",
    "StartTcpProbe",
    "StreamReceived",
    "TcpProbeFinished",
    "TimerFired",
    "TimerKey",
    "ViewChanged",
]

# With its seal (30 bytes, `sealing`) and IP and UDP headers it has below 1,240: fits every path
# with VXLAN or WireGuard on it without fragments.
DATAGRAM_BYTES_MAX: Final = 1_160
STREAM_MESSAGE_BYTES_MAX: Final = 1_048_576  # one chunk of a full sync


@dataclass(frozen=True, slots=True, order=True)
class Address:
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

    source: Address
    data: bytes


@dataclass(frozen=True, slots=True)
class StreamReceived:
    """One message of a TCP exchange arrived, at most `STREAM_MESSAGE_BYTES_MAX`, not to be trusted.

    The answer to an `OpenStream` has its `stream_id`, from 1. A peer's request has a negative one,
    new each time; it is answered by an `AnswerStream` among the effects of this event, or not.
    """

    source: Address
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
class TcpProbeFinished:
    """The result of a TCP connect probe of `target`, which may be a timeout.

    ANSWERED: its user space sent `data` back on the connection, not to be trusted.
    """

    target: NodeId
    reach: ReachKind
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
class ClockRead:
    """The wall-clock time in Unix seconds; read every minute.

    Only the order of probes depends on it; with a wrong clock they come at uneven times.
    """

    unix_s: float


@dataclass(frozen=True, slots=True)
class Join:
    """Command: make contact with these addresses.

    Repeated by the core until one of them answers.
    """

    seeds: tuple[Address, ...]


@dataclass(frozen=True, slots=True)
class Leave:
    """Command: announce to the peers that this node is leaving."""


@dataclass(frozen=True, slots=True)
class PublishFact:
    """Command: publish a value of this node's own fact, or None to delete it.

    Unchanged values cost nothing. One beyond the limits gives a `FactRefused`.
    """

    name: str
    value: bytes | None


@dataclass(frozen=True, slots=True)
class Remove:
    """Command: an operator removed these members permanently; they cannot rejoin."""

    node_ids: tuple[NodeId, ...]


Event: TypeAlias = (
    DatagramReceived
    | StreamReceived
    | TimerFired
    | TcpProbeFinished
    | EchoRepliesStopped
    | LoopLagged
    | ClockRead
    | Join
    | Leave
    | PublishFact
    | Remove
)


# Effects: what the core asks of the driver.


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Send one datagram of at most `DATAGRAM_BYTES_MAX`; a failure to send is a loss."""

    to: Address
    data: bytes


@dataclass(frozen=True, slots=True)
class OpenStream:
    """Connect, send one message, and pass the answer back as `StreamReceived` with this id.

    Within `deadline_s` seconds; else nothing comes back.
    """

    to: Address
    stream_id: int
    data: bytes
    deadline_s: float


@dataclass(frozen=True, slots=True)
class AnswerStream:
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
    `deadline_s`.
    """

    target: NodeId
    to: Address
    deadline_s: float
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
    """Facts, or states of members, changed: readers take the newer view (`Core.view`).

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
    """The results of this node's own probes (`Core.evidence`) changed.

    `number` grows with each change.
    """

    number: int


Effect: TypeAlias = (
    SendDatagram
    | OpenStream
    | AnswerStream
    | ArmTimer
    | StartTcpProbe
    | MemberChanged
    | EvidenceChanged
    | FactRefused
    | ViewChanged
)


@dataclass(slots=True)
class Counts:
    """A core's counters since its start; `Core.counted` returns them by name.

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


class Core(Protocol):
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

    def neighbour(self) -> Member | None:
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

    def is_spreading(self, name: str) -> bool:
        """Return whether a fact of this node is still queued for its initial broadcast.

        An empty name refers to the node's own state, that is, its leave announcement.
        """
        ...

    def sizes(self) -> dict[str, tuple[int, int]]:
        """Return the size of each part of the state, and its limit."""
        ...

    def counted(self) -> dict[str, int]:
        """Return the counters since the start, by name; for metrics."""
        ...
