"""Names what has a history: a node, a project, a service or a route."""

from __future__ import annotations

from typing import NamedTuple


class Subject(NamedTuple):
    """A node, or a project with optionally a service and one of its routes; all empty: the cluster.

    Attributes:
        route: The route's URL.
        node: The node's name.
    """

    project: str = ""
    service: str = ""
    route: str = ""
    node: str = ""

    @property
    def parent(self) -> Subject:
        """What this is a part of."""
        if self.route:
            return Subject(self.project, self.service)
        return Subject(self.project) if self.service else Subject()
