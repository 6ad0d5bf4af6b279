"""Defines what the loader of a panel returns, and what all loaders read."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, TypeAlias

from dray.cli.dashboard.core.cluster_state import ClusterObjects
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.parameters import Selection
from dray.errors import Unavailable

Values: TypeAlias = Mapping[str, Any]
"""The variables of a panel's template."""
Loader: TypeAlias = Callable[[PageDataSources, Selection], Awaitable[Values]]

ACTION_PROJECTS: Final = "action_projects"
"""The key of the projects in which a panel has buttons, besides the selected one."""


def get_objects(sources: PageDataSources) -> ClusterObjects:
    """Return the last known state of the cluster.

    Raises:
        Unavailable: None has arrived yet.
    """
    if not sources.cluster.has_snapshot:
        raise Unavailable("waiting for the cluster")
    return sources.cluster.displayed
