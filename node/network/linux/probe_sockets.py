"""Sends and receives the probes of paths to other nodes, over IPv4 and IPv6."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from dray.addresses import HostPort
from dray.errors import FailedPrecondition
from dray.node.network.core.mesh.selector import Datagram

__all__ = ["find_local_hosts", "open_probe_sockets", "resolve_hosts"]

_DATAGRAMS_PER_READ_MAX: Final = 256
_DATAGRAM_BYTES_MAX: Final = 512
_IP_PKTINFO: Final = 8  # linux/in.h
_ANY_IPV6_HOST: Final = "2001:db8::1"  # selects the default route; nothing is sent to it


@contextlib.contextmanager
def open_probe_sockets(
    port: int,
    respond: Callable[[bytes, HostPort], Datagram | None],
) -> Iterator[Callable[[Datagram], None]]:
    """Pass each datagram to `respond` and send its reply; yield a function that sends.

    Raises:
        FailedPrecondition: The port is in use.
    """
    loop, sockets = asyncio.get_running_loop(), dict[bool, socket.socket]()

    def send(datagram: Datagram) -> None:
        destination = datagram.destination
        with contextlib.suppress(OSError, KeyError):  # no route, or no IPv6
            sockets[":" in destination.host].sendto(
                datagram.data, (destination.host, destination.port)
            )

    with contextlib.ExitStack() as stack:
        try:
            sockets[False] = stack.enter_context(_open_socket(socket.AF_INET, port))
        except OSError as error:
            raise FailedPrecondition(
                f"cannot use UDP port {port}: {error.strerror}",
                hint=f"`ss -ulnp sport = {port}` shows what has it",
            ) from error
        with contextlib.suppress(OSError):  # IPv6 is disabled
            sockets[True] = stack.enter_context(_open_socket(socket.AF_INET6, port))
        for opened in sockets.values():
            loop.add_reader(opened, _receive, opened, respond)
            stack.callback(loop.remove_reader, opened)
        yield send


def _open_socket(family: socket.AddressFamily, port: int) -> socket.socket:
    with contextlib.ExitStack() as cleanup:
        opened = cleanup.enter_context(
            socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        )
        if family is socket.AF_INET6:
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            opened.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        opened.bind(("", port))
        cleanup.pop_all()
        return opened


def _receive(opened: socket.socket, respond: Callable[[bytes, HostPort], Datagram | None]) -> None:
    for _ in range(_DATAGRAMS_PER_READ_MAX):
        try:
            data, control, _, source = opened.recvmsg(_DATAGRAM_BYTES_MAX, socket.CMSG_SPACE(20))
        except OSError:
            return
        if (reply := respond(data, HostPort(source[0], source[1]))) is not None:
            # From the address that was called, as WireGuard does, but by any interface.
            is_ipv6 = opened.family is socket.AF_INET6
            control = [
                (level, kind, info[:16] + bytes(4) if is_ipv6 else bytes(4) + info[4:])
                for level, kind, info in control
            ]
            with contextlib.suppress(OSError):
                opened.sendmsg([reply.data], control, 0, source)


def find_local_hosts(destinations: Iterable[str]) -> list[str]:
    """Return this host's source addresses towards IP addresses, and its IPv6 default one."""
    sources = []
    for host in (*destinations, _ANY_IPV6_HOST):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 1))
            sources.append(probe.getsockname()[0])
    return list(dict.fromkeys(sources))


def resolve_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the IP addresses of names or addresses, as far as they resolve. Blocks."""
    addresses = []
    for host in hosts:
        with contextlib.suppress(OSError, UnicodeError):
            entries = socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
            addresses += [str(entry[4][0]) for entry in entries]
    return list(dict.fromkeys(addresses))
