"""Runs a node's real `StandingRounds` on its simulated pool, over channels that break."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

from dray.addresses import HostPort
from dray.cluster.replication import ReplicaAction
from dray.errors import Unavailable
from dray.node.transfer.credentials import derive_grant_id
from dray.node.volumes.standing import StandingRounds

_POLL_INTERVAL_S = 5.0


class SimChannel:
    """One end of a channel; it fails when either node or their link does."""

    def __init__(self, node, other):
        self.peer = None
        self._nodes = (node, other)
        self._lives = (node.life, other.life)
        self._inbox = asyncio.Queue()
        self._error = None

    def is_broken(self):
        """Return whether nothing can pass any more."""
        (first, second), cuts = self._nodes, self._nodes[0].world.cuts
        is_cut = cuts.get((first.name, second.name)) or cuts.get((second.name, first.name))
        is_up = first.has_daemon and second.has_daemon and self._lives == (first.life, second.life)
        return bool(self._error or is_cut or not is_up)

    async def send(self, piece):
        """Deliver a piece; None ends the stream."""
        world = self._nodes[0].world
        await asyncio.sleep(world.peer_rng.uniform(0.001, 0.02))
        if self.is_broken() or world.peer_rng.random() < world.relay_fault_rate:
            raise self._error or Unavailable("the channel broke")
        self.peer._inbox.put_nowait(piece)

    async def end(self):
        """End the stream."""
        await self.send(None)

    async def receive(self):
        """Yield a stream."""
        while True:
            try:
                async with asyncio.timeout(_POLL_INTERVAL_S):
                    piece = await self._inbox.get()
            except TimeoutError:
                if self.is_broken():
                    raise Unavailable("the channel broke") from None
                continue
            if piece is None:
                return
            if isinstance(piece, Exception):
                raise piece
            yield piece

    def close(self, error=None):
        """End both ends."""
        for end in (self, self.peer):
            if end._error is None:
                end._error = Unavailable(str(error or "the channel was closed"))
                end._inbox.put_nowait(end._error)


class SimPeer:
    """The standing rounds of one life of a daemon, and their transport."""

    def __init__(self, node):
        self._node = node
        self._world = world = node.world
        self._listeners = {}
        clock = SimpleNamespace(
            monotonic_s=node.now_s,
            boottime_s=node.now_s,
            sleep=lambda seconds: asyncio.sleep(seconds / node.clock_rate),
        )
        log = SimpleNamespace(
            debug=lambda event, **_: world.checker.counts.update([event]),
            warning=lambda event, **fields: world.trace(node.name, event, fields),
        )
        self.rounds = StandingRounds(
            node.node_id,
            self._execute,
            node.pool.count_replacements,
            self._has_changed,
            self,
            lambda _: HostPort("127.0.0.1", 1),
            world.peer_rng.randbytes,
            clock,
            log,
        )
        self._task = asyncio.create_task(self.rounds.run())
        self._task.add_done_callback(self._note_end)

    def stop(self):
        """End with the daemon."""
        self._task.cancel()

    def _note_end(self, task):
        if not task.cancelled():
            self._world.checker.fail(f"crash: {task.exception()!r}")

    async def _has_changed(self, names, snapshot_id, flushes):
        self._node.flush()
        return self._node.pool.has_changed(names, snapshot_id)

    async def _execute(self, command, stream=None):
        node, world = self._node, self._world
        await asyncio.sleep(world.peer_rng.uniform(0.001, 0.05))
        if command.action is ReplicaAction.SEND:
            await asyncio.sleep(world.transfer_s)
            await stream.write(node.pool.send(command))
        elif command.action is ReplicaAction.RECEIVE:
            data = b"".join([piece async for piece in stream.read()])
            node.pool.receive(command, data, stream.opened_boottime_s)
            world.trace(node.name, "receives", command.snapshot_id)
        elif command.action is ReplicaAction.PRUNE:
            world.checker.note_standing_prune(node, command)
        node.flush()
        return node.pool.execute(command)

    async def pace(self, size_bytes):
        """Limit nothing."""

    @contextlib.asynccontextmanager
    async def listen(self, grant):
        """Accept the grant's source."""
        grant_id, channels = derive_grant_id(grant), asyncio.Queue()
        self._listeners[grant_id] = channels
        try:
            yield SimpleNamespace(accept=channels.get)
        finally:
            if self._listeners.get(grant_id) is channels:
                del self._listeners[grant_id]

    @contextlib.asynccontextmanager
    async def connect(self, grant):
        """Connect, if the target has the same grant."""
        target = self._world.nodes[grant.target_node_id]
        ours, theirs = SimChannel(self._node, target), SimChannel(target, self._node)
        ours.peer, theirs.peer = theirs, ours
        if ours.is_broken() or derive_grant_id(grant) not in target.peer._listeners:
            raise Unavailable("it did not accept the grant")
        target.peer._listeners[derive_grant_id(grant)].put_nowait(theirs)
        try:
            yield ours
        finally:
            ours.close()
