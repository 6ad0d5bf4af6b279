"""Formats the result of `dray init` and the output of `dray version`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table

if TYPE_CHECKING:
    from dray.views import Node, SchedulerStatus

__all__ = ["ComponentVersion", "CreatedClusterView", "VersionsView", "list_cluster_versions"]


@dataclass(frozen=True, slots=True)
class CreatedClusterView:
    """The cluster that `dray init` made: its id, generation and ranges."""

    cluster_id: str
    generation: int
    range_cidr: str
    vip_range_cidr: str
    node_prefix_length: int

    def table(self) -> Table:
        """Return one row."""
        share = f"/{self.node_prefix_length}"
        return Table(
            ("CLUSTER", "GENERATION", "RANGE", "A NODE", "SERVICES"),
            (
                (
                    self.cluster_id,
                    str(self.generation),
                    self.range_cidr,
                    share,
                    self.vip_range_cidr,
                ),
            ),
        )

    def plain(self) -> object:
        """Return an object with the fields of this class."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class ComponentVersion:
    """One program's version, and what it runs on; what is not known is empty.

    `component` is "client", "scheduler NAME" or "node NAME".
    """

    component: str
    version: str
    python: str
    platform: str


def list_cluster_versions(
    schedulers: Sequence[SchedulerStatus], nodes: Sequence[Node]
) -> list[ComponentVersion]:
    """Return the schedulers, each named after the node at its address if any, then the nodes."""
    by_address = {node.info.advertise_address: node for node in nodes if node.info}
    components = []
    for scheduler in schedulers:
        node = by_address.get(scheduler.address.host) if scheduler.address else None
        name = node.record.name if node else scheduler.address or scheduler.scheduler_id
        components.append(
            ComponentVersion(f"scheduler {name}", scheduler.version, "", _format_platform(node))
        )
    for node in nodes:
        version = node.info.version if node.info else ""
        components.append(
            ComponentVersion(f"node {node.record.name}", version, "", _format_platform(node))
        )
    return components


def _format_platform(node: Node | None) -> str:
    if node is None or node.info is None or not node.info.engine_version:  # Docker reports it
        return ""
    return f"{node.info.platform.os}/{node.info.platform.architecture}"


@dataclass(frozen=True, slots=True)
class VersionsView:
    """The versions of all components that responded; the client comes first."""

    components: tuple[ComponentVersion, ...]

    def table(self) -> Table:
        """Return one row for each program."""
        rows = tuple(
            (
                component.component,
                component.version or "unknown",
                component.python,
                component.platform,
            )
            for component in self.components
        )
        return Table(("COMPONENT", "VERSION", "PYTHON", "PLATFORM"), rows)

    def plain(self) -> object:
        """Return a list of objects with the fields of `ComponentVersion`."""
        return [asdict(component) for component in self.components]
