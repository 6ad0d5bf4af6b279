"""Saves gossip peers' addresses to a file, for use as seeds after a restart.

It is a hint, not state: a file that is missing, damaged or of another cluster counts as empty.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from dray.addresses import is_ip
from dray.errors import Unavailable
from dray.names import ClusterId
from dray.node.gossip.core.interface import GossipAddress

__all__ = ["SAVED_ADDRESSES_MAX", "read_addresses", "write_addresses"]

SAVED_ADDRESSES_MAX: Final = 256  # of those present; any one of them suffices
FILE_BYTES_MAX: Final = 65_536


def read_addresses(path: Path, cluster_id: ClusterId) -> tuple[GossipAddress, ...]:
    """Return the addresses that a file holds; none when it is not of this cluster, or unusable."""
    try:
        with path.open("rb") as stream:
            saved = json.loads(stream.read(FILE_BYTES_MAX + 1))
        if saved["cluster_id"] != cluster_id:
            return ()
        pairs = [(host, port) for host, port in saved["members"]]
    except (OSError, ValueError, KeyError, TypeError):
        return ()
    return tuple(
        GossipAddress(host, port)
        for host, port in pairs[:SAVED_ADDRESSES_MAX]
        if isinstance(host, str) and is_ip(host) and type(port) is int and 0 < port < 65_536
    )


def write_addresses(path: Path, cluster_id: ClusterId, addresses: Iterable[GossipAddress]) -> None:
    """Replace the file in one step. It is not forced to the disk: losing it costs a slower start.

    Raises:
        Unavailable: It cannot be written. The earlier one stays.
    """
    members = [[address.host, address.port] for address in list(addresses)[:SAVED_ADDRESSES_MAX]]
    text = json.dumps({"cluster_id": cluster_id, "members": members})
    temporary = path.with_name(path.name + ".new")
    try:
        temporary.write_text(text)
        os.replace(temporary, path)
    except OSError as error:
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error
