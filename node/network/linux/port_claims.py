"""Reserves published ports by binding a socket to each, so no other program can use them.

The nftables table takes a published port's packets before a program of the host that listens on
it. A port that is taken already is therefore not published, and a program that starts later gets
"address already in use". Ports on IPv6 addresses are only recorded here: their proxy binds them.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

CLAIMS_MAX: Final = 4_096  # sockets, one a port
_SOCKET_TYPES: Final = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_WILDCARD_ADDRESS: Final = "0.0.0.0"  # noqa: S104 - a published port answers on every address


@dataclass(frozen=True, slots=True, order=True)
class PortClaim:
    """A port of the node: "tcp" or "udp", an address (empty: all) and the number."""

    protocol: str
    host_ip: str
    port_number: int

    def __str__(self) -> str:
        """Return the usual notation."""
        host = f"[{self.host_ip}]" if ":" in self.host_ip else self.host_ip
        where = f"{host}:{self.port_number}" if host else str(self.port_number)
        return f"{where}/{self.protocol}"


class PortClaims:
    """The ports that this node has reserved; thread-safe."""

    def __init__(self) -> None:
        # Without a socket while another program still has a port that was taken over, and for IPv6.
        self._sockets_and_owners: dict[PortClaim, tuple[socket.socket | None, str]] = {}
        self._lock = threading.RLock()
        self._refused: deque[PortClaim] = deque(maxlen=CLAIMS_MAX)  # because they were in use

    def claim_port(self, claim: PortClaim, owner: str, *, takes_over: bool = False) -> str:
        """Claim a port for an owner; return why that failed, or an empty text.

        Args:
            takes_over: Claim it also while another program listens on it; it stays claimed.
        """
        with self._lock:
            if held := self._sockets_and_owners.get(claim):
                other = held[1]
                return "" if other == owner else f"port {claim} is published by {other} already"
            return self._bind_and_record(claim, owner, takes_over=takes_over)

    def bind_freed_ports(self) -> None:
        """Bind ports that were taken over and that the other program has given up."""
        with self._lock:
            for claim, (bound_socket, owner) in list(self._sockets_and_owners.items()):
                if bound_socket is None and ":" not in claim.host_ip:
                    self._bind_and_record(claim, owner, takes_over=True)

    def take_refused(self) -> set[PortClaim]:
        """Return the ports refused as in use since the last call; it does not block."""
        return {self._refused.popleft() for _ in range(len(self._refused))}

    def list_not_busy(self, claims: Iterable[PortClaim]) -> list[PortClaim]:
        """Return those of some ports that no other program uses; none is claimed."""
        return [claim for claim in claims if not self._is_used_by_another_program(claim)]

    def _is_used_by_another_program(self, claim: PortClaim) -> bool:
        with self._lock:
            if any(_do_overlap(claim, own) for own in self._sockets_and_owners):
                return False
            try:
                _bind_port(claim).close()
            except OSError as error:
                return error.errno == errno.EADDRINUSE
            return False

    def get_owner(self, claim: PortClaim) -> str:
        """Return the owner of a claimed port; empty: it is not claimed."""
        with self._lock:
            return self._sockets_and_owners[claim][1] if claim in self._sockets_and_owners else ""

    def list_owners(self) -> dict[PortClaim, str]:
        """Return the owner of every claimed port, except those that another program still has."""
        with self._lock:
            return {
                claim: owner
                for claim, (bound_socket, owner) in self._sockets_and_owners.items()
                if bound_socket is not None or ":" in claim.host_ip
            }

    def _bind_and_record(self, claim: PortClaim, owner: str, *, takes_over: bool) -> str:
        if len(self._sockets_and_owners) >= CLAIMS_MAX:
            return f"this node publishes {CLAIMS_MAX} ports already, which is the limit"
        bound_socket: socket.socket | None = None
        try:
            if ":" in claim.host_ip:
                _probe_free_port(claim.protocol, claim.host_ip)  # fails without that address
            else:
                bound_socket = _bind_port(claim)
        except OSError as error:
            if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                return f"this node does not have the address {claim.host_ip}"
            if error.errno != errno.EADDRINUSE:
                return f"port {claim} cannot be bound: {os.strerror(error.errno or 0)}"
            if not takes_over:
                self._refused.append(claim)
                return f"port {claim} is used by another program on the host"
        self._sockets_and_owners[claim] = (bound_socket, owner)
        return ""

    def claim_first_free_port(
        self, protocol: str, host_ip: str, numbers: Collection[int], owner: str
    ) -> int | None:
        """Claim the first free one of some ports; of all, if none is given. None: all are taken."""
        for number in numbers or _find_free_port(protocol, host_ip):
            claim = PortClaim(protocol, host_ip, number)
            if claim not in self._sockets_and_owners and not self.claim_port(claim, owner):
                return number
        return None

    def release_all_except(self, owner: str, claims: Iterable[PortClaim]) -> None:
        """Release an owner's other claims."""
        kept = set(claims)
        with self._lock:
            for claim, (bound_socket, holder) in list(self._sockets_and_owners.items()):
                if holder == owner and claim not in kept:
                    if bound_socket is not None:
                        bound_socket.close()
                    del self._sockets_and_owners[claim]

    def close(self) -> None:
        """Release all claims."""
        with self._lock:
            for bound_socket, _ in self._sockets_and_owners.values():
                if bound_socket is not None:
                    bound_socket.close()
            self._sockets_and_owners.clear()


def _do_overlap(one: PortClaim, other: PortClaim) -> bool:
    if (one.port_number, one.protocol) != (other.port_number, other.protocol):
        return False
    addresses = {one.host_ip or _WILDCARD_ADDRESS, other.host_ip or _WILDCARD_ADDRESS}
    return len(addresses) == 1 or _WILDCARD_ADDRESS in addresses


def _bind_port(claim: PortClaim) -> socket.socket:
    """Return a socket that holds the port."""
    for reuses_address in (False, True):
        sock = socket.socket(socket.AF_INET, _SOCKET_TYPES[claim.protocol])
        try:
            if reuses_address:
                # Connections in TIME_WAIT keep a port for a minute; a listening socket still makes
                # the bind fail.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((claim.host_ip or _WILDCARD_ADDRESS, claim.port_number))
        except OSError as error:
            sock.close()
            if reuses_address or error.errno != errno.EADDRINUSE or claim.protocol == "udp":
                raise
        else:
            return sock
    raise AssertionError("the second try returns or raises")


def _find_free_port(protocol: str, host_ip: str) -> list[int]:
    """Return a port that the kernel reports as free."""
    with contextlib.suppress(OSError):
        return [_probe_free_port(protocol, host_ip)]
    return []


def _probe_free_port(protocol: str, host_ip: str) -> int:
    family = socket.AF_INET6 if ":" in host_ip else socket.AF_INET
    with socket.socket(family, _SOCKET_TYPES[protocol]) as probe:
        probe.bind((host_ip or _WILDCARD_ADDRESS, 0))
        return int(probe.getsockname()[1])
