"""Defines the node attributes used in placement constraints and preferences, as in Swarm.

Only label names are case-sensitive; values are not. Source: `manager/constraint` and
`manager/scheduler` of moby/swarmkit.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Final, TypeAlias

Subnet: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network

NODE_LABELS: Final = "node.labels."
"""Prefix of the labels that the cluster gave the node."""

ENGINE_LABELS: Final = "engine.labels."
"""Prefix of the labels of its Docker Engine (`labels` in daemon.json)."""

NODE_ATTRIBUTES: Final = (
    "node.id",
    "node.hostname",
    "node.name",
    "node.role",
    "node.ip",
    "node.platform.os",
    "node.platform.arch",
)
"""Attributes other than labels. `node.name` is dray's alias for `node.hostname`."""

ARCHITECTURES: Final[Mapping[str, str]] = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "armv7l": "arm",
    "armv6l": "arm",
    "i386": "386",
    "i686": "386",
}
"""Maps kernel architecture names, which Docker reports, to image platform names."""


def attribute_name(key: str) -> str:
    """Return an attribute's canonical name, or "" if there is no such attribute."""
    for prefix in (NODE_LABELS, ENGINE_LABELS):
        label = key[len(prefix) :]
        if label and key[: len(prefix)].lower() == prefix:
            return prefix + label
    name = key.lower()
    return name if name in NODE_ATTRIBUTES else ""


def architecture_of(name: str) -> str:
    """Convert an architecture name to its image platform spelling."""
    name = name.lower()
    return ARCHITECTURES.get(name, name)


def subnet_of(text: str) -> Subnet | None:
    """Parse the address or subnet of a `node.ip` constraint; None if it is invalid."""
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None


def is_within(address: str, subnet: Subnet) -> bool:
    """Return whether a node's address is in a subnet; one that is not known is in none."""
    try:
        return ipaddress.ip_address(address) in subnet
    except ValueError:
        return False
