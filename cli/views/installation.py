"""Formats the result of `dray init` and the output of `dray version`."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from dray.cli.views.tables import Table

__all__ = ["ComponentVersion", "CreatedClusterView", "VersionsView"]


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
    """One program's version: "client", or a scheduler's or node's name, and what it runs on."""

    component: str
    version: str
    python: str
    platform: str


@dataclass(frozen=True, slots=True)
class VersionsView:
    """The versions of all components that responded; the client comes first."""

    components: tuple[ComponentVersion, ...]

    def table(self) -> Table:
        """Return one row for each program."""
        rows = tuple(
            (component.component, component.version, component.python, component.platform)
            for component in self.components
        )
        return Table(("COMPONENT", "VERSION", "PYTHON", "PLATFORM"), rows)

    def plain(self) -> object:
        """Return a list of objects with the fields of `ComponentVersion`."""
        return [asdict(component) for component in self.components]
