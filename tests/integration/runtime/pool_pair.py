"""Two nodes with real pools, which replicate under standing grants over the loopback interface."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from collections.abc import AsyncIterator, Sequence

from dray.addresses import HostPort
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaVolume, StandingGrant
from dray.cluster.transfers import GRANT_ID_BYTES, TRANSFER_PREFIX, TransferGrant
from dray.node.system.signals import cancel_and_discard
from dray.node.transfer.transport import Transport
from dray.node.volumes.standing import StandingRounds
from tests.integration.runtime.pool_node import CLUSTER_ID, LOG, Node
from tests.support.builders import node_id

PREFIX = "holder-"


def a_grant(volume: ReplicaVolume, file_volumes: tuple[str, ...] = ()) -> StandingGrant:
    """Return a continuous grant under which no round is ever overdue."""
    transfer = TransferGrant(node_id(1), node_id(2), volume.spec.name, secrets.token_bytes(32))
    return StandingGrant(transfer, (volume,), 3_600.0, PREFIX, True, file_volumes)


class Peer:
    """A node's standing rounds.

    Attributes:
        executed: The commands that they have completed, each with its time.
    """

    def __init__(self, number: int, node: Node, holder_address: HostPort) -> None:
        self.node = node
        self.executed: list[tuple[float, ReplicaCommand]] = []
        self.transport = Transport("127.0.0.1", node.clock)
        self.rounds = StandingRounds(
            node_id(number),
            self._execute,
            node.transfers.count_replacements,
            node.store.has_changed,
            self.transport,
            lambda _: holder_address,
            secrets.token_bytes,
            node.clock,
            LOG,
        )

    def list_executed(self, action: ReplicaAction) -> list[tuple[float, ReplicaCommand]]:
        """Return the completed commands of one kind."""
        return [(at_s, command) for at_s, command in self.executed if command.action is action]

    async def _execute(self, command, stream=None):
        report = await self.node.store.execute(
            command,
            cluster_id=CLUSTER_ID,
            opened_boottime_s=stream.opened_boottime_s if stream else 0.0,
            read=stream and stream.read,
            write=stream and stream.write,
        )
        self.executed.append((self.node.clock.monotonic_s(), command))
        return report


async def _run_leader_round(source: Peer, holder: Node, volume: ReplicaVolume) -> None:
    """Replace both nodes' snapshots by a new one, which the standing rounds then continue."""
    snapshot_id, pieces = PREFIX + secrets.token_hex(8), asyncio.Queue(1)
    (stored,) = (await holder.do("INSPECT", volume)).volumes
    parent_id = stored.snapshots[-1].snapshot_id if stored.snapshots else ""

    async def send() -> None:
        for action in (ReplicaAction.SNAPSHOT, ReplicaAction.SEND):
            with source.rounds.observe(ReplicaCommand(action, (volume,), snapshot_id)):
                await source.node.do(
                    action.name,
                    volume,
                    snapshot_id=snapshot_id,
                    parent_id=parent_id,
                    write=pieces.put,
                )
        await pieces.put(b"")

    async def read() -> AsyncIterator[bytes]:
        while piece := await pieces.get():
            yield piece

    await asyncio.gather(send(), holder.do("RECEIVE", volume, snapshot_id=snapshot_id, read=read))
    for node in (source.node, holder):
        (stored,) = (await node.do("INSPECT", volume)).volumes
        older = tuple(item.snapshot_id for item in stored.snapshots[:-1])
        await node.do("PRUNE", volume, remove_ids=older)


async def _accept(listener: socket.socket, transport: Transport) -> None:
    """Pass connections on, as gossip does."""
    loop = asyncio.get_running_loop()
    while True:
        connection, _ = await loop.sock_accept(listener)
        with connection:
            start = await loop.sock_recv(connection, len(TRANSFER_PREFIX) + GRANT_ID_BYTES)
            transport.adopt(start.removeprefix(TRANSFER_PREFIX), connection.dup())


@contextlib.asynccontextmanager
async def replicate(
    source: Node, holder: Node, grants: Sequence[StandingGrant]
) -> AsyncIterator[tuple[Peer, Peer]]:
    """Bring the holder up to date, and use the grants within the block."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        address = HostPort(*listener.getsockname())
        peers = Peer(1, source, address), Peer(2, holder, address)
        for grant in grants:
            await _run_leader_round(peers[0], holder, grant.volumes[0])
        tasks = [asyncio.create_task(_accept(listener, peers[1].transport))]
        for peer in reversed(peers):
            peer.rounds.assign(grants, 1, 1)
            tasks.append(asyncio.create_task(peer.rounds.run()))
        try:
            yield peers
        finally:
            await cancel_and_discard(*tasks)
