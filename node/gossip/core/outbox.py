"""Collects the datagrams and timers that the gossip core emits while handling one event.

All components of a core share one outbox. It adds the sender header, piggybacks queued updates and
enforces the datagram size. It also gives them access to the store, the members and the counters.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.model import Member, MemberState
from dray.node.gossip.core.broadcast_queue import BroadcastQueue, sends_max
from dray.node.gossip.core.config import Identity, Parameters
from dray.node.gossip.core.facts.store import FactStore
from dray.node.gossip.core.interface import (
    DATAGRAM_BYTES_MAX,
    Address,
    AnswerStream,
    ArmTimer,
    Counts,
    Effect,
    MemberChanged,
    SendDatagram,
    TimerFired,
    TimerKey,
)
from dray.node.gossip.core.members.roster import Roster
from dray.node.gossip.core.members.rumours import rumour_of
from dray.node.gossip.core.wire.datagrams import encode, encode_rumour
from dray.node.gossip.core.wire.messages import Gossip, Message, cluster_tag

__all__ = ["Outbox", "Timers", "address_of"]

SEQUENCES: Final = 2**32


def address_of(member: Member) -> Address:
    """Return where a member's gossip listens."""
    return Address(member.address, member.gossip_port)


class Timers:
    """The armed timers of one core, one for each kind and member.

    Each arming has a new generation. A timer that fires with an older one was replaced or disarmed
    meanwhile, and is ignored.
    """

    def __init__(self) -> None:
        self._armed_timers: dict[TimerKey, tuple[int, float]] = {}
        self._generation = 0

    def __len__(self) -> int:
        return len(self._armed_timers)

    def is_armed(self, kind: str, about: str = "") -> bool:
        """Return whether a timer is to fire."""
        return TimerKey(kind, about) in self._armed_timers

    def arm(self, kind: str, about: str, at_s: float) -> ArmTimer:
        """Return the effect that arms a timer, in place of an earlier one."""
        key = TimerKey(kind, about)
        self._generation += 1
        self._armed_timers[key] = (self._generation, at_s)
        return ArmTimer(key, self._generation, at_s)

    def disarm(self, kind: str, about: str = "") -> None:
        """Ignore a timer when it fires."""
        self._armed_timers.pop(TimerKey(kind, about), None)

    def take(self, fired: TimerFired) -> float | None:
        """Return when a timer that fired was due, and forget it; None: it is to be ignored."""
        armed = self._armed_timers.get(fired.key)
        if armed is None or armed[0] != fired.generation:
            return None
        del self._armed_timers[fired.key]
        return armed[1]


class Outbox:
    """Collects the effects of the event that is being handled, and makes them."""

    def __init__(
        self, identity: Identity, parameters: Parameters, store: FactStore, roster: Roster
    ) -> None:
        self.identity = identity
        self.parameters = parameters
        self.queue = BroadcastQueue()
        self.timers = Timers()
        self.tag = cluster_tag(identity.cluster_id)
        self.counts = Counts()
        self.store = store
        self.roster = roster
        self._last_sequence = 0
        self._effects: list[Effect] = []
        self._is_member_changed = False

    def take(self) -> tuple[list[Effect], bool]:
        """Return the effects since the last call, and whether a member changed among them."""
        effects, self._effects = self._effects, []
        is_changed, self._is_member_changed = self._is_member_changed, False
        return effects, is_changed

    def add(self, effect: Effect) -> None:
        """Add an effect."""
        self._is_member_changed |= isinstance(effect, MemberChanged)
        self._effects.append(effect)

    def arm(self, kind: str, about: str, at_s: float) -> None:
        """Arm a timer; an earlier one of the same kind and member no longer counts."""
        self._effects.append(self.timers.arm(kind, about, at_s))

    def next_sequence(self) -> int:
        """Return the number of a new request."""
        self._last_sequence = (self._last_sequence + 1) % SEQUENCES
        return self._last_sequence

    def me(self) -> Member:
        """Return this node as a member."""
        own_member = self.store.member(self.identity.node_id)
        assert own_member is not None, "a node is always a member of its own view"
        return own_member

    def compose(self, message: Message, items: Iterable[bytes] = ()) -> bytes:
        """Encode a message with the sender header and no piggybacked updates."""
        sender = self.identity.sender(self.me().incarnation)
        return encode(self.tag, sender, self.store.digest, message, items)

    def payload_bytes_max(self) -> int:
        """Return how many bytes of items fit a datagram that carries nothing else."""
        return DATAGRAM_BYTES_MAX - len(self.compose(Gossip()))

    def send(self, to: Address, message: Message, items: Iterable[bytes] = ()) -> None:
        """Send a message with `items`, and piggyback as many queued updates as fit."""
        data = self.compose(message, items)
        if len(self.queue):
            times_max = sends_max(self.roster.present + 1, self.parameters.spread_factor)
            updates = self.queue.take(DATAGRAM_BYTES_MAX - len(data), times_max)
            data += b"".join(updates)
        assert len(data) <= DATAGRAM_BYTES_MAX, "items are chosen to fit"
        self._effects.append(SendDatagram(to, data))

    def send_to_member(
        self, member: Member, message: Message, items: tuple[bytes, ...] = ()
    ) -> None:
        """Send to a member; if we hold it to be suspect or dead, tell it so that it can refute."""
        self.send(address_of(member), message, self._rumour_items_if_not_alive(member) + items)

    def compose_to_member(self, member: Member, message: Message) -> bytes:
        """Encode a TCP message to a member, including our view of it if that is not ALIVE."""
        return self.compose(message, self._rumour_items_if_not_alive(member))

    def answer(self, stream_id: int, message: Message, items: Iterable[bytes] = ()) -> None:
        """Answer a peer's request on a stream."""
        self._effects.append(AnswerStream(stream_id, self.compose(message, items)))

    def _rumour_items_if_not_alive(self, member: Member) -> tuple[bytes, ...]:
        if member.state is MemberState.ALIVE:
            return ()
        return (encode_rumour(rumour_of(member)),)
