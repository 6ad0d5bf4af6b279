"""Sends replication commands to nodes, and carries a snapshot from one node to another."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from dray.cluster.relay_messages import OpenRelay
from dray.cluster.replication import (
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
    ReplicaSession,
    ReplicaVolume,
)
from dray.cluster.transfers import TransferReport
from dray.errors import DrayError, ErrorCode, PeerMisbehaved, Unavailable
from dray.names import NodeId
from dray.scheduler.state.core.interfaces import Relay, RelayBroker
from dray.scheduler.state.transfers import carry, pump

COMMAND_TIMEOUT_S: Final = 120.0  # also between two pieces of a snapshot; a flush can be slow
REPLICA_SESSION: Final = OpenRelay(replicas=ReplicaSession())
_FINISH_TIMEOUT_S: Final = 600.0  # for the holder to write all that it has received


class NodeConnection:
    """A relay to one node, which ends with the first command that fails.

    Attributes:
        has_refused: The node has responded with an error.
    """

    def __init__(self, relay: Relay, name: str) -> None:
        """Wrap an open relay."""
        self.relay = relay
        self.name = name
        self.has_refused = False
        self._output = relay.output()

    async def execute(
        self, command: ReplicaCommand, timeout_s: float | None = COMMAND_TIMEOUT_S
    ) -> ReplicaReport:
        """Return the response to a command.

        Raises:
            DrayError: It failed, or its result is unknown.
        """
        with contextlib.suppress(Unavailable):  # the node has ended the relay, and says why
            await self.relay.send(command)
        return await self.read_report(timeout_s)

    async def read_report(self, timeout_s: float | None) -> ReplicaReport:
        """Wait for the report that ends a command."""
        message = await self.read(timeout_s)
        if not isinstance(message, ReplicaReport):
            raise PeerMisbehaved(f"node {self.name} sent data that was not asked for")
        return message

    async def read(self, timeout_s: float | None) -> ReplicaReport | TransferReport | bytes:
        """Wait for a report, or for a piece of a snapshot or its progress."""
        try:
            async with asyncio.timeout(timeout_s):
                message = await anext(self._output, None)
        except TimeoutError:
            raise Unavailable(f"node {self.name} has not responded for {timeout_s:g} s") from None
        except DrayError as error:
            if error.code is not ErrorCode.UNAVAILABLE:
                self.has_refused = True
                error.message = f"{self.name}: {error.message}"
            raise
        if not isinstance(message, ReplicaReport | TransferReport | bytes):
            raise PeerMisbehaved(f"node {self.name} sent an unexpected response")
        return message


@contextlib.asynccontextmanager
async def connect(relays: RelayBroker, node_id: NodeId, name: str) -> AsyncIterator[NodeConnection]:
    """Open a connection; closing it cancels the node's command."""
    async with relays.open(node_id, REPLICA_SESSION) as relay:
        yield NodeConnection(relay, name)


@dataclass(frozen=True, slots=True)
class NodePair:
    """The connections to a volume's node and to a holder, between which snapshots pass."""

    source: NodeConnection
    holder: NodeConnection
    is_direct: bool = False

    async def transfer_snapshot(
        self,
        volume: ReplicaVolume,
        snapshot_id: str,
        parent_id: str,
        on_bytes: Callable[[int], None],
    ) -> None:
        """Copy a snapshot, or its difference from a parent that both nodes have.

        Raises:
            DrayError: The holder may not have it.
        """
        source, holder = self.source, self.holder
        receive = ReplicaCommand(ReplicaAction.RECEIVE, (volume,), snapshot_id)
        await holder.relay.send(receive)
        await source.relay.send(replace(receive, action=ReplicaAction.SEND, parent_id=parent_id))
        pumping = pump(
            partial(source.read, COMMAND_TIMEOUT_S),
            holder.relay,
            on_bytes,
            is_direct=self.is_direct,
            write_timeout_s=COMMAND_TIMEOUT_S,
        )
        result = holder.read_report(None)
        await carry(pumping, result, waits_for_source=True, finish_timeout_s=_FINISH_TIMEOUT_S)
