"""Receives and answers DNS queries in batches, with recvmmsg(2) and sendmmsg(2).

A Python socket reads one datagram per call and allocates its bytes and its address. Here libc fills
and sends preallocated memory: a response overwrites its query, whose id and source stay in place.
With 64 queries waiting, each costs 5 to 6 µs of CPU time instead of 8 to 9. A lone query would take
5 µs longer, so `DnsServer` reads the first few one at a time. Coalescing responses to one client
(UDP_SEGMENT) saves more with 8 sockets, but nothing with the 16 of a busy node. IPv4 only;
`DatagramBatch.create_if_supported` returns None if libc lacks these calls.
"""

from __future__ import annotations

import ctypes
import mmap
import socket
import struct
import sys
from collections.abc import Callable, Mapping
from typing import Final

from dray.node.dns.core.cache import ResponseTable
from dray.node.dns.core.config import ServerCounts

BATCH_DATAGRAMS_MAX: Final = 64  # read from one socket before moving on to the next
QUERY_BYTES_MAX: Final = 4_096  # a query has one name; a longer datagram is cut and malformed
_DNS_ID_BYTES: Final = 2
# Padded: page-aligned slots would all start in the same few CPU cache lines.
_SLOT_BYTES: Final = QUERY_BYTES_MAX + 192

# <sys/socket.h> and <linux/in.h> where pointers have 64 bits.
_SOCKADDR_IN: Final = struct.Struct("=HHIQ")  # sockaddr_in: family, port, address, padding
_IOVEC: Final = struct.Struct("=QQ")  # iovec: where, how much
_MMSGHDR: Final = struct.Struct("=QI4xQQQQI4xI4x")
"""mmsghdr: name and its size, iovecs and their count, control and its size, flags; length."""
_LENGTH_STRUCTS_BY_COUNT: Final = [
    struct.Struct("=" + "56xI4x" * n) for n in range(BATCH_DATAGRAMS_MAX + 1)
]
_SOURCE_STRUCTS_BY_COUNT: Final = [
    struct.Struct("4x4s8x" * n) for n in range(BATCH_DATAGRAMS_MAX + 1)
]

CacheMissHandler = Callable[[socket.socket, bytes, tuple[str, int]], None]
"""Handles a cache miss; called with the socket, the datagram and its source."""


class _KernelBuffer:
    """A buffer shared with the kernel: bytes for Python, and an address for system calls."""

    def __init__(self, size_bytes: int) -> None:
        # Slicing an mmap returns bytes directly; a bytearray would need a second copy.
        self.bytes = mmap.mmap(-1, size_bytes)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.bytes))


