"""Formats the plan of an import from Docker Compose, and what users must know afterwards."""

from __future__ import annotations

from dataclasses import dataclass

from dray.cli.views.tables import Table
from dray.images import abbreviate_digests
from dray.views import ComposeProject, StartTakeoverResponse, Takeover


@dataclass(frozen=True, slots=True)
class TakeoverPlanView:
    """What becomes of each service of a Compose project."""

    project: ComposeProject
    plan: StartTakeoverResponse

    def table(self) -> Table:
        """Return a row for each service."""
        rows = tuple(
            (
                f"{self.project.name}/{service.service}",
                service.outcome,
                abbreviate_digests(service.image),
                ", ".join(service.data),
                ", ".join(service.ports),
            )
            for service in self.plan.services
        )
        return Table(("SERVICE", "STATE", "IMAGE", "DATA", "PORTS"), rows)

    def to_json(self) -> object:
        """Return the plan."""
        return {
            "project": self.project.name,
            "node": self.project.node,
            "directory": self.project.directory,
            "services": [
                {
                    "service": service.service,
                    "state": service.outcome,
                    "containers": list(service.containers),
                    "image": service.image,
                    "data": list(service.data),
                    "ports": list(service.ports),
                }
                for service in self.plan.services
            ],
            "differences": list(self.plan.differences),
        }


def describe_way_back(takeover: Takeover) -> list[str]:
    """Return what a user must know once a project has been taken over."""
    project, node = takeover.project, takeover.node
    way_back = (
        f"the way back: `dray import compose {project} --undo` starts Compose's stopped containers "
        "on the current data. It ends when a volume is replicated or moved, which removes them"
    )
    if takeover.closing_reason:
        way_back = f"Compose's containers are not kept for a way back: {takeover.closing_reason}"
    return [
        way_back,
        f"do not run `docker compose up`, `start` or `restart` for {project} on {node} any more, "
        "also not from cron or systemd: a second database server would corrupt the data",
    ]
