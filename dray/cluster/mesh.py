"""Defines the virtual addresses of nodes that other nodes cannot call, such as those behind NAT.

Such a node advertises a *mesh address*, which exists only inside WireGuard. The range is part of
240.0.0.0/4, which Linux routes and the internet does not.
"""

from __future__ import annotations

import hashlib
import ipaddress
from typing import TYPE_CHECKING, Final

from dray.addresses import is_ip

if TYPE_CHECKING:
    from dray.model import NodeRecord

MESH_RANGE: Final = ipaddress.IPv4Network("248.0.0.0/6")
PUBLIC_ADDRESS_LABEL: Final = "public-address"
"""Label of a node: where it is reached from outside its own network, comma-separated."""
PUBLIC_ADDRESSES_MAX: Final = 4  # of one node
_MESH_PREFIXES: Final = ("248.", "249.", "250.", "251.")


def is_mesh_address(address: str) -> bool:
    """Return whether an IP address is in `MESH_RANGE`."""
    return address.startswith(_MESH_PREFIXES)


def derive_mesh_address(node_id: str) -> str:
    """Return a node's mesh address. Two of 500 nodes get the same one in 0.2 % of clusters."""
    number = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:8])
    return str(MESH_RANGE[1 + number % (MESH_RANGE.num_addresses - 2)])


def parse_public_addresses(node: NodeRecord) -> tuple[str, ...]:
    """Return the addresses in a manager's label; a worker has none for the API."""
    return parse_address_label(node) if node.is_manager else ()


def parse_address_label(node: NodeRecord) -> tuple[str, ...]:
    """Return the addresses in a node's label; anything else in it is ignored."""
    words = dict(node.labels).get(PUBLIC_ADDRESS_LABEL, "").replace(",", " ").split()
    addresses = (str(ipaddress.ip_address(word)) for word in words if is_ip(word))
    return tuple(addresses)[:PUBLIC_ADDRESSES_MAX]
