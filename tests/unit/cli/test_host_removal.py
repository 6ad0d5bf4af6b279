"""Which hosts `dray node rm HOST` refuses."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.workflows.remote.core.facts import find_removal_problem, parse_facts
from dray.model import NodeCondition

HOST = {"files": "/etc/dray/node.toml", "boot_id": "1", "identity": '"node_id": "a"'}
NODE = SimpleNamespace(
    record=SimpleNamespace(node_id="a", name="n1", is_manager=True),
    condition=NodeCondition.READY,
    info=SimpleNamespace(boot_id="1"),
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ""),
        ({"identity": "", "files": ""}, ""),
        ({"identity": '"node_id": "new"', "leaving": "ours"}, ""),
        ({"identity": '"node_id": "new"'}, "unknown cluster"),
        ({"identity": '"cluster_id": "theirs"', "leaving": "ours"}, "another cluster"),
        ({"boot_id": "2"}, "clone"),
        ({"files": "/etc/dray/scheduler.toml"}, "only manager"),
    ],
)
def test_a_host_of_another_or_an_unknown_cluster_cannot_be_removed(changes, expected):
    """A retry finds a host that has forgotten its cluster, or has left it."""
    facts = parse_facts(f"fact {name} {value}" for name, value in (HOST | changes).items())
    problem = find_removal_problem(facts, "ours", [NODE])
    assert expected in problem if expected else not problem
