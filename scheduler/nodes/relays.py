"""Relays users' streaming calls, such as logs, exec and copy, through the leader to a node.

The leader requests a relay on the node's stream, and the node opens it as a separate RPC. A random
single-use id proves that the relay was requested. gRPC provides backpressure in both directions.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final

import grpc

from dray.api.v1 import node_pb2, replication_pb2, stream_pb2
from dray.clock import Clock
from dray.cluster.backup_jobs import BackupReport, TunnelData
from dray.cluster.builds import BuildReport
from dray.cluster.node_messages import PullProgress, TaskLayer
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.replication import ReplicaCommand, ReplicaReport
from dray.cluster.transfers import TransferReport, TransferRoute
from dray.convert import error_from_proto, from_proto, to_proto
from dray.errors import PermissionDenied, ResourceExhausted, Unavailable
from dray.model import NodeCondition
from dray.names import ID_BYTES, NodeId, id_text
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.state.core.interfaces import RelayInput, RelayOutput
from dray.views import (
    ComposeReport,
    DataInventory,
    DirectoryReport,
    DnsAnswer,
    ExecOutput,
    ImageInfo,
    LogLines,
    LogNotice,
    MembersAnswer,
    StorageAnswer,
    StorageRemoved,
)

RELAYS_MAX: Final = 512  # open at once on this scheduler
RELAY_OPEN_TIMEOUT_S: Final = 30.0  # a node that is short of CPU time needs long for the handshake
READINESS_CHECK_INTERVAL_S: Final = 5.0  # the wait for a failed node ends at the next check
# Half of the scheduler's and of a node's; backups and replication need relays too.
TENANT_RELAYS_MAX: Final = 256
TENANT_RELAYS_PER_NODE_MAX: Final = 32
# The keys are fields of `RelayRequest.message`.
_OUTPUT_CLASS_BY_KIND: Final[dict[str, type[RelayOutput]]] = {
    "log_lines": LogLines,
    "log_notice": LogNotice,
    "exec_output": ExecOutput,
    "members": MembersAnswer,
    "dns": DnsAnswer,
    "pull": PullProgress,
    "image": ImageInfo,
    "storage": StorageAnswer,
    "inventory": DataInventory,
    "layer": TaskLayer,
    "directory": DirectoryReport,
    "compose": ComposeReport,
    "removed": StorageRemoved,
    "build": BuildReport,
    "backup": BackupReport,
    "tunnel": TunnelData,
    "replica": ReplicaReport,
    "transfer": TransferReport,
}
RELAY_TENANT: Final[ContextVar[str]] = ContextVar("relay tenant", default="")
"""The tenant whose streaming call is being served; empty: none."""


class NodeRelay:
    """One call of a user, carried to a node. `serve` is called by the node's side."""

    def __init__(self, node_id: NodeId, node_name: str) -> None:
        """Make a relay that the node has not opened yet."""
        self.node_id = node_id
        self.node_name = node_name
        self.tenant = RELAY_TENANT.get()
        self.copied_bytes = 0
        self._grpc_context: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._closed = asyncio.Event()
        self._has_ended = False

    async def serve(self, context: Any) -> None:
        """Hand the node's call to the user's side until one of them ends it."""
        if self._grpc_context.done():
            return  # the user has given up
        self._grpc_context.set_result(context)
        try:
            await self._closed.wait()
        finally:
            self._has_ended = True
            self._closed.set()

    async def wait_until_open(self) -> None:
        """Wait for the node."""
        await asyncio.shield(self._grpc_context)

    def close(self) -> None:
        """End the relay: the node's call ends, and a waiting caller gets an error."""
        self._has_ended = True
        if not self._grpc_context.done():
            self._grpc_context.set_exception(self._connection_lost_error())
            self._grpc_context.exception()  # mark as retrieved: perhaps nobody waits
        self._closed.set()

    async def output(self) -> AsyncIterator[RelayOutput]:
        """Yield what the node sends, until its end; see `api.core.interfaces.Relay`."""
        context = await self._grpc_context
        while True:
            try:
                request = await context.read()
            except (grpc.RpcError, grpc.aio.UsageError, asyncio.InvalidStateError) as error:
                raise self._connection_lost_error() from error
            if request is grpc.aio.EOF:
                raise self._connection_lost_error()
            kind = request.WhichOneof("message")
            if kind == "end":
                self._handle_end(request.end)
                return
            item = _decode_output(kind, request)
            if item is not None:
                yield item

    async def send(self, message: RelayInput) -> None:
        """Send something to the node; see `api.core.interfaces.Relay`."""
        if isinstance(message, bytes):
            await self._write(node_pb2.RelayResponse(archive=message))
        elif isinstance(message, ReplicaCommand):
            command = to_proto(message, replication_pb2.ReplicaCommand)
            await self._write(node_pb2.RelayResponse(replica=command))
        elif isinstance(message, TransferRoute):
            route = to_proto(message, replication_pb2.TransferRoute)
            await self._write(node_pb2.RelayResponse(route=route))
        else:
            exec_input = to_proto(message, stream_pb2.ExecInput)
            await self._write(node_pb2.RelayResponse(exec_input=exec_input))

    async def end_input(self) -> None:
        """Tell the node that the archive is complete."""
        await self._write(node_pb2.RelayResponse(archive_end=True))

    async def _write(self, response: node_pb2.RelayResponse) -> None:
        context = await self._grpc_context
        if self._has_ended:
            raise self._connection_lost_error()
        try:
            await context.write(response)
        except (grpc.RpcError, grpc.aio.UsageError, asyncio.InvalidStateError) as error:
            raise self._connection_lost_error() from error

    def _handle_end(self, end: node_pb2.RelayEnd) -> None:
        self.copied_bytes = end.copied_bytes
        if end.code:
            raise error_from_proto(end.code, end.error.message, end.error.SerializeToString())

    def _connection_lost_error(self) -> Unavailable:
        return Unavailable(
            f"node {self.node_name}, or the connection to it, was lost: the response is incomplete",
            hint="try again",
        )


