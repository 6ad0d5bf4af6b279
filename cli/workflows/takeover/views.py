"""Formats the plan of an import from Docker Compose, and what users must know afterwards."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dray.cli.views.tables import Table
from dray.images import abbreviate_digests
from dray.views import ComposeProject, StartTakeoverResponse, Takeover


@dataclass(frozen=True, slots=True)
class TakeoverPlanView:
    """What becomes of each service of a Compose project."""

    project: ComposeProject
    plan: StartTakeoverResponse
    local_paths: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # places by service

    def table(self) -> Table:
        """Return a row for each service."""
        rows = tuple(
            (
                f"{self.project.name}/{service.service}",
                service.outcome,
                abbreviate_digests(service.image),
                ", ".join(self._list_data(service.service, service.data)),
                ", ".join(service.ports),
            )
            for service in self.plan.services
        )
        return Table(("SERVICE", "STATE", "IMAGE", "DATA", "PORTS"), rows)

    def _list_data(self, service: str, data: Sequence[str]) -> list[str]:
        """Return a service's data, with its local paths as the file has them."""
        places = self.local_paths.get(service, {})
        paths = {posixpath.normpath(posixpath.join(self.project.directory, key)) for key in places}
        others = [name for name in data if name not in paths]
        return [*others, *(f"{key} ({place})" for key, place in places.items())]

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
                    "local_paths": dict(self.local_paths.get(service.service, {})),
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
        f"the way back: `dray import compose {project} --undo` runs Compose's containers again, "
        "on the current data. It ends when a volume is deleted, replicated or moved"
    )
    if takeover.problem:
        way_back += f". Until they can be saved, they hold their volumes: {takeover.problem}"
    if takeover.closing_reason:
        way_back = f"Compose's containers are not kept for a way back: {takeover.closing_reason}"
    scripts = f"on {node}, `docker compose` now runs `dray compose` for {project}"
    if not takeover.has_plugin:
        scripts = (
            f"use `dray compose` in place of `docker compose` for {project} on {node}, also in "
            "cron jobs and systemd units: a second database server would corrupt the data"
        )
    return [way_back, scripts]
