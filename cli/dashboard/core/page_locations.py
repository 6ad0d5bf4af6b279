"""Identifies the pages of the TUI by their kind and subject."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final


class PageKind(enum.Enum):
    """The type of a page; the value is its name."""

    PROJECTS = "projects"
    SERVICES = "services"
    TASKS = "tasks"
    NODES = "nodes"
    EVENTS = "events"
    JOBS = "jobs"
    USE = "use"
    """The busiest tasks, with the nodes above them."""
    IMAGES = "images"
    VOLUMES = "volumes"
    ROUTES = "routes"
    PROBLEMS = "problems"
    SECRETS = "secrets"
    """Names of secrets and configs."""
    GRAPHS = "graphs"
    """The recorded usage and requests."""
    HISTORY = "history"
    DIFF = "diff"
    VALUES = "values"
    """All fields of one object, to copy from."""
    EXPLAIN = "explain"
    LOGS = "logs"
    HELP = "help"


TEXT_PAGES = frozenset({PageKind.EXPLAIN, PageKind.LOGS, PageKind.HELP})
"""Pages of text; the others are lists."""


TABS: Final[Mapping[PageKind, str]] = {
    PageKind.PROJECTS: "projects",
    PageKind.SERVICES: "services of all projects",
    PageKind.TASKS: "tasks of all projects",
    PageKind.NODES: "nodes",
    PageKind.EVENTS: "events",
    PageKind.JOBS: "jobs",
    PageKind.USE: "busiest tasks, with the nodes",
    PageKind.IMAGES: "images of all nodes",
    PageKind.VOLUMES: "volumes of all nodes",
    PageKind.ROUTES: "host names that lead to services",
}
"""The tabs in the order of their digit keys, 0 last, with their descriptions."""


@dataclass(frozen=True, slots=True)
class PageLocation:
    """A page's kind and subject; an empty field means all.

    Attributes:
        kind: What it shows.
        project: Only of this project.
        services: Only of these services of the project.
        slots: Only these slots of the one service.
        node: Only of this node, by name.
        revision: Of the service, for a diff.
        object_key: Of the object whose values are shown.
        is_previous: For logs: those of the previous containers.
        route: For graphs: the URL of a route of the service.
        bounds_unix_s: For events: only those from the first time to the second.
    """

    kind: PageKind
    project: str = ""
    services: tuple[str, ...] = ()
    slots: tuple[int, ...] = ()
    node: str = ""
    revision: int = 0
    object_key: str = ""
    is_previous: bool = False
    route: str = ""
    bounds_unix_s: tuple[float, float] | None = None

    @property
    def service(self) -> str:
        """The one service that it is about; empty: it is about none, or several."""
        return self.services[0] if len(self.services) == 1 else ""

    @property
    def subject(self) -> str:
        """The page's subject, as users write it."""
        if self.node or self.route:
            return self.node or self.route
        if not self.services:
            return self.project
        names = ", ".join(self.services)
        slots = ",".join(map(str, self.slots))
        return f"{self.project}/{names}{'.' * bool(slots)}{slots}"
