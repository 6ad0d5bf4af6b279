"""Synchronises two nodes whose gossip state differs (anti-entropy).

Every ping and ack carries a digest. If digests differ for a while, a sync narrows the difference
down in three steps. Each step is one or a few self-contained datagrams, which may be lost:

1. `SyncBuckets`: our digest of each of 64 buckets of members.
2. `SyncMembers`: the peer lists its members in each bucket that differs, with digests of facts.
3. `SyncFacts`: the facts that it has of the nodes whose digests differ.

The receiver of a list sends the entries that are missing or outdated in it. Unless the list was
itself a response, it also sends its own list of the same range, so that the peer can do the same.
Each list states the range (of ids or name hashes) that it covers, so one datagram is enough to
detect missing entries.

A member that is dead here but present at the peer is reported without an accuser. The peer treats
that as a *suspicion* unless it knows an accuser itself, and the member is pinged
(`SyncReply.members_to_recheck`). This is because after a partition each side considers the other's
members dead.

A node that would have to send more than 8 kB sends `PullRequired`, and the peer pulls the data over
TCP in chunks: `PullRequest` lists what it has, `PullResponse` carries the rest. A joining node does
the same. Pulled facts are not broadcast again.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from dray.model import Fact, FactKey, FactVersion, Member, MemberState
from dray.names import NodeId
from dray.node.gossip.core.facts.store import FactStore, fact_name_hash
from dray.node.gossip.core.interface import GossipAddress, OpenStream, Rng
from dray.node.gossip.core.protocol.outbox import Outbox, pack_items
from dray.node.gossip.core.wire.datagrams import encode_fact_fragment, encode_rumour
from dray.node.gossip.core.wire.messages import (
    DIGEST_BUCKET_COUNT,
    FRAGMENT_BYTES_MAX,
    PULL_ENTRIES_MAX,
    FactFragment,
    FactRange,
    MemberEntry,
    Message,
    PiggybackOnly,
    Ping,
    PullRequest,
    PullRequired,
    PullResponse,
    SyncBuckets,
    SyncFacts,
    SyncMembers,
)
from dray.node.gossip.core.wire.rumours import Rumour, is_present, rumour_from_member

PULL_TIMER: Final = "pull"
REPLY_DATAGRAMS_MAX: Final = 16  # sent in answer to one datagram of a sync; the rest waits
PULL_THRESHOLD_BYTES: Final = 8_192  # more than this goes by stream
STARVED_SYNC_PERIOD_FACTOR: Final = 5  # while many facts change, a sync takes dozens of datagrams
RECHECK_PINGS_MAX: Final = 16  # members asked after one datagram of a sync
PULL_CHUNKS_MAX: Final = 1_024  # of one pull: far above 1,000 nodes of 64 KiB
MEMBERS_PER_LIST_MAX: Final = 26  # 37 bytes each: fits a datagram with the longest sender
FACTS_PER_LIST_MAX: Final = 48  # 18 bytes each at most
RANGE_HEADER_BYTES: Final = 48  # what a range takes before its entries
LIST_CAPACITY_BYTES: Final = 980
FACT_ENTRY_BYTES_MAX: Final = 18
HASH_MAX: Final = 2**64 - 1
PULL_CHUNK_BYTES: Final = 65_536  # a chunk of a pull ends with the node that fills it: below 110 kB

PARTIAL_FACTS_MAX: Final = 64  # facts in reassembly; beyond it the oldest is dropped


@dataclass(slots=True)
class _PullProgress:
    """A pull under way."""

    stream_id: int
    source: GossipAddress
    chunks_requested: int = 0


class AntiEntropy:
    """Decides when one core syncs with a peer, and answers the steps of syncs."""

    def __init__(self, out: Outbox, rng: Rng) -> None:
        self._outbox = out
        self._parameters = out.parameters
        self._store = out.store
        self._rng = rng
        self._counters = out.counters
        self._digests_matched_at_s = self._last_sync_at_s = float("-inf")
        self._active_pull: _PullProgress | None = None
        self._last_stream_id = 0
        self.has_pulled = False  # a peer's whole state

    def on_peer_digest(
        self, digest: int, source: GossipAddress, now_s: float, *, is_back: bool, is_starved: bool
    ) -> None:
        """Begin a sync when a peer's digest has differed for a while, and not too often.

        `is_back`: the peer was away until now, so the difference is old.
        `is_starved`: this node is short of CPU time.
        """
        if digest == self._store.digest:
            self._digests_matched_at_s = now_s
            return
        is_persistent = (
            is_back or now_s - self._digests_matched_at_s > self._parameters.sync_after_mismatch_s
        )
        period_s = self._parameters.sync_period_s
        # News is on its way: most of it will arrive.
        if len(self._outbox.broadcast_queue) and not is_back:
            period_s = max(period_s, self._parameters.sync_period_while_busy_s)
            period_s *= STARVED_SYNC_PERIOD_FACTOR if is_starved else 1
        if is_persistent and now_s - self._last_sync_at_s >= period_s:
            self._last_sync_at_s = now_s
            self._counters.syncs += 1
            self._outbox.send(source, SyncBuckets(tuple(self._store.bucket_digests)))

    def on_message(
        self, message: SyncBuckets | SyncMembers | SyncFacts, source: GossipAddress
    ) -> None:
        """Answer one step of a sync."""
        match message:
            case SyncBuckets():
                first = self._rng.randrange(DIGEST_BUCKET_COUNT)
                lists = respond_to_bucket_digests(self._store, message, first)
                self._send_reply(
                    source, SyncReply(messages=list(islice(lists, REPLY_DATAGRAMS_MAX)))
                )
            case SyncMembers():
                self._send_reply(source, respond_to_member_list(self._store, message))
            case SyncFacts():
                self._send_reply(source, respond_to_fact_list(self._store, message))

    def _send_reply(self, to: GossipAddress, reply: SyncReply) -> None:
        """Send a reply, or as much of it as one datagram may cause."""
        groups: list[list[bytes]] = []
        if sum(map(len, reply.items)) > PULL_THRESHOLD_BYTES:
            self._outbox.send(to, PullRequired())
        else:
            groups = list(pack_items(reply.items, self._outbox.payload_bytes_max()))
        for group in groups[:REPLY_DATAGRAMS_MAX]:
            self._outbox.send(to, PiggybackOnly(), group)
        messages: list[Message] = reply.messages[: REPLY_DATAGRAMS_MAX - len(groups)]
        for message in messages:
            self._outbox.send(to, message)
        for node_id in reply.members_to_recheck[:RECHECK_PINGS_MAX]:
            member = self._store.member(node_id)
            if member is not None:
                self._outbox.send_to_member(member, Ping(self._outbox.next_sequence(), node_id))

    # ---- streams

    def start_pull(self, source: GossipAddress, now_s: float) -> None:
        """Start pulling all missing state, unless a pull is in progress."""
        if self._active_pull is None:
            self._counters.pulls += 1
            self._request_pull_chunk(_PullProgress(0, source), None, now_s)

    def on_pull_timeout(self) -> None:
        """Give up a pull; the next digest that differs starts another."""
        self._active_pull = None

    def on_pull_request(self, stream_id: int, message: PullRequest) -> None:
        """Answer a peer's pull with one chunk."""
        answer, items = respond_to_pull(self._store, message)
        self._outbox.send_stream_response(stream_id, answer, items)

    def on_pull_response(self, stream_id: int, answer: PullResponse, now_s: float) -> None:
        """Ask for the next chunk after one has arrived."""
        pull = self._active_pull
        if pull is None or pull.stream_id != stream_id:
            return
        self._active_pull = None
        self._outbox.timers.disarm(PULL_TIMER)
        if answer.until_node_id is None:
            self.has_pulled = True
        elif pull.chunks_requested < PULL_CHUNKS_MAX:
            self._request_pull_chunk(pull, answer.until_node_id, now_s)

    def is_awaiting_stream(self, stream_id: int) -> bool:
        """Return whether an answer with this id was asked for."""
        return self._active_pull is not None and self._active_pull.stream_id == stream_id

    def _request_pull_chunk(self, pull: _PullProgress, after: NodeId | None, now_s: float) -> None:
        self._last_stream_id += 1
        self._active_pull = _PullProgress(
            self._last_stream_id, pull.source, pull.chunks_requested + 1
        )
        data = self._outbox.encode_message(build_pull_request(self._store, after))
        timeout_s = self._parameters.pull_timeout_s
        self._outbox.add_effect(OpenStream(pull.source, self._last_stream_id, data, timeout_s))
        self._outbox.arm_timer(PULL_TIMER, "", now_s + timeout_s)


