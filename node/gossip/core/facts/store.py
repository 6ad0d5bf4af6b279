"""Stores this node's copy of the gossip state (members and facts) and merges updates into it.

A fact is a versioned key-value pair that one node publishes. `FactStore` produces immutable
`FactStoreView`s, which DNS, the network and the reports to the leader read. Views share unchanged
data.

Merge rules, where `boot_number` is the boot number of the publishing daemon:

- The value with the greater (life, version) wins. Different values with the same version, which a
  correct node never writes, are ordered by their bytes, so all nodes choose the same one.
- A fact from a newer boot deletes all of that node's facts from older boots; one from an older
  boot is rejected. So merging is commutative, associative and idempotent.
- A deleted fact leaves a tombstone, which expires. If a copy outlives the tombstone, the fact's
  owner deletes it again on receiving that copy (`LocalFactPublisher`).
- Facts of non-members are rejected; forgetting a member deletes its facts.

Digests: each present member contributes a 64-bit hash of itself and its facts (without tombstones).
They are combined by xor, so each change updates a digest in constant time.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import hashlib
from bisect import bisect_right
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Final

from dray.model import (
    FACTS_BYTES_MAX,
    EndpointView,
    Fact,
    FactKey,
    FactVersion,
    Member,
    MemberState,
    NodeEndpoints,
    ServiceFacts,
    ServiceKey,
)
from dray.names import NodeId, id_bytes
from dray.node.core.usable_endpoints import is_ready, keeps_ready_endpoints
from dray.node.gossip.core.facts.packing import (
    FACT_VALUE_BYTES_MAX,
    ZONE_FACT_NAME,
    decode_service_facts,
    parse_preference_fact_name,
    parse_service_fact_name,
    preference_fact_name,
)
from dray.node.gossip.core.wire.binary import CODEC_CACHE_SIZE, MalformedData
from dray.node.gossip.core.wire.messages import DIGEST_BUCKET_COUNT, FACT_NAME_BYTES_MAX
from dray.node.gossip.core.wire.rumours import is_daemon_down, is_present, rumour_precedence
from dray.utils.sharded_map import ShardedMap, ShardedMapView

HISTORY_SERVICES_MAX: Final = 4_096  # different services that `changed_since` surely reaches back
TOMBSTONES_PER_NODE_MAX: Final = 512  # of one node; the oldest go first
# A receiver takes twice what a node may publish: an addition can arrive before the deletion that
# made room for it.
RECEIVED_FACT_BYTES_PER_NODE_MAX: Final = 2 * FACTS_BYTES_MAX
MAP_SHARDS: Final = 64
FACTS_PER_NODE_MAX: Final = 2_048  # without tombstones; as many as fit at 32 bytes each

_ServiceFactsByNode = dict[NodeId, ServiceFacts]
_PRESENT_RANK: Final = 3
_GONE_STATES: Final = (MemberState.DEAD, MemberState.LEFT)
_get_identity_and_state: Final = attrgetter("name", "address", "gossip_port", "life", "state")


class MergeResult(enum.Enum):
    """The result of merging a fact."""

    TAKEN = 1
    KNOWN = 2
    """The same value, or a newer one, was known."""
    REFUSED = 3
    """The fact exceeds a limit, or its node is not a member."""


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """All facts of one node.

    Attributes:
        boot_number: Life that they are of; 0: none were seen.
        facts: By name; with tombstones.
        digest: Xor of the hashes of the living ones.
        size_bytes: Names and values of the living ones.
        live_fact_count: How many are not tombstones.
    """

    boot_number: int
    facts: dict[str, Fact]
    digest: int
    size_bytes: int
    live_fact_count: int


NO_FACTS: Final = NodeFacts(0, {}, 0, 0, 0)


@functools.lru_cache(CODEC_CACHE_SIZE)
def digest_bucket_of(node_id: NodeId) -> int:
    """Return the digest bucket of a member."""
    return id_bytes(node_id)[0] * DIGEST_BUCKET_COUNT // 256


@functools.lru_cache(CODEC_CACHE_SIZE)
def fact_name_hash(name: str) -> int:
    """Return the 64-bit hash by which a sync names a fact of a given node."""
    return _hash64(name.encode())


def fact_hash(fact: Fact) -> int:
    """Return what a living fact contributes to its node's digest."""
    return _hash64(
        fact.key.node_id.encode(),
        fact.key.name.encode(),
        b"%d.%d" % (fact.version.life, fact.version.version),
        fact.value or b"",
    )


