"""Defines the virtual addresses of nodes that other nodes cannot call, such as those behind NAT.

Such a node advertises a *mesh address*, which exists only inside WireGuard. The range is part of
240.0.0.0/4, which Linux routes and the internet does not.
"""

from __future__ import annotations

import hashlib
import ipaddress
from typing import Final

MESH_RANGE: Final = ipaddress.IPv4Network("248.0.0.0/6")
PUBLIC_ADDRESS_LABEL: Final = "public-address"
"""Label of a manager: where nodes outside its own network reach it, comma-separated."""
_MESH_PREFIXES: Final = ("248.", "249.", "250.", "251.")


def is_mesh_address(address: str) -> bool:
    """Return whether an IP address is in `MESH_RANGE`."""
    return address.startswith(_MESH_PREFIXES)


def derive_mesh_address(node_id: str) -> str:
    """Return a node's mesh address. Two of 500 nodes get the same one in 0.2 % of clusters."""
    number = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:8])
    return str(MESH_RANGE[1 + number % (MESH_RANGE.num_addresses - 2)])
