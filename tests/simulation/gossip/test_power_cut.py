"""A node without power is suspected soon, and a short silence is not taken for death."""

from __future__ import annotations

import pytest

from dray.model import MemberState
from tests.simulation.gossip.cluster import GossipCluster, node_id_of
from tests.simulation.gossip.large_cluster import large_cluster


def states(cluster: GossipCluster, name: str) -> set[MemberState | None]:
    """Return what the other running nodes hold one to be."""
    views = [cluster.view(each) for each in cluster.running() if each != name]
    members = (view.member(node_id_of(name)) for view in views)
    return {member.state if member else None for member in members}


def settled(size: int, seed: int, *, has_echoes: bool = True) -> GossipCluster:
    """Return a cluster in which all have probed all, at any point of a period."""
    cluster = large_cluster(size, seed, has_echoes=has_echoes)
    cluster.world.run_for(size + 2 + cluster.world.rng.random())
    return cluster


@pytest.mark.parametrize(("has_echoes", "limit_s"), [(True, 0.7), (False, 2.5)])
@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("number", range(8))
def test_all_nodes_soon_suspect_a_powered_off_node(
    number: int, size: int, *, has_echoes: bool, limit_s: float
) -> None:
    """With ICMP it does not matter whose turn it is."""
    cluster = settled(size, number, has_echoes=has_echoes)
    cluster.world.crash(cluster.host("n1"))
    suspect = {MemberState.SUSPECT}
    assert cluster.world.run_until_true(lambda: states(cluster, "n1") == suspect, limit_s)


@pytest.mark.parametrize("number", range(8))
def test_a_node_frozen_for_a_second_is_not_declared_dead(number: int) -> None:
    """A virtual machine that is moved does so."""
    cluster = settled(5, number)
    cluster.world.freeze(cluster.host("n1"))
    cluster.world.run_for(1.0)
    cluster.world.resume(cluster.host("n1"))
    assert not cluster.world.run_until_true(lambda: MemberState.DEAD in states(cluster, "n1"), 5.0)
    assert states(cluster, "n1") == {MemberState.ALIVE}


def test_a_killed_daemon_on_a_live_host_triggers_no_early_probe() -> None:
    """Its containers still serve, and it may be back in a moment."""
    cluster = settled(5, 1)
    cluster.world.kill(cluster.host("n1"))
    cluster.world.run_for(5.0)
    assert not any(cluster.core(name).counter_values()["hastened"] for name in cluster.running())


@pytest.mark.parametrize("number", range(8))
def test_early_probes_of_a_partitioned_node_add_no_suspicions(number: int) -> None:
    """All would hear of it when the link is back, and spare a machine that is well."""
    cluster = settled(5, number)
    own, others = [cluster.host("n1")], [cluster.host(name) for name in cluster.names]
    before = cluster.core("n1").counter_values()
    cluster.world.cut(own, others)
    cluster.world.cut(others, own)
    cluster.world.run_for(0.7)
    after = cluster.core("n1").counter_values()
    in_turn = after["probes"] - before["probes"] - after["hastened"]
    assert after["suspicions"] <= in_turn
