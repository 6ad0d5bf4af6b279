"""Serves the requests that the leader relays to this node, with the features' handlers.

The leader requests a relay on the node's stream. The node opens a separate gRPC call to the leader
and responds there. gRPC provides backpressure: if the user stops reading, so does the node.
In a transfer between nodes, the same methods of `Relay` may use a direct channel for the archive.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Final, TypeAlias

import grpc

from dray.addresses import HostPort
from dray.api.v1 import node_pb2
from dray.clock import Clock
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.transfers import TransferGrant, TransferReport
from dray.convert import CHUNK_BYTES_MAX, error_to_proto, from_proto, to_proto
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, Unavailable, Unimplemented
from dray.names import id_bytes
from dray.node.agent.core.identity import Identity
from dray.node.session.stream import SessionSettings
from dray.node.system.signals import cancel_and_discard
from dray.node.transfer.channel import PIECE_BYTES_MAX, Channel
from dray.node.transfer.transport import Transport
from dray.utils.timeouts import cancel_and_wait

CONCURRENT_RELAYS_MAX: Final = 64  # requests that one node works on at once
PENDING_RELAYS_MAX: Final = 1_024  # twice what a leader requests at once
PROGRESS_INTERVAL_S: Final = 1.0
# For the user's side to read the final message. Hanging up discards what it has not read yet, and
# its reader may be a pager or a slow disk.
CLOSE_TIMEOUT_S: Final = 3_600.0
_FIELD_BY_MESSAGE_NAME: Final = {
    field.message_type.name: field.name
    for field in node_pb2.RelayRequest.DESCRIPTOR.fields
    if field.message_type is not None
}

RelayInput: TypeAlias = node_pb2.RelayResponse


def make_unsupported_error() -> Unimplemented:
    """Return the error for a request of a newer leader."""
    return Unimplemented(
        "this node's version of dray does not support this request", hint="upgrade the node"
    )


class RelayServer:
    """The open relays of the node.

    Attributes:
        handlers: By the field of `OpenRelay` that is set; each gets that field's value.
    """

    def __init__(
        self,
        settings: SessionSettings,
        identity: Identity,
        transport: Transport,
        clock: Clock,
        log: Logger,
    ) -> None:
        self.handlers: dict[str, Callable[[Relay, Any], Awaitable[None]]] = {}
        self._settings = settings
        self._identity = identity
        self._transport = transport
        self._clock = clock
        self._log = log
        self._pending_relays: asyncio.Queue[tuple[node_pb2.OpenRelay, HostPort]] = asyncio.Queue(
            PENDING_RELAYS_MAX
        )
        self._active_count = 0

    def open(self, message: node_pb2.OpenRelay, leader: HostPort) -> None:
        """Queue a relay to be opened."""
        with contextlib.suppress(asyncio.QueueFull):  # its user times out
            self._pending_relays.put_nowait((message, leader))

    async def run(
        self, clean_ups: Iterable[Callable[[], Coroutine[None, None, None]]] = ()
    ) -> None:
        """Serve relays until cancelled; `clean_ups` remove what interrupted relays have left."""
        async with asyncio.TaskGroup() as group:
            for clean_up in clean_ups:
                group.create_task(clean_up(), name="relay clean-up")
            while True:
                message, address = await self._pending_relays.get()
                group.create_task(self._serve_relay(message, address), name="relay")

    async def _serve_relay(self, message: node_pb2.OpenRelay, address: HostPort) -> None:
        """Serve one relay to its end; a failure is reported to its user only."""
        assert self._identity.cluster_id is not None
        hello = node_pb2.RelayHello(
            cluster_id=id_bytes(self._identity.cluster_id),
            node_id=id_bytes(self._identity.node_id),
            life=self._identity.life,
            relay_id=message.relay_id,
        )
        try:
            async with contextlib.AsyncExitStack() as stack:
                stub = await stack.enter_async_context(self._settings.open_stub(address))
                relay = Relay(stub.Relay(), self._clock.boottime_s())
                await relay.run(hello, partial(self._dispatch_within_limit, relay, message, stack))
        except (
            grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError, TimeoutError
        ) as error:  # fmt: skip
            self._log.debug("relay lost", error=str(error) or "timed out waiting for the close")

    async def _dispatch_within_limit(
        self, relay: Relay, message: node_pb2.OpenRelay, stack: contextlib.AsyncExitStack
    ) -> None:
        """Serve a request or refuse it; one that only waits for its reader is not counted."""
        if self._active_count >= CONCURRENT_RELAYS_MAX:
            self._log.warning("too many relays", count=self._active_count)
            raise Unavailable(
                f"the node already serves {CONCURRENT_RELAYS_MAX} logs, commands and copies",
                hint="close some of them",
            )
        self._active_count += 1
        try:
            await self._dispatch(relay, message, stack)
        finally:
            self._active_count -= 1

    async def _dispatch(
        self, relay: Relay, message: node_pb2.OpenRelay, stack: contextlib.AsyncExitStack
    ) -> None:
        request = from_proto(message, OpenRelay, name="relay")
        if request.transfer is not None:
            channel = await self._open_channel(relay, request.transfer, stack)
            relay.begin_transfer(channel, self._transport.pace, self._clock)
        purpose = message.WhichOneof("purpose") or ""
        if purpose not in self.handlers:
            raise make_unsupported_error()
        await self.handlers[purpose](relay, getattr(request, purpose))
        if (
            request.transfer is not None
            and request.transfer.source_node_id == self._identity.node_id
        ):
            await relay.end_only_stream()

    async def _open_channel(
        self, relay: Relay, grant: TransferGrant, stack: contextlib.AsyncExitStack
    ) -> Channel | None:
        """Try the direct path, and return its channel if the leader chooses it."""
        if not grant.secret:
            return None
        if grant.target_node_id == self._identity.node_id:
            listener = await stack.enter_async_context(self._transport.listen(grant))
            await relay.send(TransferReport())
            return await listener.accept() if await relay.read_route() else None
        channel, problem = None, ""
        try:
            channel = await stack.enter_async_context(self._transport.connect(grant))
        except Unavailable as error:
            problem = error.message
        await relay.send(TransferReport(problem))
        return channel if await relay.read_route() else None


class Relay:
    """One relayed request, on its own gRPC call.

    Attributes:
        opened_boottime_s: A time before the leader learned of the relay.
        copied_bytes: Reported to the leader at the end.
    """

    def __init__(self, call: Any, opened_boottime_s: float) -> None:
        self.opened_boottime_s = opened_boottime_s
        self.copied_bytes = 0
        self._call = call
        self._write_lock = asyncio.Lock()  # gRPC allows one write at a time
        self._read_task: asyncio.Task[None] | None = None  # cancelling a read would end the call
        self._archive_read: asyncio.Task[Any] | None = None  # outlives a consumer that gives up
        self._channel: Channel | None = None
        self._pace: Callable[[int], Awaitable[None]] | None = None
        self._clock: Clock | None = None
        self._has_ended_bytes = False
        self._unreported_bytes = 0
        self._report_at_s = 0.0

    async def run(self, hello: node_pb2.RelayHello, serve: Callable[[], Awaitable[None]]) -> None:
        """Open the relay, serve the request, and send the result."""
        await self._write(hello=hello)
        try:
            await self._respond(serve)
        finally:
            await cancel_and_discard(self._read_task, self._archive_read)

    async def _respond(self, serve: Callable[[], Awaitable[None]]) -> None:
        end = node_pb2.RelayEnd()
        try:
            await serve()
        except DrayError as error:
            end.error.CopyFrom(error_to_proto(error))
            end.code = error.code.value
        end.copied_bytes = self.copied_bytes
        await self._call.write(node_pb2.RelayRequest(end=end))
        await self._call.done_writing()
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            if self._read_task is not None:
                await asyncio.wait({self._read_task})
            await self._discard_input()

    @property
    def is_direct(self) -> bool:
        """Whether the archive travels directly between two nodes."""
        return self._channel is not None

    async def read_route(self) -> bool:
        """Wait for the leader to choose the route of a transfer; return whether it is direct."""
        message = await self.read()
        if message is None or not message.HasField("route"):
            raise FailedPrecondition("the transfer was cancelled before it began")
        return message.route.is_direct

    def begin_transfer(
        self, channel: Channel | None, pace: Callable[[int], Awaitable[None]], clock: Clock
    ) -> None:
        """Limit the rate of the archive; with a channel, move it there while the call lasts."""
        self._channel, self._pace, self._clock = channel, pace, clock
        if channel is not None:
            self._call.add_done_callback(lambda _: channel.close())

    async def send(self, value: object) -> None:
        """Send a value in the field of `RelayRequest` whose message has the name of its class."""
        field = _FIELD_BY_MESSAGE_NAME[type(value).__name__]
        message_type = type(getattr(node_pb2.RelayRequest(), field))
        await self._write(**{field: to_proto(value, message_type)})

    async def send_bytes(self, piece: bytes) -> None:
        """Send a piece of an archive or a stream; an empty one only shows progress."""
        if self._pace is not None:
            await self._pace(len(piece))
        if self._channel is None:
            await self._write(archive=piece)
            return
        await self._channel.send(piece)
        self._unreported_bytes += len(piece)
        await self._report_progress_if_due()

    async def _report_progress_if_due(self) -> None:
        assert self._clock is not None
        if (now_s := self._clock.monotonic_s()) >= self._report_at_s:
            self._report_at_s = now_s + PROGRESS_INTERVAL_S
            await self._report_progress()

    async def end_bytes(self) -> None:
        """End a direct stream, once the other node has all of it; the leader ends a relayed one."""
        if self._channel is not None:
            self._has_ended_bytes = True
            await self._channel.end(self._report_progress_if_due)
            await self._report_progress()

    async def end_only_stream(self) -> None:
        """End the stream of a source whose handler has succeeded, unless that ends its own."""
        if not self._has_ended_bytes:
            await self.end_bytes()

    async def _report_progress(self) -> None:
        sent_bytes, self._unreported_bytes = self._unreported_bytes, 0
        await self.send(TransferReport(sent_bytes=sent_bytes))

    async def send_in_chunks(self, data: bytes) -> None:
        """Send data that may not fit one message."""
        size = CHUNK_BYTES_MAX if self._channel is None else PIECE_BYTES_MAX
        for start in range(0, len(data), size):
            await self.send_bytes(data[start : start + size])

    async def _write(self, **message: Any) -> None:
        async with self._write_lock:
            await self._call.write(node_pb2.RelayRequest(**message))

    async def read(self) -> RelayInput | None:
        """Return the leader's next message; None: it has ended the call."""
        message = await self._call.read()
        return None if message is grpc.aio.EOF else message

    async def forward_input(self, receive: Callable[[RelayInput], Awaitable[None]]) -> None:
        """Pass on what the leader sends, until the call ends or breaks."""
        # The call has already ended.
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (message := await self.read()) is not None:
                await receive(message)

    async def receive_archive(self) -> AsyncIterator[bytes]:
        """Yield the archive that the user sends.

        Raises:
            FailedPrecondition: It ended before it was complete.
        """
        if self._channel is not None:
            async for piece in self._channel.receive():
                self.copied_bytes += len(piece)
                yield piece
            return
        while True:
            self._archive_read = asyncio.create_task(self._call.read())
            if (response := await asyncio.shield(self._archive_read)) is grpc.aio.EOF:
                break
            match response.WhichOneof("message"):
                case "archive":
                    self.copied_bytes += len(response.archive)
                    yield response.archive
                case "archive_end":
                    return
        raise FailedPrecondition("the copy was cancelled before it was complete")

    async def run_until_closed(
        self, work: Coroutine[None, None, None], reading: Coroutine[None, None, None] | None = None
    ) -> None:
        """Run `work` until it is done, or the user's side ends the call; raise its failure."""
        working = asyncio.create_task(work)
        self._read_task = asyncio.create_task(reading or self._discard_input())
        try:
            await asyncio.wait({working, self._read_task}, return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                if self._channel is not None:
                    self._channel.close()  # or the unfinished stream would get a proper end
                self._read_task.result()
                return
            working.result()
        finally:
            await cancel_and_wait(working)

    async def stream[Item](
        self, items: AsyncGenerator[Item], send: Callable[[Item], Awaitable[None]]
    ) -> None:
        """Send each item, until there are no more or the user's side ends the call."""

        async def send_all() -> None:
            async with contextlib.aclosing(items):
                async for item in items:
                    await send(item)

        await self.run_until_closed(send_all())

    async def _discard_input(self) -> None:
        # The call has already ended.
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            if self._archive_read is not None:
                await self._archive_read
            while await self._call.read() is not grpc.aio.EOF:
                continue

    async def forward_socket(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect the relay to a socket, until either is closed."""
        if self._channel is not None:
            await self.run_until_closed(self._forward_socket_directly(reader, writer))
            return
        await self.run_until_closed(
            self._forward_socket_output(reader), self._forward_socket_input(writer)
        )

    async def _forward_socket_directly(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        async def send() -> None:
            await self._forward_socket_output(reader)
            await self.end_bytes()

        async def receive() -> None:
            async for piece in self.receive_archive():
                with contextlib.suppress(ConnectionError):  # the other direction reports the close
                    writer.write(piece)
                    await writer.drain()
            with contextlib.suppress(OSError):  # the peer has already closed the connection
                writer.write_eof()

        directions = (asyncio.create_task(send()), asyncio.create_task(receive()))
        try:
            await asyncio.gather(*directions)
        finally:
            await cancel_and_discard(*directions)

    async def _forward_socket_output(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(ConnectionError):  # a reset also ends the stream
            while data := await reader.read(CHUNK_BYTES_MAX):
                await self.send_bytes(data)

    async def _forward_socket_input(self, writer: asyncio.StreamWriter) -> None:
        """Write what the user sends to a connection until the user ends the call."""
        while (response := await self._call.read()) is not grpc.aio.EOF:
            with contextlib.suppress(ConnectionError):  # the other direction reports the close
                if response.archive_end:
                    writer.write_eof()
                else:
                    writer.write(response.archive)
                    await writer.drain()