def fact_size_bytes(name: str, value: bytes) -> int:
    """Return what a fact counts towards `FACTS_BYTES_MAX`."""
    return len(name.encode()) + len(value)


def _member_hash(member: Member) -> int:
    return _member_version_hash(member.node_id, member.life, member.incarnation)


@functools.lru_cache(CODEC_CACHE_SIZE)
def _member_version_hash(node_id: NodeId, life: int, incarnation: int) -> int:
    return _hash64(node_id.encode(), b"%d.%d" % (life, incarnation))


def _hash64(*parts: bytes) -> int:
    data = b"".join([b"%d:%b" % (len(part), part) for part in parts])
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big")


def _fact_precedence(fact: Fact) -> tuple[FactVersion, bool, bytes]:
    return (fact.version, fact.value is None, fact.value or b"")


@dataclass(frozen=True, slots=True)
class FactStoreView:
    """An immutable snapshot of the store; implements `FactView`.

    `_history` has the changed services with their sequences, oldest first, and is complete from
    `_history_start_sequence` on. Views share it with the store, which only appends to it; the first
    `_history_length` entries are this view's.
    Endpoints are cached, because the DNS server and the load balancer ask for the same ones.
    """

    _sequence: int
    members_sequence: int
    _members: ShardedMapView[NodeId, Member]
    _facts: ShardedMapView[NodeId, NodeFacts]
    _services: ShardedMapView[ServiceKey, _ServiceFactsByNode]
    _history: list[tuple[ServiceKey, int]] = dataclasses.field(compare=False, repr=False)
    _history_length: int
    _history_start_sequence: int
    _only_adds_after_sequence: int
    _own_id: NodeId | None = None
    _endpoints_cache: dict[ServiceKey, tuple[EndpointView, ...]] = dataclasses.field(
        default_factory=dict, compare=False, repr=False
    )

    @property
    def sequence(self) -> int:
        """Number of the view on this node."""
        return self._sequence

    def members(self) -> Iterator[Member]:
        """Yield every known member by node id. O(members log members)."""
        return iter(sorted(_iter_members(self._members), key=attrgetter("node_id")))

    def member(self, node_id: NodeId) -> Member | None:
        """Return one member, or None."""
        return self._members.get(node_id)

    def services(self) -> Iterator[ServiceKey]:
        """Yield the services that any node publishes, in order."""
        yield from sorted(self._services)

    def service(self, service: ServiceKey) -> ServiceFacts | None:
        """Return a service's facts merged over all nodes, or None."""
        settings = self.service_settings(service)
        endpoints = tuple(view.endpoint for view in self.endpoints(service))
        return settings and dataclasses.replace(settings, endpoints=endpoints)

    def service_settings(self, service: ServiceKey) -> ServiceFacts | None:
        """Return `service` without its endpoints."""
        published = self._services.get(service)
        if published is None:
            return None
        best: ServiceFacts | None = None
        best_rank = (0, 0)
        for node_id in sorted(published):
            facts = published[node_id]
            if best_rank >= (_PRESENT_RANK, facts.service_revision):
                continue
            rank = (self._rank_publisher(node_id, facts), facts.service_revision)
            if best is None or rank > best_rank:
                best, best_rank = facts, rank
        assert best is not None, "a service is listed while a node publishes it"
        return dataclasses.replace(best, endpoints=())

    def _rank_publisher(self, node_id: NodeId, facts: ServiceFacts) -> int:
        """Rank a node for a service's settings; with revision 0, its tasks of it have stopped."""
        if (member := self._members.get(node_id)) is None:
            return 0
        if member.state not in _GONE_STATES:
            return _PRESENT_RANK if facts.service_revision else 1
        return 2 if is_daemon_down(member) else 0  # its containers still run

    def endpoints(self, service: ServiceKey) -> tuple[EndpointView, ...]:
        """Return all known endpoints of a service by (slot, node id, task id)."""
        known = self._endpoints_cache.get(service)
        if known is not None:
            return known
        views: list[EndpointView] = []
        for node_id, node in self.endpoints_by_node(service).items():
            views += [EndpointView(endpoint, node_id, *node[1:]) for endpoint in node.endpoints]
        views.sort(key=lambda e: (e.endpoint.slot.slot, e.node_id, e.endpoint.task_id))
        self._endpoints_cache[service] = tuple(views)
        return self._endpoints_cache[service]

    def endpoints_by_node(self, service: ServiceKey) -> dict[NodeId, NodeEndpoints]:
        """Return a service's endpoints by the node that publishes them."""
        by_node: dict[NodeId, NodeEndpoints] = {}
        own_zone = self._find_zone(self._own_id) if self._own_id else None
        preference = preference_fact_name(service)
        for node_id, facts in (self._services.get(service) or {}).items():
            member = self._members.get(node_id)
            assert member is not None, "only members have facts"
            is_preferred = (
                own_zone is not None
                and preference in (self._facts.get(node_id) or NO_FACTS).facts  # seldom, and quick
                and self.fact(FactKey(node_id, preference)) is not None
                and self._find_zone(node_id) == own_zone
            )
            by_node[node_id] = NodeEndpoints(
                facts.endpoints, member.state, is_daemon_down(member), is_preferred
            )
        return by_node

    def _find_zone(self, node_id: NodeId) -> bytes | None:
        fact = self.fact(FactKey(node_id, ZONE_FACT_NAME))
        return fact.value if fact is not None else None

    def fact(self, key: FactKey) -> Fact | None:
        """Return one fact, or None if it is unknown or deleted."""
        fact = (self._facts.get(key.node_id) or NO_FACTS).facts.get(key.name)
        return fact if fact is not None and fact.value is not None else None

    def get_facts_boot_number(self, node_id: NodeId) -> int:
        """Return the boot that a node's facts are from; it may be newer than its member's."""
        return (self._facts.get(node_id) or NO_FACTS).boot_number

    def changed_since(self, sequence: int) -> frozenset[ServiceKey] | None:
        """Return the services that changed after view `sequence`; None means possibly all."""
        if sequence < self._history_start_sequence or sequence > self._sequence:
            return None
        first = bisect_right(self._history, sequence, hi=self._history_length, key=itemgetter(1))
        return frozenset(service for service, _ in self._history[first : self._history_length])

    def only_adds_since(self, sequence: int) -> bool:
        """Return whether services changed after view `sequence`, and only by additions."""
        oldest = max(self._history_start_sequence, self._only_adds_after_sequence)
        length = self._history_length
        return length > 0 and oldest <= sequence < self._history[length - 1][1]


