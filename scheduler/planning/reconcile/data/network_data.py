"""Resolves bind mount paths to network file system exports, from the mounts that nodes report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dray.model import NetworkMount
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState

__all__ = ["NetworkFileSystems", "export_at"]


class NetworkFileSystems:
    """The network file systems of all nodes, at the time of one plan."""

    def __init__(self, observed: ObservedState) -> None:
        """Keep the reports; they are indexed at the first lookup."""
        self._observed = observed
        self._nodes_by_mounts: dict[tuple[NetworkMount, ...], list[NodeId]] | None = None
        self._exports_by_path: dict[str, Mapping[str, frozenset[NodeId]]] = {}

    def export_at_node_path(self, node_id: NodeId, path: str) -> str | None:
        """Return the export at a node's path; empty if the path is local, None if unknown."""
        node = self._observed.nodes.get(node_id)
        if node is None or node.info is None:
            return None
        return export_at(node.info.capacity.mounts, path)

    def nodes_by_export(self, path: str) -> Mapping[str, frozenset[NodeId]]:
        """Return the nodes that have a network file system at a path, by export."""
        if self._nodes_by_mounts is None:
            self._nodes_by_mounts = {}
            for node_id, node in self._observed.nodes.items():
                if node.info is not None and node.info.capacity.mounts:
                    self._nodes_by_mounts.setdefault(node.info.capacity.mounts, []).append(node_id)
        by_export = self._exports_by_path.get(path)
        if by_export is None:
            by_place: dict[str, set[NodeId]] = {}
            for mounts, node_ids in self._nodes_by_mounts.items():
                if export := export_at(mounts, path):
                    by_place.setdefault(export, set()).update(node_ids)
            by_export = {place: frozenset(node_ids) for place, node_ids in by_place.items()}
            self._exports_by_path[path] = by_export
        return by_export


def export_at(mounts: Iterable[NetworkMount], path: str) -> str:
    """Return the export at a path, such as "nfs4 files:/srv/shop"; empty if there is none."""
    parts = path.rstrip("/").split("/")
    if not {"", ".", ".."}.isdisjoint(parts[1:]):
        return ""  # the path may resolve outside the mount
    path = "/".join(parts)
    containing = [
        candidate for candidate in mounts if f"{path}/".startswith(f"{candidate.path.rstrip('/')}/")
    ]
    if not containing:
        return ""
    mount = max(containing, key=lambda candidate: len(candidate.path))
    return mount.export and mount.export + path[len(mount.path.rstrip("/")) :]
