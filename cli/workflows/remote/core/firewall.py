"""Decides which ports are opened in a node's ufw or firewalld, and to whom."""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dray.cluster import ports
from dray.cluster.mesh import is_mesh_address

ANYONE: Final = "any"
_WIREGUARD: Final = f"{ports.WIREGUARD_PORTS[0]}:{ports.WIREGUARD_PORTS[-1]}"
# The same for workers and managers, so that a promotion needs no new rules.
NODE_PORTS: Final = {
    "tcp": ",".join(map(str, ports.NODE_TCP_PORTS)),
    "udp": ",".join(map(str, (ports.TUNNEL_PORT, *ports.NODE_UDP_PORTS, _WIREGUARD))),
}


@dataclass(frozen=True, slots=True)
class Rule:
    """Admits an IP address, a network or `ANYONE`, to some ports, which are in ufw's notation."""

    source: str
    protocol: str
    ports: str

    def __str__(self) -> str:
        return f"{self.protocol.upper()} {self.ports} to {self.source.replace(ANYONE, 'everyone')}"


NAT_RULES: Final = (Rule(ANYONE, "tcp", str(ports.API_PORT)), Rule(ANYONE, "udp", _WIREGUARD))
"""For the managers of nodes behind NAT, whose routers' addresses change."""


def list_peer_rules(addresses: Iterable[str]) -> tuple[Rule, ...]:
    """Return the rules that admit other nodes; those behind NAT arrive inside WireGuard."""
    return tuple(
        Rule(address, protocol, numbers)
        for address in dict.fromkeys(addresses)
        if _is_remote_address(address) and not is_mesh_address(address)
        for protocol, numbers in NODE_PORTS.items()
    )


def list_own_rules(client: str, *, is_manager: bool, has_web_server: bool) -> tuple[Rule, ...]:
    """Return the rules for the user's computer and for ingress.

    The ports of ingress stay as they are if another program listens there: it may be private.
    """
    api = (Rule(client, "tcp", str(ports.API_PORT)),)
    ingress = (Rule(ANYONE, "tcp", "80,443"), Rule(ANYONE, "udp", "443"))
    return (
        *(api if is_manager and _is_remote_address(client) else ()),
        *(() if has_web_server else ingress),
    )


def list_client_rules(sources: Iterable[str]) -> tuple[Rule, ...]:
    """Return the rules that admit users' addresses or networks to the API; others are skipped."""
    return tuple(
        Rule(source, "tcp", str(ports.API_PORT))
        for source in dict.fromkeys(map(parse_source, sources))
        if source
    )


def is_admitted(address: str, sources: Iterable[str]) -> bool:
    """Return whether one of the sources of rules covers an IP address."""
    if not _is_remote_address(address):
        return False
    client = ipaddress.ip_address(address)
    return any(
        source == ANYONE or (parse_source(source) and client in ipaddress.ip_network(source, False))
        for source in sources
    )


def parse_source(text: str) -> str:
    """Return an IP address or a network as a firewall prints it; empty if it is neither."""
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError:
        return ""
    if network.is_loopback or "%" in text:
        return ""
    return str(network.network_address if network.num_addresses == 1 else network)


def render_rules(tools: Iterable[str], rules: tuple[Rule, ...]) -> str:
    """Return the calls of host.sh that add rules."""
    return "\n".join(
        shlex.join((f"allow_in_{tool}", rule.source, rule.protocol, rule.ports))
        for tool in tools
        for rule in rules
    )


def _is_remote_address(text: str) -> bool:
    try:
        return not ipaddress.ip_address(text).is_loopback and "%" not in text
    except ValueError:
        return False
