"""Carries streams of pieces in both directions, over a connection that may be replaced.

A sender keeps each frame until the peer has consumed it, so a new connection continues where the
last one broke off, while the programs at both ends keep running. That window is also the flow
control: a connection is always read, so acknowledgements never wait behind data. A stream ends with
the checksum of all its pieces.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import struct
import zlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from dray.cluster.transfers import BROKEN_PATH_KEY
from dray.errors import DrayError, PeerMisbehaved, Unavailable
from dray.node.system.signals import ChangeSignal, cancel_and_discard

PIECE_BYTES_MAX: Final = 262_144  # encrypting one holds the event loop for about 0.2 ms
WINDOW_BYTES: Final = 8 * 1024**2  # 160 MB/s at a round trip of 50 ms
HEARTBEAT_INTERVAL_S: Final = 3.0
SILENT_HEARTBEATS_MAX: Final = 5
RESUME_TIMEOUT_S: Final = 15.0  # replicas age meanwhile, although the leader could relay them
FRUITLESS_CONNECTIONS_MAX: Final = 4  # in a row, as on a path that drops only large packets
_FRAME_COST_BYTES: Final = 256  # of the window, so that it also limits the number of frames
_REASON_BYTES_MAX: Final = 1_000
_HEADER: Final = struct.Struct(">BI")


class _Kind(enum.IntEnum):
    PIECE = 1
    END = 2  # with the stream's CRC-32
    ACK = 3  # with the position up to which frames were consumed
    CLOSE = 4  # with the reason


class Channel:
    """One end of a transfer. Each direction has one user at a time.

    Attributes:
        error: Why it has ended; None: it is open.
        received_position: How much of the peer's frames has arrived.
    """

    def __init__(self, peer_name: str) -> None:
        self.error: DrayError | None = None
        self.received_position = 0
        self._peer_name = peer_name
        self._writer: asyncio.StreamWriter | None = None
        self._changed = ChangeSignal()
        self._outbox: deque[tuple[int, _Kind, bytes]] = deque()  # with the position of each end
        self._inbox: deque[tuple[_Kind, bytes]] = deque()
        self._sent_position = self._acknowledged_position = 0
        self._consumed_position = self._reported_position = 0
        self._sent_checksum = 0
        self._silent_heartbeats = self._fruitless_connections = 0
        self._resume_timer: asyncio.TimerHandle | None = None

    # ---- streams

    async def send(self, data: bytes) -> None:
        """Add to the outgoing stream; data that fits one piece arrives as one.

        Raises:
            DrayError: The channel has ended.
        """
        for start in range(0, len(data), PIECE_BYTES_MAX):
            piece = data[start : start + PIECE_BYTES_MAX]
            await self._wait_for_acknowledgement(WINDOW_BYTES)
            self._sent_checksum = zlib.crc32(piece, self._sent_checksum)
            self._enqueue(_Kind.PIECE, piece)
            await asyncio.sleep(0)  # other tasks run between any two pieces

    async def end(self, on_progress: Callable[[], Awaitable[None]] | None = None) -> None:
        """End the outgoing stream, and wait until the peer has verified it; another may follow.

        Args:
            on_progress: Called as the window empties, which takes minutes on a slow link.
        """
        self._enqueue(_Kind.END, self._sent_checksum.to_bytes(4))
        self._sent_checksum = 0
        while pending_bytes := self._sent_position - self._acknowledged_position:
            if on_progress is not None:
                await on_progress()
            await self._wait_for_acknowledgement(pending_bytes - 1)

    async def receive(self) -> AsyncIterator[bytes]:
        """Yield the next incoming stream.

        Raises:
            DrayError: It is incomplete or damaged.
        """
        checksum = 0
        while True:
            while not self._inbox:
                await self._wait_for_change()
            kind, payload = self._inbox.popleft()
            self._consumed_position += len(payload) + _FRAME_COST_BYTES
            if kind is _Kind.END:
                if payload != checksum.to_bytes(4):
                    error = PeerMisbehaved(f"the data from {self._peer_name} has a wrong checksum")
                    self.close(error)
                    raise error
                self._acknowledge()
                return
            if self._consumed_position - self._reported_position >= WINDOW_BYTES // 8:
                self._acknowledge()
            checksum = zlib.crc32(payload, checksum)
            yield payload
            await asyncio.sleep(0)

    def close(self, error: DrayError | None = None) -> None:
        """End the channel, and tell the peer why. What has arrived can still be read."""
        if self.error is not None:
            return
        self.error = error or Unavailable(f"the transfer with {self._peer_name} was cancelled")
        self._write(_Kind.CLOSE, error.message.encode()[:_REASON_BYTES_MAX] if error else b"")
        self.disconnect()
        self._outbox.clear()
        self._changed.notify()

    async def _wait_for_acknowledgement(self, pending_bytes_max: int) -> None:
        while self._sent_position - self._acknowledged_position > pending_bytes_max:
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        if self.error is not None:
            raise self.error
        await self._changed.wait(self._changed.version)

    def _enqueue(self, kind: _Kind, payload: bytes) -> None:
        if self.error is not None:
            raise self.error
        self._sent_position += len(payload) + _FRAME_COST_BYTES
        self._outbox.append((self._sent_position, kind, payload))
        self._write(kind, payload)

    def _acknowledge(self) -> None:
        self._reported_position = self._consumed_position
        self._write(_Kind.ACK, self._consumed_position.to_bytes(8))

    def _write(self, kind: _Kind, payload: bytes) -> None:
        if self._writer is not None and not self._writer.is_closing():
            self._writer.writelines((_HEADER.pack(kind, len(payload)), payload))

    # ---- connections

    def disconnect(self) -> None:
        """Drop the connection, if any: `received_position` stays as it is until the next one."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.transport.abort()
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self.error is None:
            loop = asyncio.get_running_loop()
            self._resume_timer = loop.call_later(RESUME_TIMEOUT_S, self._give_up)

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer_position: int
    ) -> None:
        """Use a connection until it breaks, starting at the peer's `received_position`."""
        self.disconnect()
        if self.error is not None or self._resume_timer is None:
            return
        self._resume_timer.cancel()
        self._writer, self._silent_heartbeats = writer, 0
        self._fruitless_connections += 1
        for position, kind, payload in self._outbox:
            if position > peer_position:
                self._write(kind, payload)
        heartbeats = asyncio.create_task(self._send_heartbeats(writer), name="transfer heartbeats")
        try:
            with contextlib.suppress(OSError, EOFError):  # the source reconnects and resumes
                await self._read_frames(reader, writer)
        except PeerMisbehaved as error:
            self.close(error)
        finally:
            if self._writer is writer:
                self.disconnect()
                if self._fruitless_connections >= FRUITLESS_CONNECTIONS_MAX:
                    self._give_up()
            await cancel_and_discard(heartbeats)

    async def _read_frames(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        while True:
            kind, size = _HEADER.unpack(await reader.readexactly(_HEADER.size))
            if size > PIECE_BYTES_MAX:
                raise PeerMisbehaved(f"{self._peer_name} sent a piece of {size} bytes")
            payload = await reader.readexactly(size)
            if self._writer is not writer:  # its successor gets this frame again
                return
            self._silent_heartbeats = 0
            self._handle_frame(kind, payload)
            self._changed.notify()

    def _handle_frame(self, kind: int, payload: bytes) -> None:
        if kind == _Kind.CLOSE:
            reason = payload[:_REASON_BYTES_MAX].decode(errors="replace") or "it ended the transfer"
            self.close(Unavailable(f"{self._peer_name}: {reason}"))
        elif kind == _Kind.ACK:
            position = int.from_bytes(payload)
            while self._outbox and self._outbox[0][0] <= position:
                self._acknowledged_position = self._outbox.popleft()[0]
                self._fruitless_connections = 0
        elif kind not in (_Kind.PIECE, _Kind.END):
            raise PeerMisbehaved(f"{self._peer_name} sent a frame of the unknown kind {kind}")
        elif self.received_position - self._consumed_position > 2 * WINDOW_BYTES:
            raise PeerMisbehaved(f"{self._peer_name} sent more than was acknowledged")
        else:
            self._inbox.append((_Kind(kind), payload))
            self.received_position += len(payload) + _FRAME_COST_BYTES
            self._fruitless_connections = 0

    async def _send_heartbeats(self, writer: asyncio.StreamWriter) -> None:
        while self._silent_heartbeats < SILENT_HEARTBEATS_MAX:
            self._acknowledge()
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            self._silent_heartbeats += 1
        writer.transport.abort()

    def _give_up(self) -> None:
        text = f"the direct connection with {self._peer_name} broke, and could not be resumed"
        self.close(Unavailable(text, context={BROKEN_PATH_KEY: "1"}))
