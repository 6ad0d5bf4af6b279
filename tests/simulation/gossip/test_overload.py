"""Nodes that are short of CPU time keep their tasks; those that are cut off are still found."""

from __future__ import annotations

import random

import pytest

from dray.model import NodeCondition
from tests.simulation.gossip.faults import Pause, Resume, schedule
from tests.simulation.gossip.multi_zone_cluster import Sites

FAILOVER_CONDITIONS = {NodeCondition.DOWN, NodeCondition.ISOLATED}
STARVED_S = 45.0


def starve(sites: Sites, name: str, pause_s: float, run_s: float) -> None:
    """Let a node's daemon run only between pauses of about this length, as a CPU quota does."""
    host, rng = sites.cluster.host(name), random.Random(f"{sites.cluster.seed}/{name}")
    plan, at_s = [], sites.world.now_s
    while at_s < sites.world.now_s + STARVED_S:
        resumes_s = at_s + pause_s * rng.uniform(0.7, 1.3)
        plan += [(at_s, Pause(host)), (resumes_s, Resume(host))]
        at_s = resumes_s + run_s
    schedule(sites.world, plan, sites.cluster.start_at)


def list_verdicts(sites: Sites) -> list[NodeCondition]:
    """Return the conditions that would move tasks, during the overload and just after it."""
    changes = sites.leader.run(STARVED_S + 5.0)
    return [change.after for change in changes if change.after in FAILOVER_CONDITIONS]


@pytest.mark.parametrize(("size", "starved", "pause_s"), [(2, 1, 2.0), (3, 2, 0.8), (4, 1, 5.0)])
def test_starved_daemons_are_neither_isolated_nor_down(
    size: int, starved: int, pause_s: float
) -> None:
    """Their streams come and go, and they miss each other's probes."""
    sites = Sites(1, (size,))
    for name in sites.cluster.names[-starved:]:
        starve(sites, name, pause_s, run_s=0.11)
    assert list_verdicts(sites) == []


@pytest.mark.parametrize(("size", "starved", "pause_s"), [(2, 1, 12.0), (3, 1, 12.0), (4, 2, 12.0)])
def test_a_node_whose_gossip_lags_behind_its_stream_is_not_isolated(
    size: int, starved: int, pause_s: float
) -> None:
    """It responds to the leader at once, and to every probe too late."""
    sites = Sites(1, (size,))
    for name in sites.cluster.names[-starved:]:
        sites.leader.prompt_streams.add(name)
        starve(sites, name, pause_s, run_s=0.001)
    assert list_verdicts(sites) == []


@pytest.mark.parametrize("starved", [[], ["a5"], ["a2", "a3"]])
def test_a_node_that_is_cut_off_is_isolated_within_20_s_despite_overload(starved) -> None:
    """Only the leader's node reaches a5."""
    sites = Sites(1, (5,))
    for name in starved:
        sites.leader.prompt_streams.add(name)
        starve(sites, name, 0.6, run_s=0.4)
    peers, victim = [sites.cluster.host(f"a{n}") for n in (2, 3, 4)], [sites.cluster.host("a5")]
    sites.world.cut(peers, victim)
    sites.world.cut(victim, peers)
    assert [change.after for change in sites.leader.run(20.0)] == [NodeCondition.ISOLATED]
    assert sites.condition("a5") is NodeCondition.ISOLATED
