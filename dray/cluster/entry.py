"""Defines which services visitors connect to first, for both the leader and the nodes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.cluster.ingress import PROXY
from dray.model import PortProtocol, PublishedPort, PublishMode, ServiceKey

WEB_PORTS: Final = (80, 443)  # a tenant needs an admin's allowance for them


def has_web_port(ports: Iterable[PublishedPort], mode: PublishMode) -> bool:
    """Return whether port 80 or 443 is published in this mode, on all addresses."""
    return any(
        port.mode is mode and port.protocol is PortProtocol.TCP and not port.listens_on
        for port in ports
        if port.published in WEB_PORTS
    )


def is_local_proxy(service: ServiceKey, ports: Iterable[PublishedPort]) -> bool:
    """Return whether a service receives visitors only on the nodes that run its tasks."""
    return service == PROXY or has_web_port(ports, PublishMode.HOST)
