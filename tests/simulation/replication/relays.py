"""Simulates relays to nodes: commands are delayed, cut, or executed without a response."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING

from dray.cluster.relay_messages import OpenRelay
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.errors import DrayError, Unavailable
from dray.names import NodeId
from dray.node.volumes.handover import HANDOVER_ACTIONS
from tests.simulation.replication import node_storage_commands
from tests.simulation.replication.images import ImageRelay, is_for_images

if TYPE_CHECKING:
    from tests.simulation.replication.leader import SimLeader
    from tests.simulation.replication.node import SimNode

_TRACED = (ReplicaAction.CLONE, ReplicaAction.DEMOTE, ReplicaAction.PRUNE, ReplicaAction.SNAPSHOT)


class SimRelay:
    """One relay. A command that is on its way when the leader closes it may still be executed."""

    def __init__(self, node: SimNode, request: OpenRelay) -> None:
        """Open it."""
        self.copied_bytes = 0
        self._request = request
        self._node = node
        self._world = node.world
        self._life = node.life
        self._opened_s = node.now_s()
        self._output: asyncio.Queue[ReplicaReport | bytes | DrayError] = asyncio.Queue()
        self._busy_until_s = 0.0
        self._has_ended = False
        self._receiving: ReplicaCommand | None = None
        self._stream = b""
        if not request.replicas and not request.copy_to:
            self._schedule(self._serve, None)

    async def output(self) -> AsyncIterator[ReplicaReport | bytes]:
        """Yield what the node sends."""
        while not isinstance(message := await self._output.get(), DrayError):
            if message is None:
                return
            yield message
        raise message

    async def send(self, message: ReplicaCommand | bytes) -> None:
        """Send a command, or a piece of a snapshot."""
        if self._has_ended:
            raise Unavailable("the relay has ended")
        if isinstance(message, bytes):
            self._stream += message
        elif message.action is ReplicaAction.RECEIVE:
            self._receiving, self._stream = message, b""
        else:
            self._schedule(self._execute, message)

    async def end_input(self) -> None:
        """End a snapshot's stream."""
        if self._has_ended:
            raise Unavailable("the relay has ended")
        self._schedule(self._serve if self._request.copy_to else self._receive, self._receiving)

    def check_link(self) -> bool:
        """End the relay if its node is gone; return whether it is still open."""
        node = self._node
        if not self._has_ended and (node.life != self._life or not self._world.is_reachable(node)):
            self._end(Unavailable(f"node {node.name} was lost"))
        return not self._has_ended

    def _end(self, error: DrayError) -> None:
        self._has_ended = True
        self._output.put_nowait(error)

    def _schedule(self, step: Callable[[ReplicaCommand], None], command: ReplicaCommand) -> None:
        world = self._world
        is_slow = world.rng.random() < 3 * world.relay_fault_rate
        delay_s = world.rng.uniform(0.001, 6.0 if is_slow else 0.05)
        if self._request.copy_to or self._request.backup:
            delay_s += world.transfer_s
        elif command and command.action is ReplicaAction.SEND:
            delay_s += world.transfer_s * (1 if command.parent_id else 3)
        self._busy_until_s = max(self._busy_until_s, world.loop.time()) + delay_s
        world.loop.call_at(self._busy_until_s, self._run, step, command)

    def _run(self, step: Callable[[ReplicaCommand], None], command: ReplicaCommand) -> None:
        rng, rate = self._world.rng, self._world.relay_fault_rate
        if rng.random() < rate:
            self._end(Unavailable("the relay was cut"))
        if not self.check_link():
            return
        if rng.random() < rate:
            self._end(Unavailable("the response was lost"))
        try:
            step(command)
        except DrayError as error:
            self._world.trace(self._node.name, "refuses", command and command.action.name, error)
            self._end(error)
        if not command or command.action not in (ReplicaAction.ASSIGN_LEASES, *HANDOVER_ACTIONS):
            self._world.on_command()

    def _serve(self, _: None) -> None:
        for message in node_storage_commands.serve(self._node, self._request, self._stream):
            self._output.put_nowait(message)
        self._output.put_nowait(None)

    def _execute(self, command: ReplicaCommand) -> None:
        node = self._node
        if command.action in HANDOVER_ACTIONS:
            if node.handover is None:  # a node of 70e288b2 never asks, and could not decode it
                self._world.checker.fail(f"unknown command: {node.name} asked for no handover")
            else:
                node.handover.note_command(command)
            self._output.put_nowait(ReplicaReport())
            return
        if command.action is ReplicaAction.ASSIGN_LEASES:
            version = (command.leases.epoch, command.leases.revision)
            node.peer.rounds.assign(command.standing_grants, *version)
            self._output.put_nowait(node.assign_leases(command.leases))
            return
        if command.action is ReplicaAction.SEND:
            self._output.put_nowait(node.pool.send(command))
        elif command.action in _TRACED:
            self._world.trace(
                node.name, command.action.name, command.snapshot_id, command.remove_ids
            )
            node.flush()
        with node.peer.rounds.observe(command):
            report = node.pool.execute(command)
        if command.action is ReplicaAction.INSPECT and command.snapshot_id:
            node.flush()
            report = node.pool.compare(command, self._opened_s)
            report = node.peer.rounds.answer_comparison(command, report)
        node.peer.rounds.note_report(command, report)
        if command.action is ReplicaAction.INSPECT and command.volumes:
            self._world.checker.note_inspection(node, report)
        self._output.put_nowait(report)

    def _receive(self, command: ReplicaCommand) -> None:
        self._node.pool.receive(command, self._stream, self._opened_s)
        self._output.put_nowait(self._node.pool.report(command))


class SimRelayBroker:
    """Opens relays to the nodes that have a stream to one leader."""

    def __init__(self, leader: SimLeader) -> None:
        """Start without relays."""
        self._leader = leader
        self.open_relays: list[SimRelay] = []

    @contextlib.asynccontextmanager
    async def open(self, node_id: NodeId, request: OpenRelay) -> AsyncIterator[SimRelay]:
        """Open a relay."""
        world = self._leader.world
        node = world.nodes[node_id]
        if node.leader is not self._leader or not world.is_reachable(node):
            await asyncio.sleep(world.rng.choice((0.0, 5.0)))
            raise Unavailable(f"node {node.name} did not open the relay")
        kind = ImageRelay if is_for_images(request) else SimRelay
        self.open_relays.append(relay := kind(node, request))
        try:
            yield relay
        finally:
            self.open_relays.remove(relay)