# ---- computing the peer's missing state: pure functions of the store


@dataclass(slots=True)
class SyncReply:
    """The response to a sync step: items for the peer, and lists that request more.

    `members_to_recheck`: members that are dead here and present there.
    """

    items: list[bytes] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    members_to_recheck: list[NodeId] = field(default_factory=list)


def respond_to_bucket_digests(
    store: FactStore, message: SyncBuckets, first: int
) -> Iterator[Message]:
    """Yield our lists of the buckets that differ, beginning at bucket `first`.

    The caller sends as many as it may; with a new `first` each time every bucket has its turn.
    """
    for step in range(DIGEST_BUCKET_COUNT):
        bucket = (first + step) % DIGEST_BUCKET_COUNT
        if message.digests[bucket] != store.bucket_digests[bucket]:
            yield from _build_member_lists(store, bucket, _list_present_members(store, bucket))


def respond_to_member_list(store: FactStore, message: SyncMembers) -> SyncReply:
    """Return the entries missing from a peer's member list, and our lists for comparison."""
    reply = SyncReply()
    theirs = {entry.node_id: entry for entry in message.entries}
    ours = [
        member
        for member in _list_present_members(store, message.bucket)
        if (message.after_node_id is None or member.node_id > message.after_node_id)
        and (message.until_node_id is None or member.node_id <= message.until_node_id)
    ]
    differing: list[NodeId] = []
    is_different = False
    for member in ours:
        entry = theirs.get(member.node_id)
        if entry is None or (entry.boot_number, entry.incarnation) != (
            member.life,
            member.incarnation,
        ):
            is_different = True
            if entry is None or (entry.boot_number, entry.incarnation) < (
                member.life,
                member.incarnation,
            ):
                reply.items.append(encode_rumour(rumour_from_member(member, as_alive=True)))
        if entry is None or entry.facts_digest != store.get_node_facts(member.node_id).digest:
            differing.append(member.node_id)
    for node_id in theirs.keys() - {member.node_id for member in ours}:
        is_different = True
        known = store.member(node_id)
        if known is not None:  # dead or left here, alive there
            reply.items.append(encode_rumour(_make_gone_rumour(known)))
            if known.state is MemberState.DEAD:
                reply.members_to_recheck.append(node_id)
    reply.members_to_recheck.sort()
    reply.items.sort()
    if is_different and not message.is_response:
        reply.messages += _list_members_in_range(store, message, ours)
    reply.messages += build_fact_lists(store, differing)
    return reply


