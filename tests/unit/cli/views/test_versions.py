"""`dray version` tells current versions from those that a disconnected node last reported."""

from __future__ import annotations

from dataclasses import replace

from dray.cli.views.init_and_version import VersionsView, list_cluster_versions
from dray.model import NodeCondition
from tests.unit.cli.views.builders import a_node_view


def test_down_and_unknown_nodes_are_listed_with_their_condition() -> None:
    """A host that is powered off may have been upgraded, or may never come back."""
    down = a_node_view(2, condition=NodeCondition.DOWN)
    silent = replace(a_node_view(3, condition=NodeCondition.UNKNOWN), info=None)
    components = list_cluster_versions((), (a_node_view(1), down, silent))
    assert [component.condition for component in components] == ["ready", "down", "unknown"]
    assert [(*row[:2], row[-1]) for row in VersionsView(tuple(components)).table().rows] == [
        ("node n1", "0.1.0", ""),
        ("node n2", "0.1.0", "down; last reported version"),
        ("node n3", "unknown", "unknown"),
    ]
