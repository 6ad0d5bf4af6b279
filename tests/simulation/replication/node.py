"""Simulates a node: the real `LeaseKeeper`, a pool, and an agent that runs one writer."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from dray.cluster.replication import LeaseAssignment, ReplicaReport
from dray.model import Assignment
from dray.names import ID_BYTES, NodeId, id_text
from dray.node.fence.core import NONCE_BYTES, DurableState, LeaseKeeper
from dray.node.volumes.handover import Handover
from tests.simulation.replication.peers import SimPeer
from tests.simulation.replication.pool import Pool
from tests.simulation.scheduler.faulty_store import Gate
from tests.simulation.scheduler.virtual_time_loop import LoopClock
from tests.support.builders import PROJECT

if TYPE_CHECKING:
    from tests.simulation.replication.leader import SimLeader
    from tests.simulation.replication.world import World

KILL_DELAY_S = 0.3  # from the expiry of a lease to the end of its writer


class SimNode:
    """One node. Its disk outlives a power cut; its fence and its writer outlive its daemon.

    Attributes:
        keeper: None: the node has no power.
        leader: The scheduler that its daemon has a stream to.
        assignment: The last one that it has received; it is durable.
        started_s: When its writer started; None: none runs.
    """

    def __init__(self, world: World, number: int, clock_rate: float) -> None:
        """Make a node without power."""
        self.world = world
        self.number = number
        self.node_id = NodeId(id_text(bytes([number]) * ID_BYTES))  # snapshots are named by its end
        self.name = f"n{number}"
        self.clock_rate = clock_rate
        self.pool = Pool(self.now_s, lambda: () if self.started_s is None else world.volume_names)
        self.keeper: LeaseKeeper | None = None
        self.has_daemon = False
        self.images: dict[str, str] = {}  # their ids by name
        self.is_image_disk_broken = False
        self.damages_copies = False
        self.has_kept_container = False
        self.life = 0
        self.peer: SimPeer | None = None
        self.handover: Handover | None = None  # while its host shuts down
        self.is_port_blocked = False
        self.leader: SimLeader | None = None
        self.assignment: Assignment | None = None
        self.started_s: float | None = None
        self._disk = DurableState()
        self._is_storing = False

    def now_s(self) -> float:
        """Return its own, drifting time."""
        return self.world.loop.time() * self.clock_rate

    def power_on(self) -> None:
        """Boot, and resume the stored assignment without a leader."""
        if self.keeper is None:
            self.keeper, self._is_storing = (
                LeaseKeeper(self.node_id, self._disk, self.now_s()),
                False,
            )
            self.start_daemon()
            self._renew(self.keeper)

    def power_off(self) -> None:
        """Lose everything but the disk."""
        self._stop_writer("power cut")
        self.keeper = None
        self.kill_daemon()

    async def shut_down(self) -> None:
        """Ask for a handover and switch off afterwards, unless the daemon ends meanwhile."""
        if self.has_daemon and self.handover is None:
            self.handover = handover = Handover(LoopClock(self.world.loop, Gate()))
            self.leader = None  # it reconnects
            is_allowed = await handover.wait(40.0)
            if self.handover is handover:
                self.world.trace(self.name, "shuts down; allowed:", is_allowed)
                self.power_off()

    def start_daemon(self) -> None:
        """Start the daemon, if the node has power."""
        if self.keeper is not None and not self.has_daemon:
            self.has_daemon, self.life = True, self.life + 1
            self.peer = SimPeer(self)

    def kill_daemon(self) -> None:
        """End the daemon, its stream and its relays."""
        self.has_daemon, self.leader, self.handover = False, None, None
        self.pool.copies_began_s.clear()
        if self.peer is not None:
            self.peer.stop()

    # ---- the writer

    def run_agent(self) -> None:
        """Start or stop the writer, as the assignment says."""
        if not self.has_daemon or self.assignment is None:
            return
        if all(task.stop for task in self.assignment.tasks if task.slot.service == "db"):
            self._stop_writer("assignment")
        elif (
            self.started_s is None
            and all(name in self.pool.volumes for name in self.world.volume_names)
            and not self.keeper.list_expiring(self.now_s())
            and self.world.can_get_image(self, "db")
        ):
            self.started_s = self.world.loop.time()
            self.world.checker.note_start(self)
            self.flush()

    def list_users(self, name: str) -> tuple[str, ...]:
        """Return the containers that mount a volume."""
        is_mounted = self.started_s is not None and name in self.world.volume_names
        return (f"{PROJECT}/db.1",) if is_mounted else ()

    def flush(self) -> None:
        """Add the writer's writes until now to its volumes."""
        if self.started_s is None:
            return
        span = (self.started_s, self.world.loop.time())
        for name in self.world.volume_names:
            volume = self.pool.volumes[name]
            volume.writes = (*(item for item in volume.writes if item[0] != span[0]), span)
        self.world.checker.note_writes(self, volume.writes)

    def _stop_writer(self, cause: str) -> None:
        if self.started_s is not None:
            self.flush()
            self.started_s = None
            self.world.checker.note_stop(self, cause)

    # ---- the fence

    def assign_leases(self, assignment: LeaseAssignment) -> ReplicaReport:
        """Execute ASSIGN_LEASES."""
        self.keeper.assign(assignment, self.now_s())
        self._store(self.keeper)
        return ReplicaReport(leases=self.keeper.report(self.now_s()))

    def receive(self, sender: SimNode, data: bytes) -> None:
        """Handle a datagram."""
        if self.keeper is None:
            return
        if response := self.keeper.receive(data, self.now_s()):
            self.world.send_datagram(self, sender, response)

    def _renew(self, keeper: LeaseKeeper) -> None:
        if keeper is not self.keeper:
            return
        world = self.world
        world.loop.call_later(1.0 / self.clock_rate, self._renew, keeper)
        if not self._disk.assignment.held:
            return
        for request in keeper.build_requests(world.rng.randbytes(NONCE_BYTES), self.now_s()):
            if request.address:
                world.send_datagram(self, world.nodes[request.witness], request.data)
        if not self._is_storing and keeper.find_unstored() is not None:
            self._is_storing = True
            world.loop.call_later(world.rng.uniform(0.0, 0.5), self._store, keeper)
        self._enforce(keeper)

    def _store(self, keeper: LeaseKeeper) -> None:
        if keeper is self.keeper:
            self._is_storing = False
            if (state := keeper.find_unstored()) is not None:
                self._disk = state
                keeper.mark_stored(state)
                self._enforce(keeper)

    def _enforce(self, keeper: LeaseKeeper) -> None:
        if keeper is not self.keeper or self.started_s is None:
            return
        expiry_s = min(keeper.list_expiries().values(), default=math.inf)
        remaining_s = (expiry_s - self.now_s()) / self.clock_rate + KILL_DELAY_S
        if remaining_s <= 1e-6:
            self._stop_writer("fence")
        elif remaining_s <= 1.0 / self.clock_rate:
            self.world.loop.call_later(remaining_s, self._enforce, keeper)
