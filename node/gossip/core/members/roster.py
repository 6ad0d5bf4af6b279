"""Maintains the gossip member list by applying membership updates (rumours) to it.

The roster applies `rumours.rumour_precedence`, tracks which members are present and which are dead
or have left, and returns each change. The core derives timers, broadcasts and effects from that.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from dray.model import MEMBERS_MAX, Member, MemberState
from dray.names import NodeId
from dray.node.gossip.core.facts.store import FactStore
from dray.node.gossip.core.interface import GossipAddress, Rng
from dray.node.gossip.core.wire.rumours import (
    BOOT_NUMBER_MAX,
    Rumour,
    apply_rumour,
    is_present,
    rumour_precedence,
)

KNOWN_MEMBERS_MAX: Final = MEMBERS_MAX + MEMBERS_MAX // 4  # present ones, and those remembered
RING_RECIPIENTS: Final = 2  # ring successors that get each update: one of two datagrams may be lost


@dataclass(frozen=True, slots=True)
class MemberChange:
    """What a rumour changed. `before` is None for a member that was not known."""

    before: Member | None
    after: Member


class MemberList:
    """An index of the other members in the store, split into present and gone."""

    def __init__(self, store: FactStore, rng: Rng) -> None:
        self._store = store
        self._rng = rng
        self._present_node_ids: list[NodeId] = []  # alive, suspect or stalled; sorted
        self._departure_times_s: dict[NodeId, float] = {}  # dead and left, oldest first
        # How many present members have each address.
        self._present_count_by_address: dict[tuple[str, int], int] = {}
        self._forgotten_node_ids: list[NodeId] = []

    @property
    def present_peer_count(self) -> int:
        """How many others are present."""
        return len(self._present_node_ids)

    def state_sizes_and_limits(self) -> dict[str, tuple[int, int]]:
        """Return how large each part is, and how large it may become."""
        return {
            "members": (len(self._store), KNOWN_MEMBERS_MAX),
            "present": (len(self._present_node_ids), KNOWN_MEMBERS_MAX),
            "gone": (len(self._departure_times_s), KNOWN_MEMBERS_MAX),
        }

    def ring_index(self, me: NodeId) -> int:
        """Return this node's index on the ring of present members, which is sorted by id."""
        return bisect_left(self._present_node_ids, me)

    def members_at_ring_offsets(self, me: NodeId, steps: list[int]) -> list[Member]:
        """Return those present so many steps after this node on the ring; 0 is the next one."""
        start = self.ring_index(me)
        chosen = (
            self._present_node_ids[(start + step) % len(self._present_node_ids)] for step in steps
        )
        members = (self._store.member(node_id) for node_id in chosen)
        return [member for member in members if member is not None]

    def sample_members(self, count: int, but: NodeId | None = None) -> list[Member]:
        """Return up to `count` present members in random order, never `but`."""
        chosen = sample_node_ids(self._rng, self._present_node_ids, count, but=but)
        members = (self._store.member(node_id) for node_id in chosen)
        return [member for member in members if member is not None]

    def choose_recipients(self, me: NodeId, count: int) -> list[Member]:
        """Choose the recipients of an update: the next live ring members, and random others.

        With random choices alone, one update of ten misses some member of 64, which then waits for
        a digest. On the ring each node that receives news sends it to the next ones, so none is
        missed. At least one of `count` is random, so that news soon reaches the far side.
        """
        chosen = list(
            islice(self.iter_alive_successors(me), max(0, min(RING_RECIPIENTS, count - 1)))
        )
        chosen_ids = {member.node_id for member in chosen}
        chosen += [
            member for member in self.sample_members(count) if member.node_id not in chosen_ids
        ]
        return chosen[:count]

    def pick_random_dead_member(self) -> Member | None:
        """Return one of those that died without leaving, or None."""
        members = (self._store.member(node_id) for node_id in sorted(self._departure_times_s))
        dead = [m for m in members if m is not None and m.state is MemberState.DEAD]
        return dead[self._rng.randrange(len(dead))] if dead else None

    def iter_present_successors(self, node_id: NodeId) -> Iterator[NodeId]:
        """Yield the other present members once, in the order of the ring that follows an id."""
        index = bisect_left(self._present_node_ids, node_id)
        for step in range(len(self._present_node_ids)):
            member_id = self._present_node_ids[(index + step) % len(self._present_node_ids)]
            if member_id != node_id:
                yield member_id

    def iter_alive_successors(self, node_id: NodeId) -> Iterator[Member]:
        """Yield those of `iter_present_successors` that are alive."""
        for member_id in self.iter_present_successors(node_id):
            member = self._store.member(member_id)
            if member is not None and member.state is MemberState.ALIVE:
                yield member

    def iter_present_predecessors(self, node_id: NodeId) -> Iterator[NodeId]:
        """Yield the other present members once, in the order of the ring that leads to an id."""
        index = bisect_left(self._present_node_ids, node_id)
        for step in range(1, len(self._present_node_ids) + 1):
            member_id = self._present_node_ids[(index - step) % len(self._present_node_ids)]
            if member_id != node_id:
                yield member_id

    def is_address_present(self, address: GossipAddress) -> bool:
        """Return whether a present member has this address."""
        return (address.host, address.port) in self._present_count_by_address

    def take_forgotten_node_ids(self) -> list[NodeId]:
        """Return the members that were forgotten since the last call."""
        forgotten, self._forgotten_node_ids = self._forgotten_node_ids, []
        return forgotten

    def add_placeholder_member(self, node_id: NodeId) -> None:
        """Make an entry for a member that may be unknown, so that a rumour about it can be kept."""
        if self._store.member(node_id) is None and len(self._store) < KNOWN_MEMBERS_MAX:
            member = Member(node_id, "", "", 0, 0, 0, MemberState.LEFT)
            self._store.put_member(member)
            self._departure_times_s[node_id] = 0.0

    def apply_rumour(self, rumour: Rumour, now_s: float, *, is_direct: bool) -> MemberChange | None:
        """Apply a rumour about another member if it is news; return what it changed.

        For an unknown member it has to contain the address.
        """
        known = self._store.member(rumour.node_id)
        if known is None:
            if rumour.address is None or not self._ensure_member_capacity():
                return None
            host, port = rumour.address.host, rumour.address.port
            after = Member(
                rumour.node_id,
                rumour.name,
                host,
                port,
                rumour.life,
                rumour.incarnation,
                rumour.state,
                state_since_s=now_s,
            )
        elif rumour_precedence(rumour) > rumour_precedence(known):
            after = apply_rumour(known, rumour, now_s, is_direct=is_direct)
        else:
            return None
        self._store.put_member(after)
        self._reindex(known, after, now_s)
        return MemberChange(known, after)

    def load_members_from_store(self, me: NodeId) -> None:
        """Take over the members of the store, all of them present, as the others of `me`."""
        assert not self._present_node_ids, "nobody is known yet"
        self._present_node_ids = sorted(node_id for node_id in self._store if node_id != me)
        for node_id in self._present_node_ids:
            member = self._store.member(node_id)
            assert member is not None, "the store has what it lists"
            self._adjust_address_count((member.address, member.gossip_port), 1)

    def forget_departed_members(self, before_s: float) -> None:
        """Forget the members that went before this time, with all their facts."""
        for node_id in [
            node_id for node_id, at_s in self._departure_times_s.items() if at_s < before_s
        ]:
            member = self._store.member(node_id)
            if member is not None and member.life < BOOT_NUMBER_MAX:  # a removal is permanent
                self._forget_member(node_id)

    def _reindex(self, before: Member | None, after: Member, now_s: float) -> None:
        node_id = after.node_id
        for member, count in ((before, -1), (after, 1)):
            if member is not None and is_present(member):
                self._adjust_address_count((member.address, member.gossip_port), count)
        was_present = before is not None and is_present(before)
        if is_present(after) and not was_present:
            insort(self._present_node_ids, node_id)
            self._departure_times_s.pop(node_id, None)
        elif not is_present(after):
            if was_present:
                del self._present_node_ids[bisect_left(self._present_node_ids, node_id)]
            self._departure_times_s.setdefault(node_id, now_s)

    def _adjust_address_count(self, address: tuple[str, int], count: int) -> None:
        count += self._present_count_by_address.get(address, 0)
        if count:
            self._present_count_by_address[address] = count
        else:
            del self._present_count_by_address[address]

    def _ensure_member_capacity(self) -> bool:
        """Return whether one more member can be present; if need be, forget one that is gone."""
        if len(self._present_node_ids) + 1 >= MEMBERS_MAX:
            return False
        if len(self._store) >= KNOWN_MEMBERS_MAX:
            self._forget_member(next(iter(self._departure_times_s)))
        return True

    def _forget_member(self, node_id: NodeId) -> None:
        del self._departure_times_s[node_id]
        self._forgotten_node_ids.append(node_id)
        self._store.forget_member(node_id)


def sample_node_ids(
    rng: Rng, items: Sequence[NodeId], count: int, *, but: NodeId | None
) -> list[NodeId]:
    """Return up to `count` different items, never `but`, in random order. Costs O(count)."""
    chosen: list[NodeId] = []
    swapped: dict[int, int] = {}
    end = len(items)
    while end > 0 and len(chosen) < count:
        index = rng.randrange(end)
        end -= 1
        item = items[swapped.get(index, index)]
        swapped[index] = swapped.get(end, end)
        if item != but:
            chosen.append(item)
    return chosen
