"""Knows which data is on network file systems, and which nodes have it, by what they report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dray.model import NetworkMount
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.observed import Observed

__all__ = ["NetworkData", "place_at"]


class NetworkData:
    """The network file systems of all nodes, at the time of one plan."""

    def __init__(self, observed: Observed) -> None:
        """Look at the nodes when first asked about a path."""
        self._observed = observed
        self._alike: dict[tuple[NetworkMount, ...], list[NodeId]] | None = None
        self._nodes: dict[str, Mapping[str, frozenset[NodeId]]] = {}

    def place(self, node_id: NodeId, path: str) -> str | None:
        """Return which network data is at a path of a node; empty: its own; None: unknown."""
        node = self._observed.nodes.get(node_id)
        if node is None or node.info is None:
            return None
        return place_at(node.info.capacity.mounts, path)

    def nodes(self, path: str) -> Mapping[str, frozenset[NodeId]]:
        """Return the nodes that have network data at a path, by which data that is."""
        if self._alike is None:
            self._alike = {}
            for node_id, node in self._observed.nodes.items():
                if node.info is not None and node.info.capacity.mounts:
                    self._alike.setdefault(node.info.capacity.mounts, []).append(node_id)
        found = self._nodes.get(path)
        if found is None:
            by_place: dict[str, set[NodeId]] = {}
            for mounts, node_ids in self._alike.items():
                if place := place_at(mounts, path):
                    by_place.setdefault(place, set()).update(node_ids)
            found = {place: frozenset(node_ids) for place, node_ids in by_place.items()}
            self._nodes[path] = found
        return found


def place_at(mounts: Iterable[NetworkMount], path: str) -> str:
    """Return which network data is at a path, "nfs4 files:/srv/shop"; empty: none."""
    parts = path.rstrip("/").split("/")
    if not {"", ".", ".."}.isdisjoint(parts[1:]):
        return ""  # it may lead elsewhere
    path = "/".join(parts)
    above = [each for each in mounts if f"{path}/".startswith(f"{each.path.rstrip('/')}/")]
    if not above:
        return ""
    mount = max(above, key=lambda each: len(each.path))
    return mount.export and mount.export + path[len(mount.path.rstrip("/")) :]
