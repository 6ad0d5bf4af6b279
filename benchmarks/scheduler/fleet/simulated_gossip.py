"""Lets simulated nodes take part in gossip, so that real nodes see the whole cluster.

A full gossip core for each would store every fact 90 times per process. So the nodes of a zone
share one store, and only respond: to pings, to syncs, and to suspicions of themselves. They send
their own updates once to every real node and zone, and forward nothing. Real nodes therefore
receive fewer duplicates than in a real cluster.
"""

from __future__ import annotations

import asyncio
import ipaddress
import math
import random
from dataclasses import replace

from dray.cluster.ports import GOSSIP_PORT
from dray.model import Member, MemberState, ReachKind
from dray.node.gossip.core import interface as io
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.facts.local_facts import LocalFactPublisher
from dray.node.gossip.core.facts.store import FactStore
from dray.node.gossip.core.members.roster import MemberList
from dray.node.gossip.core.protocol.outbox import Outbox, pack_items
from dray.node.gossip.core.protocol.sync import AntiEntropy, FactReassembler, fragment_fact
from dray.node.gossip.core.wire import messages
from dray.node.gossip.core.wire.datagrams import (
    HEADER_BYTES,
    decode_stream_message,
    encode_rumour,
)
from dray.node.gossip.core.wire.encryption import GossipCipher
from dray.node.gossip.core.wire.rumours import (
    Rumour,
    apply_rumour,
    rumour_from_member,
    rumour_precedence,
)
from dray.node.gossip.io.driver import GossipIoDriver
from dray.node.gossip.io.sockets import bind_udp

# A zone has one store, but receives the broadcasts for all of its nodes: it reads so many nodes'.
LISTENERS_PER_ZONE = 10
SYNC_S = 5.0  # the other nodes read them for so long after a step of a sync


class TicklessDriver(GossipIoDriver):
    """A driver that neither measures its lag nor pings a host."""

    def _arm_tick(self) -> None:
        self._echo_socket.close()


class UnindexedStore(FactStore):
    """A store that decodes no endpoints: simulated nodes have no readers of them."""

    def _index_service(self, fact):
        return set(), False


class ZoneGossip:
    """The view that the simulated nodes of a zone share."""

    def __init__(self, peers: list[str], call_soon) -> None:
        """`peers` are the addresses that get every update; `call_soon` defers a call."""
        self._call_soon = call_soon
        self.store = UnindexedStore()
        self.reassembler = FactReassembler()
        self.responders: dict[str, Responder] = {}
        self.unsent_items: list[bytes] = []
        self.peers = [io.GossipAddress(host, GOSSIP_PORT) for host in peers]

    async def keep_sending(self) -> None:
        """Send the updates of all its nodes in shared datagrams, as forwarding nodes would."""
        while True:
            await asyncio.sleep(SwimParameters().gossip_period_s)
            items, self.unsent_items = self.unsent_items, []
            if items:
                random.choice(list(self.responders.values())).broadcast(items)

    def apply(self, rumour: Rumour, now_s: float) -> None:
        """Store a rumour that is news; refute it if it is about a node of this zone."""
        known = self.store.member(rumour.node_id)
        if known is None and rumour.address is not None:
            about = (rumour.name, rumour.address.host, rumour.address.port, rumour.life)
            member = Member(rumour.node_id, *about, rumour.incarnation, MemberState.ALIVE)
            self.store.put_member(member)
        elif known is not None and rumour_precedence(rumour) > rumour_precedence(known):
            if responder := self.responders.get(rumour.node_id):
                self.store.put_member(replace(known, incarnation=rumour.incarnation + 1))
                self._call_soon(lambda: responder.publish({}))
            else:
                self.store.put_member(apply_rumour(known, rumour, now_s, is_direct=False))