def _iter_members(members: ShardedMapView[NodeId, Member]) -> Iterator[Member]:
    return chain.from_iterable(map(dict.values, members.parts))


def _new_sharded_map[K: Hashable, V]() -> ShardedMap[K, V]:
    """Return a map for the 1,000 members that gossip is built for."""
    return ShardedMap(parts=MAP_SHARDS, number_of=hash, written_keys_max=0)


class FactStore:
    """The mutable store of members and facts."""

    def __init__(self, first_sequence: int = 0, own_id: NodeId | None = None) -> None:
        """Make an empty store.

        Args:
            first_sequence: Number of its first view: above those of a store that it replaces.
            own_id: The node whose zone decides which endpoints are preferred; None: none are.
        """
        self._own_id = own_id
        self._members: ShardedMap[NodeId, Member] = _new_sharded_map()
        self._facts: ShardedMap[NodeId, NodeFacts] = _new_sharded_map()
        self._services: ShardedMap[ServiceKey, _ServiceFactsByNode] = _new_sharded_map()
        self._history: list[tuple[ServiceKey, int]] = []
        self._history_start_sequence = first_sequence
        self._only_adds_after_sequence = first_sequence
        self._sequence = self._members_sequence = first_sequence
        self._view: FactStoreView | None = None
        self._changed_keys: set[FactKey] = set()
        self._tombstone_times_s: dict[FactKey, float] = {}
        self.bucket_digests: list[int] = [0] * DIGEST_BUCKET_COUNT
        self.digest = 0  # the xor of them all
        self.node_ids_by_bucket: list[frozenset[NodeId]] = [frozenset()] * DIGEST_BUCKET_COUNT
        self.undecodable_fact_count = 0

    # ---- reading

    def view(self) -> FactStoreView:
        """Return the current view; it is the same object until something changes."""
        if self._view is None:
            self._view = FactStoreView(
                self._sequence,
                self._members_sequence,
                self._members.view(),
                self._facts.view(),
                self._services.view(),
                self._history,
                len(self._history),
                self._history_start_sequence,
                self._only_adds_after_sequence,
                self._own_id,
            )
        return self._view

    @property
    def sequence(self) -> int:
        """The sequence number of the current view."""
        return self._sequence

    @property
    def tombstone_count(self) -> int:
        """How many deleted facts are still remembered."""
        return len(self._tombstone_times_s)

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._members)

    def member(self, node_id: NodeId) -> Member | None:
        """Return a member, or None."""
        return self._members.get(node_id)

    def list_member_states(self) -> list[MemberState]:
        """Return the state of each member, in no order."""
        return [member.state for member in _iter_members(self._members.view())]

    def get_node_facts(self, node_id: NodeId) -> NodeFacts:
        """Return the facts of a node."""
        return self._facts.get(node_id) or NO_FACTS

    def take_changed_keys(self) -> tuple[FactKey, ...]:
        """Return the facts that changed since this was last asked, in order."""
        keys = tuple(sorted(self._changed_keys, key=attrgetter("node_id", "name")))
        self._changed_keys.clear()
        return keys

    # ---- members

    def copy_state_from(self, other: FactStore) -> None:
        """Take over the members and facts of another store. Nothing is copied."""
        assert not len(self._facts), "facts would be lost"
        self._members = other._members.copy()
        self._facts = other._facts.copy()
        self._services = other._services.copy()
        self.bucket_digests = list(other.bucket_digests)
        self.digest = other.digest
        self.node_ids_by_bucket = list(other.node_ids_by_bucket)
        self._members_sequence += 1
        self._record_change(set())

    def put_member(self, member: Member) -> None:
        """Store a member. If its boot number is newer than that of its facts, delete them."""
        before = self._members.get(member.node_id)
        if before == member:
            return
        changed_services: set[ServiceKey] = set()
        if before is None:
            self.node_ids_by_bucket[digest_bucket_of(member.node_id)] |= {member.node_id}
        elif (before.state, is_daemon_down(before)) != (member.state, is_daemon_down(member)):
            changed_services = self._services_published_by(member.node_id)
        if before is not None and rumour_precedence(before) == rumour_precedence(member):
            self._members.put(member.node_id, member)
        else:
            self._remove_from_digest(before)
            self._members.put(member.node_id, member)
            if self.get_node_facts(member.node_id).boot_number < member.life:
                changed_services |= self._drop_facts(member.node_id)
            self._add_to_digest(member)
        if before is None or _get_identity_and_state(before) != _get_identity_and_state(member):
            self._members_sequence += 1
        self._record_change(changed_services)

    def forget_member(self, node_id: NodeId) -> None:
        """Delete a member and all its facts."""
        member = self._members.get(node_id)
        if member is None:
            return
        self._remove_from_digest(member)
        changed_services = self._drop_facts(node_id)
        self._members.drop(node_id)
        self.node_ids_by_bucket[digest_bucket_of(node_id)] -= {node_id}
        self._members_sequence += 1
        self._record_change(changed_services)

    # ---- facts

    def merge(self, fact: Fact, now_s: float) -> MergeResult:
        """Store a fact if it is newer than the known one. `now_s` timestamps a tombstone."""
        node_id, name = fact.key.node_id, fact.key.name
        member = self._members.get(node_id)
        if member is None or not _is_within_limits(fact):
            return MergeResult.REFUSED
        known = self.get_node_facts(node_id)
        if fact.version.life < max(member.life, known.boot_number):
            return MergeResult.KNOWN
        is_new_boot = fact.version.life > known.boot_number
        old = None if is_new_boot else known.facts.get(name)
        if old is not None and _fact_precedence(old) >= _fact_precedence(fact):
            return MergeResult.KNOWN
        new = _with_fact(NO_FACTS if is_new_boot else known, old, fact)
        if (
            new.size_bytes > RECEIVED_FACT_BYTES_PER_NODE_MAX
            or new.live_fact_count > FACTS_PER_NODE_MAX
        ):
            return MergeResult.REFUSED
        self._update_digest(member, known.digest ^ new.digest)
        changed_services = self._drop_facts(node_id) if is_new_boot else set()
        self._facts.put(node_id, new)
        if is_new_boot or parse_service_fact_name(name) is None:
            self._members_sequence += 1
        indexed, only_adds = self._index_service(fact)
        changed_services |= self._find_services_affected_by_zone(fact.key)
        self._changed_keys.add(fact.key)
        if fact.value is None or (old is not None and old.value is None):
            self._track_tombstone(fact, now_s)
        self._record_change(
            changed_services | indexed, only_adds=only_adds and not changed_services
        )
        return MergeResult.TAKEN

    def drop_tombstones(self, before_s: float) -> None:
        """Forget the deletions that were merged before this time."""
        for key in [key for key, at_s in self._tombstone_times_s.items() if at_s < before_s]:
            self._drop_tombstone(key)

    # ---- internals

    def _add_to_digest(self, member: Member | None) -> None:
        """Add (or, as xor is its own inverse, take away) what a member contributes to a digest."""
        if member is not None:
            facts = self.get_node_facts(member.node_id)
            self._update_digest(member, _member_hash(member) ^ facts.digest)

    _remove_from_digest = _add_to_digest

    def _update_digest(self, member: Member, difference: int) -> None:
        if is_present(member):
            self.bucket_digests[digest_bucket_of(member.node_id)] ^= difference
            self.digest ^= difference

    def _services_published_by(self, node_id: NodeId) -> set[ServiceKey]:
        """Return the services that a node publishes."""
        services: set[ServiceKey] = set()
        for name in self.get_node_facts(node_id).facts:
            service = parse_service_fact_name(name)
            if service is not None and node_id in (self._services.get(service) or {}):
                services.add(service)
        return services

    def _drop_facts(self, node_id: NodeId) -> set[ServiceKey]:
        """Delete all facts of a node; return the services that it published."""
        changed_services = self._services_published_by(node_id)
        for service in changed_services:
            self._set_service_facts(service, node_id, None)
        for fact in self.get_node_facts(node_id).facts.values():
            self._changed_keys.add(fact.key)
            self._tombstone_times_s.pop(fact.key, None)
        self._facts.drop(node_id)
        return changed_services

    def _index_service(self, fact: Fact) -> tuple[set[ServiceKey], bool]:
        """Update the per-service index from a fact.

        Returns:
            The services that changed, and whether the change only added endpoints.
        """
        service = parse_service_fact_name(fact.key.name)
        if service is None:
            return set(), False
        facts = None if fact.value is None else decode_service_facts(service, fact.value)
        if isinstance(facts, MalformedData):
            self.undecodable_fact_count += 1
            facts = None
        published = self._services.get(service) or {}
        if published.get(fact.key.node_id) == facts:
            return set(), False
        only_adds = (
            facts is not None
            and any(
                self._has_ready_endpoint_on(node_id, node_facts)
                for node_id, node_facts in published.items()
            )
            and _keeps_ready_endpoints(published.get(fact.key.node_id), facts)
        )
        self._set_service_facts(service, fact.key.node_id, facts)
        return {service}, only_adds

    def _find_services_affected_by_zone(self, key: FactKey) -> set[ServiceKey]:
        """Return the services whose preferred endpoints may change with a fact."""
        if key.name == ZONE_FACT_NAME:
            is_own = key.node_id == self._own_id
            return set(self._services) if is_own else self._services_published_by(key.node_id)
        service = parse_preference_fact_name(key.name)
        return {service} if service is not None and self._services.get(service) else set()

    def _has_ready_endpoint_on(self, node_id: NodeId, facts: ServiceFacts) -> bool:
        """Return whether a node is alive and has a ready endpoint; dead nodes' facts are kept."""
        member = self._members.get(node_id)
        is_alive = member is not None and member.state is MemberState.ALIVE
        return is_alive and any(is_ready(endpoint) for endpoint in facts.endpoints)

    def _set_service_facts(
        self, service: ServiceKey, node_id: NodeId, facts: ServiceFacts | None
    ) -> None:
        published = dict(self._services.get(service) or {})
        published.pop(node_id, None)
        if facts is not None:
            published[node_id] = facts
        if published:
            self._services.put(service, published)
        else:
            self._services.drop(service)

    def _track_tombstone(self, fact: Fact, now_s: float) -> None:
        self._tombstone_times_s.pop(fact.key, None)
        if fact.value is not None:
            return
        self._tombstone_times_s[fact.key] = now_s
        facts = self.get_node_facts(fact.key.node_id)
        if len(facts.facts) - facts.live_fact_count > TOMBSTONES_PER_NODE_MAX:
            node_keys = (key for key in self._tombstone_times_s if key.node_id == fact.key.node_id)
            self._drop_tombstone(next(node_keys))

    def _drop_tombstone(self, key: FactKey) -> None:
        """Forget one deletion; no digest has it, so none changes."""
        del self._tombstone_times_s[key]
        known = self.get_node_facts(key.node_id)
        facts = {name: fact for name, fact in known.facts.items() if name != key.name}
        new = NodeFacts(
            known.boot_number, facts, known.digest, known.size_bytes, known.live_fact_count
        )
        self._facts.put(key.node_id, new)
        self._record_change(set())

    def _record_change(self, services: set[ServiceKey], *, only_adds: bool = False) -> None:
        """Number the change, and remember which services it touched, and how."""
        self._sequence += 1
        self._view = None
        if not services:
            return
        self._history += [(service, self._sequence) for service in sorted(services)]
        if len(self._history) > 2 * HISTORY_SERVICES_MAX:
            self._compact_history()
        if not only_adds:
            self._only_adds_after_sequence = self._sequence

    def _compact_history(self) -> None:
        """Keep only each service's last change, so that one large update does not overflow it."""
        latest = sorted(dict(self._history).items(), key=itemgetter(1))
        if len(latest) > HISTORY_SERVICES_MAX:
            self._history_start_sequence = latest[-HISTORY_SERVICES_MAX - 1][1]
        self._history = latest[-HISTORY_SERVICES_MAX:]


