"""Defines the message types of the gossip protocol.

`datagrams` encodes them. A datagram carries one message, the digest of its sender's state, and
piggybacked items (membership updates and fragments of facts).
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.model import MEMBERS_MAX, FactKey, FactVersion
from dray.names import ClusterId, NodeId
from dray.node.gossip.core.interface import Address
from dray.node.gossip.core.members.rumours import Rumour

__all__ = [
    "BUCKETS",
    "PIECES_MAX",
    "PIECE_BYTES_MAX",
    "PULL_ENTRIES_MAX",
    "Ack",
    "Datagram",
    "FactPiece",
    "FactRange",
    "Gossip",
    "MemberEntry",
    "Message",
    "Nack",
    "Ping",
    "PingRequest",
    "Pull",
    "PullRequired",
    "PullResponse",
    "Sender",
    "SyncBuckets",
    "SyncFacts",
    "SyncMembers",
    "Verify",
    "WrongTarget",
    "cluster_tag",
]

BUCKETS: Final = 64  # member ids by their top 6 bits
PIECE_BYTES_MAX: Final = 800  # of a fact's value; with the longest name and header it fits
PIECES_MAX: Final = 32  # 25,600 bytes: above the limit of one value
PULL_ENTRIES_MAX: Final = MEMBERS_MAX + MEMBERS_MAX // 4


@dataclass(frozen=True, slots=True)
class Sender:
    """The sender of a datagram, which makes it known and refutes older rumours about it."""

    node_id: NodeId
    life: int
    incarnation: int
    name: str
    address: Address


@dataclass(frozen=True, slots=True)
class Ping:
    """A direct probe, answered by an `Ack` with the same sequence.

    `target` is the member it is meant for; None: any node at this address (a seed). Another member
    answers `WrongTarget`.
    """

    sequence: int
    target: NodeId | None


@dataclass(frozen=True, slots=True)
class Ack:
    """The response to a `Ping`; with `about`, a helper's report that this member responded.

    `life` and `incarnation` are then those that the member gave to the helper.
    """

    sequence: int
    about: NodeId | None = None
    life: int = 0
    incarnation: int = 0


@dataclass(frozen=True, slots=True)
class PingRequest:
    """A request to probe `target` at `address` and relay its ack with this sequence."""

    sequence: int
    target: NodeId
    address: Address


@dataclass(frozen=True, slots=True)
class Nack:
    """A helper's report that the target of a `PingRequest` has not responded."""

    sequence: int


@dataclass(frozen=True, slots=True)
class WrongTarget:
    """The response to a `Ping` for another member: a different node now has this address."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Verify:
    """A request to a witness to probe a suspected member immediately."""

    target: NodeId
    life: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class PullRequired:
    """Tells a peer that it lacks too much state for datagrams and should pull over TCP."""


@dataclass(frozen=True, slots=True)
class Gossip:
    """A message that only carries piggybacked items."""


@dataclass(frozen=True, slots=True)
class SyncBuckets:
    """First step of a sync: a digest of each bucket of members and their facts."""

    digests: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """One present member as the sender knows it, and the digest of its facts there."""

    node_id: NodeId
    life: int
    incarnation: int
    facts_digest: int


@dataclass(frozen=True, slots=True)
class SyncMembers:
    """Second step: all present members of a bucket whose id is above `after` and up to `until`.

    None stands for no bound. `is_answer`: sent in reply to such a list, and not to be replied to
    with another.
    """

    bucket: int
    after: NodeId | None
    until: NodeId | None
    entries: tuple[MemberEntry, ...]
    is_answer: bool


@dataclass(frozen=True, slots=True)
class FactRange:
    """All facts of one node whose hash is `low` to `high`: (hash, version), by hash. No deleted."""

    node_id: NodeId
    life: int
    low: int
    high: int
    entries: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class SyncFacts:
    """Third step: which facts the sender has of some nodes. `is_answer` as in `SyncMembers`."""

    ranges: tuple[FactRange, ...]
    is_answer: bool


@dataclass(frozen=True, slots=True)
class Pull:
    """A TCP request for the missing state of the members whose id is above `after`.

    `entries`: all present ones there that I know, at most `PULL_ENTRIES_MAX`; none at a join.
    """

    after: NodeId | None
    entries: tuple[MemberEntry, ...]


@dataclass(frozen=True, slots=True)
class PullResponse:
    """One chunk of a pull, covering the members up to `until`; None marks the last chunk."""

    until: NodeId | None


@dataclass(frozen=True, slots=True)
class FactPiece:
    """One piece of a fact, `index` of `count`; a fact that fits has one.

    `data` None: the fact is deleted (then `count` is 1).
    """

    key: FactKey
    version: FactVersion
    index: int
    count: int
    data: bytes | None


Message: TypeAlias = (
    Ping
    | Ack
    | PingRequest
    | Nack
    | WrongTarget
    | Verify
    | Gossip
    | PullRequired
    | SyncBuckets
    | SyncMembers
    | SyncFacts
    | Pull
    | PullResponse
)


@dataclass(frozen=True, slots=True)
class Datagram:
    """A decoded datagram. `items` are in the order of the wire."""

    cluster_tag: bytes
    sender: Sender
    digest: int
    message: Message
    items: tuple[Rumour | FactPiece, ...]


def cluster_tag(cluster_id: ClusterId) -> bytes:
    """Return the 8-byte tag that identifies a cluster's datagrams; others are dropped."""
    return hashlib.blake2b(cluster_id.encode(), digest_size=8).digest()
