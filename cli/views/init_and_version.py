"""Formats the result of `dray init` and the output of `dray version`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.cli.views.text import format_condition
from dray.model import NodeCondition
from dray.views.text import enum_name

if TYPE_CHECKING:
    from dray.views import Node, SchedulerStatus


_CONNECTED_CONDITIONS: Final = ("ready", "isolated")  # the leader has a stream to the node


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
            ("CLUSTER", "GENERATION", "RANGE", "PER NODE", "SERVICES"),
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

    def to_json(self) -> object:
        """Return an object with the fields of this class."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class ComponentVersion:
    """One program's version, and what it runs on; what is not known is empty.

    `component` is "client", "scheduler NAME" or "node NAME". Only a node has a `condition`; unless
    it is connected, the other fields are those that it last reported.
    """

    component: str
    version: str
    python: str
    platform: str
    condition: str = ""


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
        name, condition = f"node {node.record.name}", enum_name(node.condition)
        components.append(ComponentVersion(name, version, "", _format_platform(node), condition))
    return components


def _format_platform(node: Node | None) -> str:
    if node is None or node.info is None or not node.info.engine_version:  # Docker reports it
        return ""
    return f"{node.info.platform.os}/{node.info.platform.architecture}"


@dataclass(frozen=True, slots=True)
class VersionsView:
    """The versions of all components; the client comes first."""

    components: tuple[ComponentVersion, ...]

    def table(self) -> Table:
        """Return one row for each program, with a note for each node that is not connected."""
        columns = ("COMPONENT", "VERSION", "PYTHON", "PLATFORM", "NOTE")
        rows = tuple(
            (
                component.component,
                component.version or "unknown",
                component.python,
                component.platform,
                _disconnected_note(component),
            )
            for component in self.components
        )
        if any(row[-1] for row in rows):
            return Table(columns, rows, has_notes_column=True)
        return Table(columns[:-1], tuple(row[:-1] for row in rows))

    def to_json(self) -> object:
        """Return a list of objects with the fields of `ComponentVersion`."""
        return [asdict(component) for component in self.components]


def _disconnected_note(component: ComponentVersion) -> str:
    if component.condition in ("", *_CONNECTED_CONDITIONS):
        return ""
    condition = format_condition(NodeCondition[component.condition.upper()])
    return condition + ("; last reported version" if component.version else "")