class Responder:
    """The gossip core of one simulated node."""

    def __init__(self, zone: ZoneGossip, identity: NodeIdentity) -> None:
        self._zone, self._identity, store = zone, identity, zone.store
        rng = random.Random(identity.name)
        self._outbox = Outbox(identity, SwimParameters(), store, MemberList(store, rng))
        self._anti_entropy = AntiEntropy(self._outbox, rng)
        self._publisher = LocalFactPublisher(store, identity.node_id, identity.boot_number)
        zone.apply(_to_rumour(identity.make_sender_header(0)), 0.0)
        zone.responders[identity.node_id] = self
        self._is_known = False
        is_listener = ipaddress.ip_address(identity.address.host).packed[-1] <= LISTENERS_PER_ZONE
        self._listens_until_s = math.inf if is_listener else 0.0
        self._broadcast_type = self._outbox.encode_message(messages.PiggybackOnly())[HEADER_BYTES]
        self.deliver = None  # passes an event to `handle`, and carries out the effects

    def listen(self, keyring) -> None:
        """Let the production driver do the I/O."""
        udp = bind_udp(self._identity.address, is_sealed=True)
        cipher = GossipCipher(self._identity.cluster_id, keyring)
        self.deliver = TicklessDriver(self, udp, print, cipher).handle

    def publish(self, values: dict[str, bytes | None]) -> None:
        """Send the facts that have changed; without any, or at first, say that this node lives."""
        facts = (self._publisher.publish(io.PublishFact(*item), 0.0) for item in values.items())
        items = [piece for fact in facts if fact for piece in fragment_fact(fact)]
        if self._is_known and values:
            self._zone.unsent_items += items
        else:
            self._is_known = True
            self.broadcast(items)

    def declare_dead(self, node_id: str) -> None:
        """Tell everybody that a member is silent."""
        if (member := self._zone.store.member(node_id)) and member.state is not MemberState.DEAD:
            accusation = {"heard_from": self._identity.node_id, "heard_reach": ReachKind.SILENT}
            dead = replace(member, state=MemberState.DEAD, **accusation)
            self._zone.store.put_member(dead)
            self.broadcast([encode_rumour(rumour_from_member(dead))])

    def broadcast(self, items: list[bytes]) -> None:
        """Send items to every real node and zone."""
        for group in list(pack_items(items, self._outbox.payload_bytes_max())) or [[]]:
            for peer in self._zone.peers:
                self._outbox.send(peer, messages.PiggybackOnly(), group)
        self.deliver(io.LoopLagged(0.0))  # any event makes it send

    # ---- called by the driver

    def start(self, now_s: float) -> list[io.Effect]:
        """Arm no timer."""
        return []

    def handle(self, event: io.Event, now_s: float) -> list[io.Effect]:
        """Take in a peer's message, and respond."""
        if isinstance(event, io.DatagramReceived | io.StreamReceived):
            if event.data[HEADER_BYTES] == self._broadcast_type and now_s > self._listens_until_s:
                return []
            datagram = decode_stream_message(event.data)
            self._zone.apply(_to_rumour(datagram.sender), now_s)
            for item in datagram.items:
                if isinstance(item, Rumour):
                    self._zone.apply(item, now_s)
                elif fact := self._zone.reassembler.add(item):
                    self._zone.store.merge(fact, now_s)
            self._respond(datagram.message, event.source, getattr(event, "stream_id", 0), now_s)
        elif isinstance(event, io.TimerFired):
            self._anti_entropy.on_pull_timeout()
        self._zone.store.take_changed_keys()
        return self._outbox.take_effects()[0]

    def _respond(self, message, source: io.GossipAddress, stream_id: int, now_s: float) -> None:
        match message:
            case messages.Ping() if stream_id:
                self._outbox.send_stream_response(stream_id, messages.Ack(message.sequence))
            case messages.Ping():
                self._outbox.send(source, messages.Ack(message.sequence))
            case messages.PingRequest():
                self._outbox.send(source, messages.Nack(message.sequence))
            case messages.SyncBuckets() | messages.SyncMembers() | messages.SyncFacts():
                self._listens_until_s = max(self._listens_until_s, now_s + SYNC_S)
                self._anti_entropy.on_message(message, source)
            case messages.PullRequired():
                self._anti_entropy.start_pull(source, now_s)
            case messages.PullRequest():
                self._anti_entropy.on_pull_request(stream_id, message)
            case messages.PullResponse():
                self._anti_entropy.on_pull_response(stream_id, message, now_s)


def _to_rumour(sender: messages.SenderHeader) -> Rumour:
    version = (sender.node_id, sender.boot_number, sender.incarnation)
    return Rumour(*version, MemberState.ALIVE, sender.name, sender.address)
