"""Defines how a node confirms the published ports of services to the leader."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

from dray.model import PublishedPort, PublishMode, ServiceKey

__all__ = ["PortQuery", "PortRefusal", "PortReport", "ServicePorts", "digest_ports"]


@dataclass(frozen=True, slots=True)
class PortQuery:
    """Ports that a service is about to publish; each has a fixed number."""

    ports: tuple[PublishedPort, ...] = ()


@dataclass(frozen=True, slots=True)
class PortRefusal:
    """A port that a node cannot publish, such as "8080/tcp" or "[::1]:53/udp", and why."""

    port: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ServicePorts:
    """A service's ports in a node's table, by `digest_ports`, and those that it left out."""

    service: ServiceKey
    digest: bytes = b""
    refusals: tuple[PortRefusal, ...] = ()


@dataclass(frozen=True, slots=True)
class PortReport:
    """The ports that a node publishes.

    Attributes:
        services: One for each service with ports in ingress mode.
        busy_ports: Ports in either mode that a service wants, and another program keeps holding.
    """

    services: tuple[ServicePorts, ...] = ()
    busy_ports: tuple[str, ...] = ()


def digest_ports(ports: Iterable[PublishedPort]) -> bytes:
    """Return what identifies the ports in ingress mode; empty: there is none.

    Nodes and schedulers of different releases compare it, so it must not change.
    """
    lines = sorted(
        f"{port.host_ip} {port.published} {port.target} {port.protocol.value}"
        for port in ports
        if port.mode is PublishMode.INGRESS
    )
    return hashlib.sha256("\n".join(lines).encode()).digest()[:8] if lines else b""
