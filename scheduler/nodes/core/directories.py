"""Names the versions of local directories, and orders the nodes that keep them."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import NamedTuple

from dray.names import NodeId


class Version(NamedTuple):
    """A version of one of a project's local directories."""

    project: str
    digest: str


def rank_holders(project: str, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Return nodes in a project's own order, so that a new version meets the earlier ones."""
    return sorted(nodes, key=lambda node_id: sha256(f"{project} {node_id}".encode()).digest())
