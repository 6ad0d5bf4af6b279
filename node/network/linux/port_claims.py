"""Reserves published ports by binding a socket to each, so no other program can use them.

The nftables table takes a published port's packets before a program of the host that listens on
it. A port that is taken already is therefore not published, and a program that starts later gets
"address already in use". Ports on IPv6 addresses are only recorded here: their proxy binds them.

Long ranges are only recorded too. Programs of the host keep their ports inside one, but a range of
which they have half or more counts as taken.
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
from pathlib import Path
from typing import Final

from dray.cluster.port_ranges import SINGLE_PORTS_MAX
from dray.node.network.core.ipam import normalize_host_ip

CLAIMS_MAX: Final = SINGLE_PORTS_MAX
_SERVER_STATES: Final = {"tcp": "0A", "udp": "07"}  # in /proc/net: listening; not connected
_SOCKET_TYPES: Final = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_IP_FREEBIND: Final = 15
_WILDCARD_ADDRESS: Final = "0.0.0.0"  # noqa: S104 - a published port answers on every address


@dataclass(frozen=True, slots=True, order=True)
class PortClaim:
    """A port or long range of the node: "tcp" or "udp", an address (empty: all), the first port."""

    protocol: str
    host_ip: str
    port_number: int
    count: int = 1

    @property
    def numbers(self) -> range:
        """All its ports."""
        return range(self.port_number, self.port_number + self.count)

    def __str__(self) -> str:
        """Return the usual notation."""
        host = f"[{self.host_ip}]" if ":" in self.host_ip else self.host_ip
        where = f"{host}:{self.port_number}" if host else str(self.port_number)
        last = f"-{self.numbers[-1]}" if self.count > 1 else ""
        return f"{where}{last}/{self.protocol}"


@dataclass(slots=True)
class _RangeClaim:
    owner: str
    takes_over: bool
    host_ports: set[int]  # those that programs of the host listen on


class PortClaims:
    """The ports that this node has reserved; thread-safe."""

    def __init__(self) -> None:
        # Without a socket while another program still has a port that was taken over, and for IPv6.
        self._sockets_and_owners: dict[PortClaim, tuple[socket.socket | None, str]] = {}
        self._ranges: dict[PortClaim, _RangeClaim] = {}
        self.floating_addresses: Collection[str] = ()  # their ports are claimed before they arrive
        self._lock = threading.RLock()
        self._refused: deque[PortClaim] = deque(maxlen=CLAIMS_MAX)  # because they were in use
        self._released: deque[PortClaim] = deque(maxlen=CLAIMS_MAX)

    def claim_port(self, claim: PortClaim, owner: str, *, takes_over: bool = False) -> str:
        """Claim a port for an owner; return why that failed, or an empty text.

        Args:
            takes_over: Claim it also while another program listens on it; it stays claimed.
        """
        with self._lock:
            if claim.count > 1:
                return self._claim_range(claim, owner, takes_over=takes_over)
            if held := self._sockets_and_owners.get(claim):
                other = held[1]
                return "" if other == owner else f"port {claim} is published by {other} already"
            return self._bind_and_record(claim, owner, takes_over=takes_over)

    def _claim_range(self, claim: PortClaim, owner: str, *, takes_over: bool) -> str:
        for other, held in self._ranges.items():
            if held.owner != owner and _do_overlap(claim, other):
                return f"port {claim} is published by {held.owner} already"
        if claim in self._ranges:
            self._ranges[claim].takes_over = takes_over
            return ""
        if not (self._is_floating(claim) or _find_free_port(claim.protocol, claim.host_ip)):
            return f"this node does not have the address {claim.host_ip}"
        host_ports = self._find_host_ports(claim)
        if _is_mostly_taken(claim, host_ports) and not takes_over:
            self._refused.append(claim)
            return f"port {claim} is used by another program on the host"
        self._ranges[claim] = _RangeClaim(owner, takes_over, host_ports)
        return ""

    def _is_floating(self, claim: PortClaim) -> bool:
        return normalize_host_ip(claim.host_ip) in self.floating_addresses

    def _find_host_ports(self, claim: PortClaim) -> set[int]:
        own = {
            own.port_number for own in self._sockets_and_owners if own.protocol == claim.protocol
        }
        return {port for port in _read_server_ports(claim.protocol) - own if port in claim.numbers}

    def scan_host_ports(self) -> None:
        """Update the result of `list_host_ports`."""
        with self._lock:
            for claim, held in self._ranges.items():
                held.host_ports = self._find_host_ports(claim)

    def list_host_ports(self) -> list[tuple[str, int]]:
        """Return the protocol and number of each port that the host keeps inside a long range."""
        with self._lock:
            return [
                (claim.protocol, number)
                for claim, held in self._ranges.items()
                if not held.takes_over
                for number in held.host_ports
            ]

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
            if claim.count > 1:
                return _is_mostly_taken(claim, self._find_host_ports(claim))
            if claim in self._sockets_and_owners:
                return False
            try:
                _bind_port(claim, is_floating=self._is_floating(claim)).close()
            except OSError as error:
                is_own = any(_do_overlap(claim, own) for own in self._sockets_and_owners)
                return error.errno == errno.EADDRINUSE and not is_own
            return False

    def get_owner(self, claim: PortClaim) -> str:
        """Return the owner of a claimed port; empty: it is not claimed."""
        with self._lock:
            if claim.count > 1:
                ranges = self._ranges.items()
                return next((held.owner for other, held in ranges if _do_overlap(claim, other)), "")
            return self._sockets_and_owners[claim][1] if claim in self._sockets_and_owners else ""

    def list_owners(self) -> dict[PortClaim, str]:
        """Return the owner of every single port, except those that another program still has."""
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
            if ":" not in claim.host_ip:
                bound_socket = _bind_port(claim, is_floating=self._is_floating(claim))
            elif not self._is_floating(claim):
                _probe_free_port(claim.protocol, claim.host_ip)  # fails without that address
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
            for claim in [c for c, held in self._ranges.items() if held.owner == owner]:
                if claim not in kept:
                    del self._ranges[claim]
                    self._released.append(claim)
            for claim, (bound_socket, holder) in list(self._sockets_and_owners.items()):
                if holder == owner and claim not in kept:
                    if bound_socket is not None:
                        bound_socket.close()
                    del self._sockets_and_owners[claim]
                    self._released.append(claim)

    def has_released(self, claims: Collection[PortClaim]) -> bool:
        """Return whether this node has held one of some ports before, and has given it up."""
        with self._lock:
            return bool(claims) and not set(claims).isdisjoint(self._released)

    def close(self) -> None:
        """Release all claims."""
        with self._lock:
            for bound_socket, _ in self._sockets_and_owners.values():
                if bound_socket is not None:
                    bound_socket.close()
            self._sockets_and_owners.clear()
            self._ranges.clear()


def _is_mostly_taken(claim: PortClaim, host_ports: Collection[int]) -> bool:
    return 2 * len(host_ports) >= claim.count


def _read_server_ports(protocol: str) -> set[int]:
    """Return the ports on which the host's programs accept new clients, on any address."""
    ports: set[int] = set()
    for name in (protocol, f"{protocol}6"):
        with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
            rows = map(str.split, Path("/proc/thread-self/net", name).read_text().splitlines()[1:])
            ports.update(int(row[1][-4:], 16) for row in rows if row[3] == _SERVER_STATES[protocol])
    return ports


def _do_overlap(one: PortClaim, other: PortClaim) -> bool:
    is_near = -one.count < one.port_number - other.port_number < other.count
    if not is_near or one.protocol != other.protocol:
        return False
    addresses = {one.host_ip or _WILDCARD_ADDRESS, other.host_ip or _WILDCARD_ADDRESS}
    return len(addresses) == 1 or _WILDCARD_ADDRESS in addresses


def _bind_port(claim: PortClaim, *, is_floating: bool) -> socket.socket:
    """Return a socket that holds the port."""
    for reuses_address in (False, True):
        sock = socket.socket(socket.AF_INET, _SOCKET_TYPES[claim.protocol])
        try:
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, is_floating)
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
    with contextlib.suppress(OSError):  # no port is free at this address
        return [_probe_free_port(protocol, host_ip)]
    return []


def _probe_free_port(protocol: str, host_ip: str) -> int:
    family = socket.AF_INET6 if ":" in host_ip else socket.AF_INET
    with socket.socket(family, _SOCKET_TYPES[protocol]) as probe:
        probe.bind((host_ip or _WILDCARD_ADDRESS, 0))
        return int(probe.getsockname()[1])