def respond_to_fact_list(store: FactStore, message: SyncFacts) -> SyncReply:
    """Return the facts that the sender of a list lacks, and our own lists of the same ranges."""
    reply = SyncReply()
    for part in message.ranges:
        facts = store.get_node_facts(part.node_id)
        theirs = (
            dict(part.name_hashes_and_versions) if part.boot_number == facts.boot_number else {}
        )
        ours = {
            key: fact
            for key, fact in ((fact_name_hash(name), fact) for name, fact in facts.facts.items())
            if part.min_name_hash <= key <= part.max_name_hash
        }
        live_versions = {
            key: fact.version.version for key, fact in ours.items() if fact.value is not None
        }
        if part.boot_number <= facts.boot_number:
            for key, fact in sorted(ours.items()):
                version = theirs.get(key)
                is_lacking = (
                    fact.value is not None if version is None else version < fact.version.version
                )
                if is_lacking:
                    reply.items += fragment_fact(fact)
        if not message.is_response and (
            part.boot_number > facts.boot_number or live_versions != theirs
        ):
            entries = sorted(live_versions.items())
            local_ranges = _split_ranges(
                part.node_id,
                max(1, facts.boot_number),
                entries,
                part.min_name_hash,
                part.max_name_hash,
            )
            reply.messages += [SyncFacts((range_,), is_response=True) for range_ in local_ranges]
    return reply


