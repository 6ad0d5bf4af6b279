"""Pings addresses, and discovers the path MTU to them with pings of several sizes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Collection, Mapping
from typing import Final, Self

from dray.errors import FailedPrecondition
from dray.node.core.icmp import PACKET_BYTES_MIN, build_echo_request, parse_echo_reply
from dray.node.system.signals import wait_at_most

PING_ATTEMPTS: Final = 3
PING_TIMEOUT_S: Final = 0.7  # after each try; a round trip around the world takes half of it
_REPLIES_PER_READ_MAX: Final = 256  # read in one turn of the event loop
PROBE_BYTES_MIN: Final = 500  # bytes, of those that are tried; all IPv4 networks pass 576
_COARSE_STEPS_ABOVE_BYTES: Final = 1_500  # bytes; below, usual packet sizes lie close to each other
# linux/in.h: do not fragment, and ignore the path MTU that the kernel knows.
_IP_MTU_DISCOVER: Final = 10
_IP_PMTUDISC_PROBE: Final = 3


def mtu_probe_sizes(largest: int) -> tuple[int, ...]:
    """Return the sizes that are tried to find the largest that passes, in falling order."""
    sizes = []
    size = largest
    while size >= PROBE_BYTES_MIN:
        sizes.append(size)
        size -= 250 if size > _COARSE_STEPS_ABOVE_BYTES else 10
    return tuple(sizes)


async def probe_path_mtus(
    addresses: Collection[str], largest: int, opened: socket.socket | None = None
) -> dict[str, int]:
    """Return the path MTU to each address, in bytes; 0 if it does not respond.

    One below `PROBE_BYTES_MIN` tells only that the address answers: firewalls may limit the rate of
    pings. Takes one round trip where the largest passes, at most `(ECHO_TRIES + 2) * ECHO_WAIT_S`.

    Args:
        largest: Size of the largest packet that is of interest, with its headers.
        opened: A raw ICMP socket of another network namespace to use; it is closed.

    Raises:
        FailedPrecondition: The process may not ping: it is not root.
    """
    with _Pinger(opened or open_icmp_socket()) as pinger:
        for attempt in range(PING_ATTEMPTS):
            missing = [
                address for address in addresses if largest not in pinger.replied_sizes(address)
            ]
            if not missing:
                break
            # From the second turn on a small one too: it tells a low path MTU from no answer.
            sizes = (largest, PACKET_BYTES_MIN) if attempt else (largest,)
            await pinger.ping_and_wait(dict.fromkeys(missing, sizes), largest)
        replied = {address: pinger.replied_sizes(address) for address in addresses}
        limited = [address for address, sizes in replied.items() if sizes and largest not in sizes]
        for _ in range(2 if limited else 0):
            await pinger.ping_and_wait(dict.fromkeys(limited, mtu_probe_sizes(largest)), largest)
        return {address: max(pinger.replied_sizes(address), default=0) for address in addresses}


def open_icmp_socket() -> socket.socket:
    """Return a raw ICMP socket for `probe_path_mtus`.

    Raises:
        FailedPrecondition: The process may not ping: it is not root.
    """
    try:
        opened = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    except PermissionError as error:
        raise FailedPrecondition("only root can ping", hint="run it as root") from error
    opened.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
    return opened


def open_pinger() -> _Pinger:
    """Return a pinger for a `with` block.

    Raises:
        FailedPrecondition: The process may not ping: it is not root.
    """
    return _Pinger(open_icmp_socket())


class _Pinger:
    """Sends requests and remembers which sizes came back from whom, while it is entered."""

    def __init__(self, opened: socket.socket) -> None:
        self._socket = opened
        self._identifier = int.from_bytes(os.urandom(2))
        self._reply_sizes_by_address: dict[str, set[int]] = {}
        self._awaited_replies: set[tuple[str, int]] = set()
        self._all_replied = asyncio.Event()

    def __enter__(self) -> Self:
        self._socket.setblocking(False)
        asyncio.get_running_loop().add_reader(self._socket, self._read_replies)
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def replied_sizes(self, address: str) -> Collection[int]:
        """Return the sizes that came back from an address."""
        return self._reply_sizes_by_address.get(address, ())

    async def find_responding(self, addresses: Collection[str], timeout_s: float) -> str:
        """Ping addresses once; return the first that has replied to any ping so far, or ""."""
        sizes = dict.fromkeys(addresses, (PACKET_BYTES_MIN,))
        await self.ping_and_wait(sizes, PACKET_BYTES_MIN, timeout_s)
        return next(filter(self.replied_sizes, addresses), "")

    async def ping_and_wait(
        self,
        sizes: Mapping[str, Collection[int]],
        largest: int,
        timeout_s: float = PING_TIMEOUT_S,
        send: Callable[[bytes, str], None] | None = None,
    ) -> None:
        """Send a request of each size; return once the largest are back, or after a while.

        `send` takes a request and its address, to send it another way than the kernel would.
        """
        self._awaited_replies = {(address, largest) for address in sizes}
        self._all_replied.clear()
        for address, wanted in sizes.items():
            for size in wanted:
                # No route, or larger than the interface takes: the same as no answer.
                with contextlib.suppress(OSError):
                    request = build_echo_request(self._identifier, size, size)
                    if send is None:
                        self._socket.sendto(request, (address, 0))
                    else:
                        send(request, address)
        await wait_at_most(self._all_replied.wait(), timeout_s)
        self._read_replies()  # replies that came while this process was not scheduled

    def _read_replies(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(_REPLIES_PER_READ_MAX):
                source, size = parse_echo_reply(self._socket.recv(1_500), self._identifier)
                if source:
                    self._reply_sizes_by_address.setdefault(source, set()).add(size)
                    self._awaited_replies.discard((source, size))
        if not self._awaited_replies:
            self._all_replied.set()
