"""Carries port ranges in `ServiceFacts.published`, whose format has no field for them.

A range's last port travels as `published_end`, which is unused once the scheduler has chosen the
ports.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from dray.cluster.port_ranges import normalize_ports
from dray.model import PublishedPort, PublishMode


def pack_ports(ports: Iterable[PublishedPort]) -> tuple[PublishedPort, ...]:
    """Return a service's ports in ingress mode as gossip carries them."""
    return tuple(
        replace(port, target_end=0, published_end=port.last_published) if port.target_end else port
        for port in normalize_ports(port for port in ports if port.mode is PublishMode.INGRESS)
    )


def unpack_ports(ports: Iterable[PublishedPort]) -> list[PublishedPort]:
    """Return the ports that `pack_ports` was given."""
    return [
        replace(port, published_end=0, target_end=port.target + port.published_end - port.published)
        if port.published_end > port.published
        else port
        for port in ports
    ]