def build_pull_request(store: FactStore, after: NodeId | None) -> PullRequest:
    """Return the request for everything that we lack of the members above `after`."""
    present = [m for m in _list_present_members(store) if after is None or m.node_id > after]
    return PullRequest(
        after, tuple(_make_member_entry(store, member) for member in present[:PULL_ENTRIES_MAX])
    )


def respond_to_pull(store: FactStore, message: PullRequest) -> tuple[PullResponse, list[bytes]]:
    """Return one chunk of the state that a pulling peer lacks, and the last id it covers."""
    theirs = {entry.node_id: entry for entry in message.entries}
    items: list[bytes] = []
    size_bytes = 0
    for member in _list_present_members(store):
        if message.after_node_id is not None and member.node_id <= message.after_node_id:
            continue
        entry = theirs.get(member.node_id)
        added: list[bytes] = []
        if entry is None or (entry.boot_number, entry.incarnation) < (
            member.life,
            member.incarnation,
        ):
            added.append(encode_rumour(rumour_from_member(member, as_alive=True)))
        facts = store.get_node_facts(member.node_id)
        if facts.facts and (entry is None or entry.facts_digest != facts.digest):
            for fact in facts.facts.values():
                added += fragment_fact(fact)
        items += added
        size_bytes += sum(map(len, added))
        if size_bytes >= PULL_CHUNK_BYTES:
            return PullResponse(member.node_id), items
    return PullResponse(None), items


def _make_gone_rumour(known: Member) -> Rumour:
    """Return the rumour for a peer that lists a member which is dead or has left here."""
    rumour = rumour_from_member(known)
    if known.state is not MemberState.DEAD:
        return rumour
    return dataclasses.replace(rumour, accuser=None)


def build_fact_lists(store: FactStore, node_ids: Sequence[NodeId]) -> Iterator[SyncFacts]:
    """Yield lists of our facts of some members, several members to a datagram where they fit."""
    ranges: list[FactRange] = []
    remaining_bytes = LIST_CAPACITY_BYTES
    for node_id in node_ids:
        member = store.member(node_id)
        assert member is not None, "lists are made of members"
        facts = store.get_node_facts(node_id)
        entries = sorted(
            (fact_name_hash(name), fact.version.version)
            for name, fact in facts.facts.items()
            if fact.value is not None
        )
        for part in _split_ranges(node_id, facts.boot_number or member.life, entries, 0, HASH_MAX):
            size = RANGE_HEADER_BYTES + FACT_ENTRY_BYTES_MAX * len(part.name_hashes_and_versions)
            if size > remaining_bytes and ranges:
                yield SyncFacts(tuple(ranges), is_response=False)
                ranges, remaining_bytes = [], LIST_CAPACITY_BYTES
            ranges.append(part)
            remaining_bytes -= size
    if ranges:
        yield SyncFacts(tuple(ranges), is_response=False)


def _list_present_members(store: FactStore, bucket: int | None = None) -> list[Member]:
    node_ids = store if bucket is None else store.node_ids_by_bucket[bucket]
    members = map(store.member, sorted(node_ids))
    return [member for member in members if member is not None and is_present(member)]


