"""The parts of the fleet benchmark that need no cluster."""

from __future__ import annotations

from benchmarks.scheduler.fleet import node_with_fake_runtime
from benchmarks.scheduler.fleet.container_counts import Census
from benchmarks.scheduler.fleet.results_table import TITLES
from benchmarks.scheduler.fleet.scenarios import Run
from benchmarks.scheduler.fleet.simulated_nodes import list_witnessed
from dray.node.gossip.core.config import SwimParameters


def test_every_listed_scenario_has_a_method() -> None:
    """They are called by name."""
    assert TITLES.keys() <= vars(Run).keys()


def test_the_benchmarks_docker_patches_still_apply_to_the_daemon() -> None:
    """Patching fails if one of these parts was renamed."""
    with node_with_fake_runtime.replace_docker(node_with_fake_runtime.CountingEngine(Census(), 1)):
        assert (
            node_with_fake_runtime.components.DockerNetworkClient
            is node_with_fake_runtime.BridgeNetworks
        )


def test_every_lost_node_has_as_many_witnesses_as_in_gossip() -> None:
    """Also where the ring wraps around."""
    survivors, lost = list("bcdefghiklmnop"), ("a", "j", "z")
    witnessed = [list_witnessed(node_id, survivors, lost) for node_id in survivors]
    for target in lost:
        assert sum(target in targets for targets in witnessed) == SwimParameters().witnesses
    assert witnessed[0] == {"a", "j", "z"}
