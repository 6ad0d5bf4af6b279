"""Simulates a cluster with one replicated service, its network, and what users change."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace

from dray.cluster.backup_jobs import StoredSnapshot
from dray.model import (
    Availability,
    ClusterRecord,
    Mount,
    MountKind,
    ProjectSpec,
    ServiceExtensions,
    VolumeSpec,
)
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import StoredValue, encode
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.volume_records import VolumeReplication
from dray.scheduler.store.interface import Put, Txn
from tests.simulation.replication.checks import Checker
from tests.simulation.replication.leader import SimLeader
from tests.simulation.replication.node import SimNode
from tests.simulation.replication.pool import Volume, Writes
from tests.simulation.scheduler.faulty_store import Way
from tests.simulation.scheduler.virtual_time_loop import UNIX_AT_START_S, VirtualLoop, run_virtual
from tests.support.builders import (
    CLUSTER_ID,
    PROJECT,
    a_container,
    a_key,
    a_node,
    a_record,
    a_service,
)
from tests.support.fakes.store import MemoryData

LEADER = "leader"  # as an end of a link: schedulers run outside the nodes
TICK_S = 0.7
SETTLE_TIMEOUT_S = 700.0  # beyond the longest retry interval after a fault


class World:
    """One cluster. A story may change the attributes before `start`.

    Attributes:
        cuts: The number of faults that cut each link, by (sender, receiver).
        detection_s: How long a node is silent before a leader judges it.
        transfer_s: How long the difference between two snapshots takes.
        way: The quality of new leaders' connections to the store.
        leaders: Oldest first; all but the last one are deposed.
    """

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        """Draw the cluster."""
        self.loop = loop
        self.rng = rng = random.Random(seed)
        self.peer_rng = random.Random(seed)
        self.data = MemoryData(loop.time)
        self.checker = Checker(self)
        self.history: list[tuple[float, tuple[object, ...]]] = []
        self.node_count = rng.randint(3, 5)
        self.volume_keys = rng.choice((("data",), ("data",), ("data", "wal")))
        self.copies = rng.choice((2, 2, 3))
        self.interval_s = rng.choice((10.0, 15.0, 15.0))
        self.loss_max_s = rng.choice((0.0, 30.0, 60.0, 60.0, 60.0))
        self.drift = rng.choice((0.0, 0.05))
        self.detection_s = rng.choice((0.0, 1.0, 3.0))
        self.transfer_s = rng.choice((0.05, 0.3, 0.8))
        self.is_continuous = False
        self.failover_delay_s: float | None = 0.0
        self.datagram_loss = self.relay_fault_rate = 0.0
        self.datagram_delay_max_s = 15.0
        self.registry = {a_container().image.reference: "sha256:1"}
        self.is_registry_down = False
        self.image_transfer_s = 0.0
        self.way = Way()
        self.cuts: Counter[tuple[str, str]] = Counter()
        self.leaders: list[SimLeader] = []
        self.nodes: dict[str, SimNode] = {}
        self.volume_names: list[str] = []
        self.backups: dict[StoredSnapshot, Writes] = {}
        self.on_command: Callable[[], None] = lambda: None  # after a node has executed one

    def use_defaults(self) -> None:
        """Set neither `every` nor a failover delay."""
        self.is_continuous, self.interval_s, self.failover_delay_s = True, 15.0, None

    def can_get_image(self, node: SimNode, service: str) -> bool:
        """Return whether a node's agent would find the image of a task."""
        return True

    def trace(self, *parts: object) -> None:
        """Record a line for `format_history`."""
        self.history.append((self.loop.time(), parts))

    def format_history(self) -> str:
        """Return what has happened."""
        lines = (f"{at_s:7.2f} {' '.join(map(_format, parts))}" for at_s, parts in self.history)
        text = "\n".join(lines)
        for node in self.nodes.values():
            text = text.replace(node.node_id, node.name)
        return text

    # ---- a run

    async def start(self) -> None:
        """Deploy the service on n1, and wait until it is protected."""
        self.volume_names = [f"{PROJECT}_{key}" for key in self.volume_keys]
        self._put(keys.CLUSTER_KEY, ClusterRecord(CLUSTER_ID))
        for number in range(1, self.node_count + 1):
            node = SimNode(self, number, 1.0 + self.drift * self.rng.choice((-1, -0.3, 0.3, 1)))
            self.nodes[node.node_id] = node
            self.set_drained(node, is_drained=False)
            self.loop.call_later(self.rng.random(), node.power_on)
        first = next(iter(self.nodes.values()))
        for name in self.volume_names:
            first.pool.volumes[name] = Volume(is_pooled=self.copies > 1)
            pin = VolumePin(PROJECT, name, first.node_id, UNIX_AT_START_S, is_made=True)
            self._put(keys.volume_key(PROJECT, name), pin)
        self.deploy()
        self.elect()
        self._tick()
        await asyncio.sleep(6.0)
        await self.settle()

    async def settle(self) -> None:
        """Wait until the service is fully protected, and nothing is left over."""

        def explain_unsettled() -> str:
            states = (pin.replication for pin in self.checker.pins.values())
            if any(state and state.conversion_error for state in states):
                self.deploy()  # as its problem advises
            return next(self.checker.list_unsettled(), "")

        await self.wait_for(explain_unsettled, SETTLE_TIMEOUT_S)
        self.checker.check_disks()

    async def wait_for(self, explain_unmet: Callable[[], str], timeout_s: float) -> None:
        """Wait until there is nothing to explain; a timeout is a violation."""
        deadline_s = self.loop.time() + timeout_s
        while not self.checker.violations and (reason := explain_unmet()):
            if self.loop.time() > deadline_s:
                self.checker.fail(f"timeout: after {timeout_s:g} s, {reason}")
            await asyncio.sleep(1.0)

    def _tick(self) -> None:
        self.loop.call_later(TICK_S, self._tick)
        newest = self.leaders[-1] if self.leaders else None
        for node in self.nodes.values():
            if not self.is_reachable(node):
                node.leader = None
            elif node.leader is not newest and self.rng.random() < (0.1 if node.leader else 0.7):
                node.leader = newest
        for leader in self.leaders:
            leader.tick()
        for node in self.nodes.values():
            node.run_agent()

    # ---- leaders

    def elect(self) -> None:
        """Begin a term; earlier leaders keep running."""
        self.leaders.append(SimLeader(self))

    def stop_leader(self, leader: SimLeader) -> None:
        """End a leader's process."""
        if leader in self.leaders:
            self.leaders.remove(leader)
            leader.stop()
            for node in self.nodes.values():
                node.leader = None if node.leader is leader else node.leader

    # ---- the network

    def is_reachable(self, node: SimNode) -> bool:
        """Return whether leaders can have a stream to a node."""
        return node.has_daemon and not self.cuts.get((node.name, LEADER))

    def is_heard_by_peers(self, node: SimNode) -> bool:
        """Return whether a node responds to the probes of another one."""
        return any(
            not self.cuts[node.name, peer.name] and not self.cuts[peer.name, node.name]
            for peer in self.nodes.values()
            if peer is not node and self.is_reachable(peer)
        )

    def send_datagram(self, sender: SimNode, receiver: SimNode, data: bytes) -> None:
        """Deliver a datagram at once, late, twice or never."""
        if sender.is_port_blocked or receiver.is_port_blocked:
            return
        if self.cuts.get((sender.name, receiver.name)):
            return
        chance = self.rng.random()
        if chance < self.datagram_loss / 4:
            delay_s = self.rng.uniform(0.0, self.datagram_delay_max_s)
            self.loop.call_later(delay_s, receiver.receive, sender, data)
        if chance >= self.datagram_loss or chance < self.datagram_loss / 8:
            receiver.receive(sender, data)

    # ---- users

    def deploy(self) -> None:
        """Store the project with the present `copies` and `loss_max_s`."""
        self.trace("deploy: copies", self.copies, "volume_loss", self.loss_max_s)
        volumes = tuple(
            VolumeSpec(
                key,
                name,
                copies=self.copies,
                replication_interval_s=self.interval_s,
                has_explicit_interval=not self.is_continuous,
            )
            for key, name in zip(self.volume_keys, self.volume_names, strict=True)
        )
        mounts = tuple(Mount(MountKind.VOLUME, key, f"/{key}") for key in self.volume_keys)
        service = a_service(
            "db",
            container=replace(a_container(), mounts=mounts),
            dray=ServiceExtensions(
                volume_loss_max_s=self.loss_max_s, failover_delay_s=self.failover_delay_s
            ),
        )
        self._put(keys.project_key(PROJECT), ProjectRecord(ProjectSpec(PROJECT, volumes=volumes)))
        self._put(keys.service_key(a_key("db")), a_record(service))
        self.allow_conversions()

    def allow_conversions(self) -> None:
        """Let failed conversions be tried again, as an apply does."""
        for pin in list(self.checker.pins.values()):
            if pin.replication and pin.replication.conversion_error:
                state = replace(pin.replication, conversion_error="", problem="")
                self._put(keys.volume_key(PROJECT, pin.volume), replace(pin, replication=state))

    def set_drained(self, node: SimNode, *, is_drained: bool) -> None:
        """Store a node's availability."""
        availability = Availability.DRAIN if is_drained else Availability.ACTIVE
        record = a_node(node.number, availability=availability, is_manager=node.number <= 3)
        self._put(keys.node_key(node.node_id), replace(record, node_id=node.node_id))

    def _put(self, key: str, value: StoredValue) -> None:
        txn = Txn((), (Put(key, encode(value)),))
        self.data.commit(txn)
        self.checker.note_commit(txn)


