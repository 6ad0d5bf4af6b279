"""Formats the plan and the result of a migration from Docker Swarm."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table

if TYPE_CHECKING:
    from dray.cli.workflows.swarm.core.plan import MigrationPlan


_MIGRATION_MODE_TEXTS: Final = {
    "beside": "starts here before it stops there",
    "paused": "pauses",
    "ended": "is not run again",
}


@dataclass(frozen=True, slots=True)
class SwarmPlanView:
    """The services of a Swarm in the order in which they move."""

    plan: MigrationPlan

    def table(self) -> Table:
        """Return a row for each service."""
        rows = []
        for number, step in enumerate(self.plan.steps, 1):
            for stack in step:
                for service in stack.services:
                    reason = f": {service.strategy_reason}" if service.strategy_reason else ""
                    rows.append(
                        (
                            str(number),
                            f"{stack.project}/{service.name}",
                            service.replicas,
                            ", ".join(service.data_nodes),
                            ", ".join(service.ports),
                            f"{_MIGRATION_MODE_TEXTS[service.strategy.value]}{reason}",
                        )
                    )
        return Table(("STEP", "SERVICE", "REPLICAS", "DATA ON", "PORTS", "MOVES"), tuple(rows))

    def to_json(self) -> object:
        """Return the plan."""
        return self.plan.plain()


@dataclass(frozen=True, slots=True)
class SwarmMigratedView:
    """Stacks that have moved, step by step, and how long some of their services paused."""

    projects_and_pause_s_per_step: tuple[tuple[tuple[str, ...], float], ...]

    def table(self) -> Table:
        """Return a row for each step."""
        rows = tuple(
            (", ".join(names), f"{pause_s:.1f} s")
            for names, pause_s in self.projects_and_pause_s_per_step
        )
        return Table(("MOVED", "PAUSE"), rows)

    def to_json(self) -> object:
        """Return an object for each step."""
        return [
            {"projects": list(names), "pause_s": round(pause_s, 3)}
            for names, pause_s in self.projects_and_pause_s_per_step
        ]