class DatagramBatch:
    """Buffers for one batch of datagrams. For one thread, and any number of sockets."""

    def __init__(self) -> None:
        """Allocate the buffers. Use `create_if_supported`, which checks platform support first."""
        libc = ctypes.CDLL(None)
        self._recvmmsg = libc.recvmmsg
        self._recvmmsg.argtypes = [
            *(ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int, ctypes.c_void_p)
        ]
        self._sendmmsg = libc.sendmmsg
        self._sendmmsg.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int]
        self._payloads = _KernelBuffer(BATCH_DATAGRAMS_MAX * _SLOT_BYTES)
        self._sockaddrs = _KernelBuffer(BATCH_DATAGRAMS_MAX * _SOCKADDR_IN.size)
        self._receive_iovecs = _KernelBuffer(BATCH_DATAGRAMS_MAX * _IOVEC.size)
        self._send_iovecs = _KernelBuffer(BATCH_DATAGRAMS_MAX * _IOVEC.size)
        self._receive_headers = _KernelBuffer(BATCH_DATAGRAMS_MAX * _MMSGHDR.size)
        self._send_headers = _KernelBuffer(BATCH_DATAGRAMS_MAX * _MMSGHDR.size)
        self._response_sizes = memoryview(self._send_iovecs.bytes).cast("Q")[1::2]
        self._payload_offsets = tuple(
            n * _SLOT_BYTES + _DNS_ID_BYTES for n in range(BATCH_DATAGRAMS_MAX)
        )
        for n in range(BATCH_DATAGRAMS_MAX):
            self._init_message_header(n, self._receive_headers, self._receive_iovecs)
            self._init_message_header(n, self._send_headers, self._send_iovecs)

    def _init_message_header(self, n: int, headers: _KernelBuffer, vectors: _KernelBuffer) -> None:
        """Point the n-th header at the n-th address and data slot."""
        slot = self._payloads.address + n * _SLOT_BYTES
        _IOVEC.pack_into(vectors.bytes, n * _IOVEC.size, slot, QUERY_BYTES_MAX)
        name = self._sockaddrs.address + n * _SOCKADDR_IN.size
        vector = vectors.address + n * _IOVEC.size
        header = (name, _SOCKADDR_IN.size, vector, 1, 0, 0, 0, 0)
        _MMSGHDR.pack_into(headers.bytes, n * _MMSGHDR.size, *header)

    @classmethod
    def create_if_supported(cls) -> DatagramBatch | None:
        """Return a batch, or None if the platform is not 64-bit or lacks sendmmsg."""
        is_64_bits = sys.maxsize > 2**32
        return cls() if is_64_bits and hasattr(ctypes.CDLL(None), "sendmmsg") else None

    def answer_pending_queries(
        self,
        bound: socket.socket,
        tables: Mapping[bytes, ResponseTable],
        miss: CacheMissHandler,
        counts: ServerCounts,
        most: int = BATCH_DATAGRAMS_MAX,
    ) -> int:
        """Answer the queries waiting at a socket; return how many datagrams were read.

        Args:
            bound: A non-blocking IPv4 socket.
            tables: Cached responses, by packed client address and then by query; without DNS ids.
            miss: Called for each cache miss, after the earlier datagrams were answered.
            most: Maximum number of datagrams, at most `BATCH_DATAGRAMS_MAX`.
        """
        descriptor = bound.fileno()
        offset = self._receive_headers.address
        count: int = self._recvmmsg(descriptor, offset, most, socket.MSG_DONTWAIT, None)
        if count <= 0:
            return 0
        data, sizes = self._payloads.bytes, self._response_sizes
        lengths = _LENGTH_STRUCTS_BY_COUNT[count].unpack_from(self._receive_headers.bytes)
        sources = _SOURCE_STRUCTS_BY_COUNT[count].unpack_from(self._sockaddrs.bytes)
        begin = missed = 0
        for n, start, length, source in zip(
            range(count), self._payload_offsets, lengths, sources, strict=False
        ):
            try:
                answer = next(tables[source][data[start : start + length - _DNS_ID_BYTES]])
            except KeyError:
                counts.unsent += self._send_responses(descriptor, begin, n)
                begin = n + 1
                missed += 1
                miss(bound, *self._read_datagram(n, length))
                continue
            size = len(answer)
            data[start : start + size] = answer
            sizes[n] = _DNS_ID_BYTES + size
        counts.unsent += self._send_responses(descriptor, begin, count)
        counts.received += count
        counts.ready += count - missed
        return count

    def _send_responses(self, descriptor: int, begin: int, end: int) -> int:
        """Send the responses in [begin, end); return how many the kernel rejected.

        Those are dropped: the buffer is full, or the client is gone.
        """
        unsent = 0
        while begin < end:
            offset = self._send_headers.address + begin * _MMSGHDR.size
            sent = self._sendmmsg(descriptor, offset, end - begin, socket.MSG_DONTWAIT)
            unsent += sent <= 0
            begin += max(sent, 1)
        return unsent

    def _read_datagram(self, n: int, length: int) -> tuple[bytes, tuple[str, int]]:
        """Return a datagram and its source address, like `socket.recvfrom`."""
        offset = n * _SLOT_BYTES
        name = self._sockaddrs.bytes[n * _SOCKADDR_IN.size : (n + 1) * _SOCKADDR_IN.size]
        port = int.from_bytes(name[2:4], "big")
        return self._payloads.bytes[offset : offset + length], (socket.inet_ntoa(name[4:8]), port)