def _make_member_entry(store: FactStore, member: Member) -> MemberEntry:
    digest = store.get_node_facts(member.node_id).digest
    return MemberEntry(member.node_id, member.life, member.incarnation, digest)


def _build_member_lists(
    store: FactStore, bucket: int, members: list[Member]
) -> Iterator[SyncMembers]:
    """Yield lists that together cover the bucket, also when it is empty."""
    after: NodeId | None = None
    for start in range(0, max(1, len(members)), MEMBERS_PER_LIST_MAX):
        part = members[start : start + MEMBERS_PER_LIST_MAX]
        is_last = start + MEMBERS_PER_LIST_MAX >= len(members)
        until = None if is_last else part[-1].node_id
        entries = tuple(_make_member_entry(store, member) for member in part)
        yield SyncMembers(bucket, after, until, entries, is_response=False)
        after = until


def _list_members_in_range(
    store: FactStore, message: SyncMembers, ours: list[Member]
) -> Iterator[SyncMembers]:
    """Yield our own lists of the range that a list covered."""
    after = message.after_node_id
    for start in range(0, max(1, len(ours)), MEMBERS_PER_LIST_MAX):
        part = ours[start : start + MEMBERS_PER_LIST_MAX]
        is_last = start + MEMBERS_PER_LIST_MAX >= len(ours)
        until = message.until_node_id if is_last else part[-1].node_id
        entries = tuple(_make_member_entry(store, member) for member in part)
        yield SyncMembers(message.bucket, after, until, entries, is_response=True)
        after = until


def _split_ranges(
    node_id: NodeId, life: int, entries: list[tuple[int, int]], low: int, high: int
) -> Iterator[FactRange]:
    """Yield ranges that together cover `low` to `high`, also when there is no entry."""
    for start in range(0, max(1, len(entries)), FACTS_PER_LIST_MAX):
        part = entries[start : start + FACTS_PER_LIST_MAX]
        is_last = start + FACTS_PER_LIST_MAX >= len(entries)
        end = high if is_last else part[-1][0]
        yield FactRange(node_id, life, low, end, tuple(part))
        low = end + 1


def fragment_fact(fact: Fact) -> list[bytes]:
    """Encode a fact as datagram items: one, or several fragments if it is large."""
    if fact.value is None:
        return [encode_fact_fragment(FactFragment(fact.key, fact.version, 0, 1, None))]
    starts = range(0, max(1, len(fact.value)), FRAGMENT_BYTES_MAX)
    return [
        encode_fact_fragment(
            FactFragment(
                fact.key,
                fact.version,
                index,
                len(starts),
                fact.value[start : start + FRAGMENT_BYTES_MAX],
            )
        )
        for index, start in enumerate(starts)
    ]


class FactReassembler:
    """The reassembly buffer for fragmented facts."""

    def __init__(self) -> None:
        self._partial_facts: dict[FactKey, tuple[FactVersion, int, dict[int, bytes]]] = {}

    def __len__(self) -> int:
        return len(self._partial_facts)

    def add(self, piece: FactFragment) -> Fact | None:
        """Take a piece; return the fact when it completes it.

        A piece of a newer version discards the pieces of an older one.
        """
        if piece.data is None or piece.count == 1:
            self._partial_facts.pop(piece.key, None)
            return Fact(piece.key, piece.version, piece.data)
        partial = self._partial_facts.get(piece.key)
        if partial is not None and partial[0] > piece.version:
            return None
        if partial is None or partial[:2] != (piece.version, piece.count):
            self._partial_facts.pop(piece.key, None)
            if len(self._partial_facts) >= PARTIAL_FACTS_MAX:
                del self._partial_facts[next(iter(self._partial_facts))]
            partial = (piece.version, piece.count, {})
            self._partial_facts[piece.key] = partial
        parts = partial[2]
        parts[piece.index] = piece.data
        if len(parts) < piece.count:
            return None
        del self._partial_facts[piece.key]
        return Fact(piece.key, piece.version, b"".join(parts[i] for i in range(piece.count)))