class NodeRelayBroker:
    """Opens relays to nodes while this scheduler leads: a `api.core.interfaces.RelayBroker`."""

    def __init__(
        self,
        streams: Callable[[], NodeStreams],
        *,
        random_bits: Callable[[int], int],
        clock: Clock,
    ) -> None:
        """Start without relays.

        Args:
            streams: Returns the term's streams, or raises `NotLeader`.
            random_bits: Source of ids, unguessable.
            clock: Measures how long a node may take.
        """
        self._get_streams = streams
        self._random_bits = random_bits
        self._clock = clock
        self._pending_by_id: dict[bytes, NodeRelay] = {}
        self._active_relays: set[NodeRelay] = set()

    @contextlib.asynccontextmanager
    async def open(self, node_id: NodeId, request: OpenRelay) -> AsyncIterator[NodeRelay]:
        """Request a relay of a node and wait for it; see `api.core.interfaces.RelayBroker`."""
        streams = self._get_streams()
        if len(self._active_relays) >= RELAYS_MAX:
            raise ResourceExhausted(
                f"this scheduler already serves {RELAYS_MAX} logs, commands and copies",
                hint="close some of them",
            )
        relay = NodeRelay(node_id, streams.node_name_of(node_id))
        self._check_tenant_share(relay)
        relay_id = self._random_bits(ID_BYTES * 8).to_bytes(ID_BYTES, "big")
        self._active_relays.add(relay)
        self._pending_by_id[relay_id] = relay
        try:
            streams.open_relay(node_id, replace(request, relay_id=relay_id))
            await self._wait_until_open(relay)
            yield relay
        finally:
            self._pending_by_id.pop(relay_id, None)
            self._active_relays.discard(relay)
            relay.close()

    def _check_tenant_share(self, relay: NodeRelay) -> None:
        if not relay.tenant:
            return
        nodes = [other.node_id for other in self._active_relays if other.tenant == relay.tenant]
        for count, limit, place in (
            (nodes.count(relay.node_id), TENANT_RELAYS_PER_NODE_MAX, f"on {relay.node_name}"),
            (len(nodes), TENANT_RELAYS_MAX, "in the cluster"),
        ):
            if count >= limit:
                raise ResourceExhausted(
                    f"the tenant {relay.tenant} already has {limit} logs, commands and copies "
                    f"open {place}",
                    hint="close some of them",
                )

    def claim(self, hello: node_pb2.RelayHello) -> NodeRelay:
        """Return the relay that a node opens; this succeeds once.

        Raises:
            PermissionDenied: It was not requested from this node and incarnation.
            InvalidRequest: An id is malformed.
            NotLeader: Another scheduler leads.
        """
        relay = self._pending_by_id.pop(hello.relay_id, None)
        node_id = NodeId(id_text(hello.node_id))
        life = self._get_streams().observations.incarnation_of(node_id)
        if relay is None or relay.node_id != node_id or life != hello.life:
            raise PermissionDenied("this relay was not requested, or is open already")
        return relay

    def close(self) -> None:
        """End all relays: this scheduler no longer leads."""
        for relay in self._active_relays:
            relay.close()

    async def _wait_until_open(self, relay: NodeRelay) -> None:
        waited_s, is_ready = 0.0, True
        while is_ready and waited_s < RELAY_OPEN_TIMEOUT_S:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READINESS_CHECK_INTERVAL_S):
                    await relay.wait_until_open()
                    return
            waited_s += READINESS_CHECK_INTERVAL_S
            condition = self._get_streams().observations.condition_of(relay.node_id)
            is_ready = condition is NodeCondition.READY
        raise Unavailable(
            f"node {relay.node_name} did not open the relay within {waited_s:g} s",
            hint="the node is busy or cannot reach this scheduler a second time; try again",
        )


def _decode_output(kind: str | None, request: node_pb2.RelayRequest) -> RelayOutput | None:
    """Return a node's message on a relay; None: this version does not know its kind."""
    if kind == "archive":
        return request.archive
    if kind is None or kind not in _OUTPUT_CLASS_BY_KIND:
        return None
    return from_proto(getattr(request, kind), _OUTPUT_CLASS_BY_KIND[kind], name=kind)
