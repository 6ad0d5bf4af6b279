"""Starts, configures and stops the proxy for IPv6 clients of published ports (`proxy_child.py`).

The functions block.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from dray.cluster.port_reports import PortRefusal
from dray.errors import DrayError, Unavailable
from dray.node.dns.handover import kill_peer, short_socket_path
from dray.node.network.core.ipam import derive_proxy_target, normalize_host_ip
from dray.node.network.ipv6 import proxy_child
from dray.node.network.linux.port_claims import PortClaim
from dray.node.system.systemd import start_detached

SOCKET_NAME: Final = "ipv6-ports"
RESPONSE_TIMEOUT_S: Final = 5.0  # writes of the IPv4 table wait meanwhile
_SCOPE_DESCRIPTION: Final = "dray proxy for IPv6 clients of published ports"


def has_host_ipv6() -> bool:
    """Return whether any interface of the host has an IPv6 address, if only ::1."""
    with contextlib.suppress(OSError):  # IPv6 is disabled here
        return bool(Path("/proc/net/if_inet6").read_text())
    return False


def has_public_ipv6() -> bool:
    """Return whether the host has an address in 2000::/3, which outside clients may connect to."""
    with contextlib.suppress(OSError):  # IPv6 is disabled here
        return any(line[0] in "23" for line in Path("/proc/net/if_inet6").read_text().splitlines())
    return False


class PortProxyClient:
    """Keeps the proxy's listeners in step with the node's published ports."""

    def __init__(self, run_dir: Path, filter_ports: Callable[..., None] | None = None) -> None:
        """Start nothing yet.

        Args:
            run_dir: Gets the control socket.
            filter_ports: `host.filter_proxy_ports`; no port opens unless it succeeds.
        """
        self._filter_ports = filter_ports
        self._path = run_dir / SOCKET_NAME
        self._sent: object = None
        self.problems: tuple[str, ...] = ()
        self.refused_claims: list[PortClaim] = []
        self.refusals: dict[str, tuple[PortRefusal, ...]] = {}  # of IPv6 addresses, by service

    def invalidate(self) -> None:
        """Make the next `sync` restart a proxy that has exited, and retry the ports that failed."""
        self._sent = None

    def sync(
        self,
        owners: Mapping[PortClaim, str],
        *,
        keeps_others: bool,
        backends: Mapping[PortClaim, list[tuple[str, int]]] | None = None,
    ) -> None:
        """Listen on the IPv6 side of some ports. Failures are in `problems` afterwards.

        Args:
            owners: The claimed ports, each with the name of its service.
            keeps_others: Leave other listeners open, because not all services are known yet.
            backends: The IPv6 addresses and ports that can be reached with a client's address.
        """
        if self._sent == (owners, keeps_others, backends):
            return
        self._sent, self.refusals, self.refused_claims = (owners, keeps_others, backends), {}, []
        has_ipv6 = has_host_ipv6()
        claims = {  # sorted, so that an explicit "::" wins over an empty address
            (claim.protocol, normalize_host_ip(claim.host_ip or "::"), claim.port_number): claim
            for claim in sorted(owners)
            if has_ipv6 and (not claim.host_ip or ":" in claim.host_ip)
        }
        listeners = [(*key, derive_proxy_target(claim.host_ip)) for key, claim in claims.items()]
        direct = [
            (*key, backends[claim])
            for key, claim in claims.items()
            if backends and claim in backends
        ]
        try:
            if self._filter_ports is not None:
                self._filter_ports(claims, keeps_others=keeps_others)
            failures = self._configure(
                {"listeners": listeners, "keep": keeps_others, "backends": direct}
            )
        except DrayError as error:
            self.problems = (f"published ports do not answer on IPv6: {error}",)
            return
        failed = [(claims[kind, host, port], reason) for kind, host, port, reason in failures]
        self.refused_claims = [claim for claim, _ in failed]
        for claim, reason in failed:
            if claim.host_ip:
                refusal = PortRefusal(str(claim), f"port {claim} cannot be bound: {reason}")
                self.refusals[owners[claim]] = (*self.refusals.get(owners[claim], ()), refusal)
        self.problems = tuple(
            f"port {claim} of {owners[claim]} answers only on IPv4: {reason}"
            for claim, reason in failed
            if not claim.host_ip
        )

    def _configure(self, settings: Mapping[str, object]) -> list[tuple[str, str, int, str]]:
        request = json.dumps(settings).encode() + b"\n"
        try:
            # No proxy runs, or an idle one has just exited.
            with contextlib.suppress(FileNotFoundError, ConnectionError):
                return self._send(request)
            if not settings["listeners"]:
                return []
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            command = (sys.executable, "-I", "-S", proxy_child.__file__, os.fspath(self._path))
            if not start_detached(command, "dray-ipv6-ports", _SCOPE_DESCRIPTION):
                raise Unavailable("their proxy failed to start")
            return self._send(request)
        except OSError as error:
            raise Unavailable(f"their proxy does not respond: {error}") from error

    def _send(self, request: bytes) -> list[tuple[str, str, int, str]]:
        with socket.socket(socket.AF_UNIX) as connection:
            _connect(connection, self._path)
            connection.sendall(request)
            with connection.makefile("rb") as stream:
                response = stream.readline()
        if not response.endswith(b"\n"):
            raise ConnectionResetError("it closed the connection")
        failures: list[tuple[str, str, int, str]] = json.loads(response)
        return failures


def stop_port_proxy(run_dir: Path) -> None:
    """Kill the proxy, if one runs."""
    # No proxy is running.
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        _connect(connection, run_dir / SOCKET_NAME)
        kill_peer(connection)


def _connect(connection: socket.socket, path: Path) -> None:
    connection.settimeout(RESPONSE_TIMEOUT_S)
    with short_socket_path(path) as short:
        connection.connect(short)
