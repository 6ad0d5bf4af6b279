"""Opens and accepts the connections of direct transfers, and limits the node's sending rate.

They use gossip's TCP port, which is open between all nodes:

    source: TRANSFER_PREFIX, grant id ─▶ TLS 1.3 ─▶ hello ⇄ hello ─▶ frames of `channel`

A node that has no such grant closes the connection after the prefix.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from typing import Final, TypeAlias

from dray.clock import Clock
from dray.cluster.mesh import is_mesh_address
from dray.cluster.transfers import TRANSFER_PREFIX, TransferGrant
from dray.errors import Unavailable
from dray.node.system.signals import cancel_and_discard
from dray.node.transfer.channel import PIECE_BYTES_MAX, Channel
from dray.node.transfer.credentials import TARGET_HOST_NAME, create_context, derive_grant_id

CONNECT_TIMEOUT_S: Final = 3.5  # three SYNs
HANDSHAKE_TIMEOUT_S: Final = 10.0
RECONNECT_INTERVAL_S: Final = 1.0
CONNECTIONS_PER_GRANT_MAX: Final = 4  # the one in use, and handshakes
_BULK_PRIORITY: Final = 2  # TC_PRIO_BULK: queues with bands send other packets first
_HELLO: Final = struct.Struct(">8s?Q")  # the channel's id, whether it resumes, received position

_Connection: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter, int]


class Transport:
    """A node's direct transfers."""

    def __init__(self, address: str, clock: Clock, rate_bytes_per_s: int | None = None) -> None:
        """Take the node's advertised address, and its limit for all transfers together."""
        self._address = address
        self._clock = clock
        self._rate_bytes_per_s = rate_bytes_per_s
        self._idle_at_s = 0.0
        self._listeners: dict[bytes, Listener] = {}

    async def pace(self, size_bytes: int) -> None:
        """Wait until that much more may be sent; transfers take turns."""
        if self._rate_bytes_per_s:
            now_s = self._clock.monotonic_s()
            start_s = max(self._idle_at_s, now_s)
            self._idle_at_s = start_s + size_bytes / self._rate_bytes_per_s
            await self._clock.sleep(start_s - now_s)

    def adopt(self, grant_id: bytes, connection: socket.socket) -> None:
        """Take over a connection whose prefix and grant id were read. Any thread may call it."""
        if (listener := self._listeners.get(grant_id)) is None:
            connection.close()
        else:
            listener.loop.call_soon_threadsafe(listener.adopt, connection)

    @contextlib.asynccontextmanager
    async def listen(self, grant: TransferGrant) -> AsyncIterator[Listener]:
        """Accept the grant's source within the block."""
        grant_id = derive_grant_id(grant)
        self._listeners[grant_id] = listener = Listener(grant)
        try:
            yield listener
        finally:
            if self._listeners.get(grant_id) is listener:
                del self._listeners[grant_id]
            await listener.close()

    @contextlib.asynccontextmanager
    async def connect(self, grant: TransferGrant) -> AsyncIterator[Channel]:
        """Yield a channel to the grant's target, which reconnects after a break.

        Raises:
            Unavailable: There is no direct path; the message completes "SOURCE cannot reach …: ".
        """
        context = await asyncio.to_thread(create_context, grant, is_target=False)
        channel, channel_id = Channel(grant.target_name), secrets.token_bytes(8)

        async def keep_connected(connection: _Connection) -> None:
            await _serve(channel, connection)
            while channel.error is None:
                hello = _HELLO.pack(channel_id, True, channel.received_position)
                try:
                    await _serve(channel, await self._dial(grant, context, hello))
                except Unavailable as error:
                    if not error.retryable:
                        channel.close(Unavailable(f"{grant.target_name}: {error.message}"))
                    await self._clock.sleep(RECONNECT_INTERVAL_S)

        first = await self._dial(grant, context, _HELLO.pack(channel_id, False, 0))
        task = asyncio.create_task(keep_connected(first), name="transfer connection")
        try:
            yield channel
        finally:
            channel.close()
            first[1].transport.abort()  # the task may not have begun
            await cancel_and_discard(task)

    async def _dial(
        self, grant: TransferGrant, context: ssl.SSLContext, hello: bytes
    ) -> _Connection:
        loop = asyncio.get_running_loop()
        family = socket.AF_INET6 if ":" in grant.address else socket.AF_INET
        try:
            with contextlib.ExitStack() as cleanup:
                connection = cleanup.enter_context(socket.socket(family))
                _configure(connection)
                if is_mesh_address(self._address):  # the source selects the route into WireGuard
                    connection.bind((self._address, 0))
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await loop.sock_connect(connection, (grant.address, grant.port))
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    await loop.sock_sendall(connection, TRANSFER_PREFIX + derive_grant_id(grant))
                    cleanup.pop_all()  # asyncio closes it from here on
                    reader, writer = await asyncio.open_connection(
                        sock=connection,
                        ssl=context,
                        server_hostname=TARGET_HOST_NAME,
                        limit=PIECE_BYTES_MAX,
                    )
                    cleanup.callback(writer.transport.abort)
                    writer.write(hello)
                    _, is_known, position = _HELLO.unpack(await reader.readexactly(_HELLO.size))
                if not is_known:
                    raise Unavailable("it ended the transfer", retryable=False)
                cleanup.pop_all()
                return reader, writer, position
        except TimeoutError:
            raise Unavailable("no response") from None
        except (ssl.SSLError, EOFError, ConnectionResetError) as error:
            raise Unavailable("it did not accept the grant") from error
        except OSError as error:
            raise Unavailable(os.strerror(error.errno or 0).lower()) from error


