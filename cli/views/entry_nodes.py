"""Formats which nodes receive visitors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from dray.cli.views.tables import Table
from dray.views import EntryNodeStatus


@dataclass(frozen=True, slots=True)
class EntryNodesView:
    """The nodes; `health_port` is 0 without a health URL."""

    nodes: Sequence[EntryNodeStatus]
    health_port: int = 0

    def table(self) -> Table:
        """Return one row per node."""
        rows = tuple(
            (node.node, node.state, " ".join(node.addresses), self._describe(node))
            for node in self.nodes
        )
        return Table(("NODE", "STATE", "ADDRESSES", "NOTES"), rows, has_notes_column=True)

    def _describe(self, node: EntryNodeStatus) -> str:
        notes = [node.reason, "has the cloud's floating IP" if node.is_holder else ""]
        if node.health_problem:
            notes.append(f"no health URL: {node.health_problem}")
        elif self.health_port and not node.reason:
            notes.append(f"health URL on port {self.health_port}")
        return "; ".join(filter(None, notes))

    def to_json(self) -> object:
        """Return a list of objects; their keys are stable across versions."""
        return [asdict(node) | {"addresses": list(node.addresses)} for node in self.nodes]