def run_story(
    seed: int, story: Callable[[World], Awaitable[None]], kind: type[World] = World
) -> World:
    """Run a story in the world of a seed."""

    async def main(loop: VirtualLoop) -> World:
        world = kind(loop, seed)
        loop.set_exception_handler(lambda _, context: world.checker.fail(f"crash: {context}"))
        await story(world)
        for leader in list(world.leaders):
            world.stop_leader(leader)
        for node in world.nodes.values():
            node.kill_daemon()
        await asyncio.sleep(0.01)
        return world

    return run_virtual(main)


def _format(part: object) -> str:
    if not isinstance(part, VolumePin):
        return str(part)
    state, operation = part.replication or VolumeReplication(), part.operation
    doing = operation and f"{operation.kind}: {operation.step or 'ended'} {operation.error or ''}"
    leases = [
        (lease.lease_id[:4], *lease.witnesses, "A" * lease.is_acquired + "R" * lease.is_revoked)
        for lease in state.leases
    ]
    flags = " held" * part.is_held + " plain" * (not state.is_pooled)
    return (
        f"{part.volume} on {part.node_id}{flags}"
        f" holders={state.holders} stale={[copy.node_id for copy in part.stale_copies]} "
        f"leases={leases} {state.problem} [{doing}]"
    )