class Listener:
    """The target's end of one grant. It has one channel at a time: a new one ends the last."""

    def __init__(self, grant: TransferGrant) -> None:
        self.loop = asyncio.get_running_loop()
        self._grant = grant
        self._context: ssl.SSLContext | None = None
        self._channel: Channel | None = None
        self._channel_id = b""
        self._has_new_channel = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def accept(self) -> Channel:
        """Wait for a channel that was not returned before."""
        await self._has_new_channel.wait()
        self._has_new_channel.clear()
        assert self._channel is not None
        return self._channel

    def adopt(self, connection: socket.socket) -> None:
        """Authenticate and serve a connection."""
        if self._is_closed or len(self._tasks) >= CONNECTIONS_PER_GRANT_MAX:
            connection.close()
            return
        task = asyncio.create_task(self._serve_connection(connection), name="transfer connection")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: connection.close())  # also if it never began

    async def close(self) -> None:
        """End the channel and all connections."""
        self._is_closed = True
        if self._channel is not None:
            self._channel.close()
        await cancel_and_discard(*self._tasks)

    async def _serve_connection(self, connection: socket.socket) -> None:
        # The source reconnects and resumes.
        with contextlib.suppress(OSError, EOFError), contextlib.ExitStack() as cleanup:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                if self._context is None:
                    self._context = await asyncio.to_thread(
                        create_context, self._grant, is_target=True
                    )
                _configure(connection)
                reader = asyncio.StreamReader(PIECE_BYTES_MAX)
                transport, protocol = await self.loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader),
                    connection.dup(),
                    ssl=self._context,
                )
                cleanup.callback(transport.abort)
                writer = asyncio.StreamWriter(transport, protocol, reader, self.loop)
                channel_id, resumes, position = _HELLO.unpack(await reader.readexactly(_HELLO.size))
            if not resumes:
                if self._channel is not None:
                    self._channel.close()
                self._channel, self._channel_id = Channel(self._grant.source_name), channel_id
                self._has_new_channel.set()
            channel = self._channel
            if channel is None or channel_id != self._channel_id or channel.error is not None:
                writer.write(_HELLO.pack(channel_id, False, 0))
                return
            channel.disconnect()
            writer.write(_HELLO.pack(channel_id, True, channel.received_position))
            await channel.serve(reader, writer, position)


async def _serve(channel: Channel, connection: _Connection) -> None:
    try:
        await channel.serve(*connection)
    finally:
        connection[1].transport.abort()


def _configure(connection: socket.socket) -> None:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _BULK_PRIORITY)
