"""Runs gossip cores in a world: the adapter, and a cluster of them."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Hashable

from dray.model import FactView, ReachKind
from dray.names import ClusterId, NodeId, id_text
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.interface import (
    ArmTimer,
    DatagramReceived,
    EchoRepliesStopped,
    Effect,
    Event,
    EvidenceChanged,
    FactRefused,
    GossipAddress,
    GossipCore,
    JoinCluster,
    MemberChanged,
    OpenStream,
    SendDatagram,
    SendStreamResponse,
    StartTcpProbe,
    StreamReceived,
    TcpProbeConnected,
    TcpProbeFinished,
    TimerFired,
    TimerKey,
    ViewChanged,
    WallClockRead,
)
from dray.node.gossip.core.members.echo_monitor import ECHO_INTERVAL_S, EchoMonitor, EchoTransport
from dray.node.gossip.core.swim import SwimCore
from tests.simulation.gossip.simulated_network import (
    Action,
    Arm,
    Connect,
    Note,
    Outcome,
    Reply,
    Send,
    World,
)
from tests.support.ids import node_id_of

__all__ = ["CLUSTER_ID", "PORT", "GossipCluster", "GossipMachine", "node_id_of"]

PORT = 7946
EFFECTS_KEPT = 10_000
CLOCKS_RIGHT = 0.9  # of the nodes' clocks; by what they are wrong, and the others, seconds:
CLOCK_ERRORS_S = (-0.05, 0.05)
CLOCK_WRONG_S = (-3_600.0, 3_600.0)
CLUSTER_ID = ClusterId(id_text(bytes(range(16))))

REACHES = {
    Outcome.ANSWERED: ReachKind.ANSWERED,
    Outcome.SILENT: ReachKind.SILENT,
    Outcome.REFUSED: ReachKind.REFUSED,
    Outcome.ACCEPTED: ReachKind.ACCEPTED,
}


class GossipMachine:
    """A core as a machine of a world: addresses as text, effects as actions."""

    def __init__(self, core: GossipCore, seen: Callable[[list[Effect]], None]) -> None:
        self.core = core
        self._seen = seen
        self._streams = 0

    def start(self, now_s: float) -> list[Action]:
        """Start the core."""
        return self._actions(self.core.start(now_s))

    def receive(self, source: str, data: bytes, now_s: float) -> list[Action]:
        """Hand a datagram to the core."""
        return self.command(DatagramReceived(GossipAddress(source, PORT), data), now_s)

    def fire(self, key: Hashable, generation: int, lateness_s: float, now_s: float) -> list[Action]:
        """Hand a timer to the core."""
        assert isinstance(key, TimerKey)
        return self.command(TimerFired(key, generation, lateness_s), now_s)

    def command(self, event: Event, now_s: float) -> list[Action]:
        """Hand any event to the core."""
        return self._actions(self.core.handle(event, now_s))

    def request(self, source: str, data: bytes, now_s: float) -> list[Action]:
        """Hand what came on a stream to the core."""
        self._streams += 1
        event = StreamReceived(GossipAddress(source, PORT), -self._streams, data)
        return self.command(event, now_s)

    def connected(
        self, to: str, tag: Hashable, outcome: Outcome, data: bytes, now_s: float
    ) -> list[Action]:
        """Tell the core how a connection of its own ended."""
        if isinstance(tag, int):
            if outcome is not Outcome.ANSWERED:
                return []
            return self.command(StreamReceived(GossipAddress(to, PORT), tag, data), now_s)
        assert isinstance(tag, str)
        if outcome is Outcome.CONNECTED:
            return self.command(TcpProbeConnected(NodeId(tag)), now_s)
        return self.command(TcpProbeFinished(NodeId(tag), REACHES[outcome], data), now_s)

    def _actions(self, effects: list[Effect]) -> list[Action]:
        self._seen(effects)
        actions: list[Action] = []
        for effect in effects:
            match effect:
                case SendDatagram():
                    actions.append(Send(effect.destination.host, effect.data))
                case ArmTimer():
                    actions.append(Arm(effect.key, effect.generation, effect.at_s))
                case OpenStream():
                    host, tag = effect.destination.host, effect.stream_id
                    actions.append(Connect(host, effect.data, tag, effect.timeout_s))
                case StartTcpProbe():
                    host, target = effect.destination.host, effect.target
                    actions.append(Connect(host, effect.data, target, effect.timeout_s))
                case SendStreamResponse():
                    actions.append(Reply(effect.data))
                case MemberChanged() | ViewChanged() | FactRefused() | EvidenceChanged():
                    actions.append(Note(effect))
        return actions


class WorldEchoes(EchoTransport):
    """The echo requests of one machine of a world."""

    def __init__(self, world: World, own: str) -> None:
        self._world = world
        self._own = own
        self._answering = ""

    def send_echo_request(self, host: str) -> None:
        """Send a request."""
        self._answering = host if self._world.echoes(self._own, host) else ""

    def has_new_reply(self, host: str) -> bool:
        """Return whether a reply has come since the last call."""
        answering, self._answering = self._answering, ""
        return answering == host


class GossipCluster:
    """Nodes of one cluster in a world, named a, b, c …; each knows the first one as its seed.

    So the first one, restarted, knows nobody: it has to be found by those who hold it dead. Without
    `has_echoes` a firewall drops ICMP.
    """

    def __init__(
        self,
        seed: int,
        parameters: SwimParameters | None = None,
        *,
        is_traced: bool = True,
        has_echoes: bool = True,
    ) -> None:
        self._has_echoes = has_echoes
        self.world = World(seed, is_traced=is_traced)
        self.seed = seed
        self._parameters = parameters or SwimParameters()
        self.effects: deque[list[Effect]] = deque(maxlen=EFFECTS_KEPT)
        self._hosts: dict[str, str] = {}
        self._lives: dict[str, int] = {}

    @property
    def names(self) -> list[str]:
        """Every node that was ever started."""
        return sorted(self._hosts)

    def host(self, name: str) -> str:
        """Return a node's address in the world."""
        return self._hosts[name]

    def start(self, name: str, *, is_joining: bool = True, is_behind_nat: bool = False) -> None:
        """Start a node for the first time, or again with a new life; it joins by the seeds."""
        if name not in self._hosts:
            number, prefix = len(self._hosts), "248.1" if is_behind_nat else "127.1"
            self._hosts[name] = f"{prefix}.{number // 250}.{number % 250 + 1}"
        life = self._lives[name] = self._lives.get(name, 1_000) + 1
        address = GossipAddress(self._hosts[name], PORT)
        identity = NodeIdentity(CLUSTER_ID, node_id_of(name), name, address, life)
        rng = random.Random(f"{self.seed}/{name}/{life}")
        core = SwimCore(identity, self._parameters, rng)
        machine = GossipMachine(core, self._remember)
        self.world.add(self._hosts[name], machine)
        if self._has_echoes:
            self._beat(name, machine, EchoMonitor(WorldEchoes(self.world, self._hosts[name])))
        error_s = rng.uniform(*(CLOCK_ERRORS_S if rng.random() < CLOCKS_RIGHT else CLOCK_WRONG_S))
        self.command(name, WallClockRead(self.world.now_s + error_s))
        seeds = tuple(GossipAddress(host, PORT) for host in list(self._hosts.values())[:1])
        if is_joining:
            self.command(name, JoinCluster(seeds))

    def _beat(self, name: str, machine: GossipMachine, pulse: EchoMonitor) -> None:
        """Watch a node's neighbour as its driver does, for as long as this life lasts."""
        world, host = self.world, self._hosts[name]
        if world.machine(host) is not machine:
            return
        if world.is_running(host) and (
            silent := pulse.send_next_echo(machine.core.ring_successor())
        ):
            self.command(name, EchoRepliesStopped(silent))
        world.at(world.now_s + ECHO_INTERVAL_S, lambda: self._beat(name, machine, pulse))

    def start_at(self, host: str) -> None:
        """Start the node at this address again."""
        self.start(next(name for name, at in self._hosts.items() if at == host))

    def command(self, name: str, event: Event) -> None:
        """Give a node an event."""
        machine = self.world.machine(self._hosts[name])
        assert isinstance(machine, GossipMachine), f"{name} does not run"
        self.world.act(self._hosts[name], lambda now_s: machine.command(event, now_s))

    def core(self, name: str) -> GossipCore:
        """Return the core of a node that runs."""
        machine = self.world.machine(self._hosts[name])
        assert isinstance(machine, GossipMachine), f"{name} does not run"
        return machine.core

    def view(self, name: str) -> FactView:
        """Return what a node that runs knows."""
        return self.core(name).view()

    def sizes(self, name: str) -> dict[str, tuple[int, int]]:
        """Return how large the parts of a node's state are, and may become."""
        return self.core(name).state_sizes_and_limits()

    def _remember(self, effects: list[Effect]) -> None:
        if effects:
            self.effects.append(effects)

    def running(self) -> list[str]:
        """Return the nodes that run."""
        return [name for name in self.names if self.world.is_running(self._hosts[name])]

    def life(self, name: str) -> int:
        """Return the newest life of a node."""
        return self._lives[name]