def _keeps_ready_endpoints(before: ServiceFacts | None, after: ServiceFacts) -> bool:
    """Return whether an update keeps the service's settings and all its ready endpoints."""
    if before is None:
        return True
    with_new_endpoints = dataclasses.replace(before, endpoints=after.endpoints)
    return with_new_endpoints == after and keeps_ready_endpoints(before.endpoints, after.endpoints)


def _is_within_limits(fact: Fact) -> bool:
    return (
        0 < len(fact.key.name.encode()) <= FACT_NAME_BYTES_MAX
        and len(fact.value or b"") <= FACT_VALUE_BYTES_MAX
    )


def _with_fact(known: NodeFacts, old: Fact | None, new: Fact) -> NodeFacts:
    """Return `known` with `new` in the place of `old`, sums included."""
    digest, size_bytes, live_count = known.digest, known.size_bytes, known.live_fact_count
    if old is not None and old.value is not None:
        digest ^= fact_hash(old)
        size_bytes -= fact_size_bytes(old.key.name, old.value)
        live_count -= 1
    if new.value is not None:
        digest ^= fact_hash(new)
        size_bytes += fact_size_bytes(new.key.name, new.value)
        live_count += 1
    facts = {**known.facts, new.key.name: new}
    return NodeFacts(new.version.life, facts, digest, size_bytes, live_count)
