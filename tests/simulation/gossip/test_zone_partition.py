"""A zone that is cut off is one event, and its return harms no node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import MemberState, NodeCondition
from dray.scheduler.planning.reconcile.inputs.observed import ConditionChange
from dray.scheduler.planning.round.events import node_condition_events
from tests.simulation.gossip.cluster import node_id_of
from tests.simulation.gossip.multi_zone_cluster import Sites
from tests.support.builders import a_node, a_snapshot

FAILOVER_CONDITIONS = {NodeCondition.DOWN, NodeCondition.ISOLATED}


def list_events(sites: Sites, changes: list[ConditionChange]) -> list[tuple[str, str]]:
    """Return the subject and reason of the events that the leader stores."""
    nodes = {node_id_of(name): replace(a_node(1), name=name) for name in sites.cluster.names}
    events = node_condition_events(replace(a_snapshot([], {}), nodes=nodes), changes)
    return [(event.subject, event.reason) for event in events]


def list_lost_with_zone(sites: Sites) -> list[str]:
    """Return the nodes that planning sees as lost with their zone."""
    nodes = sites.leader.observations.observed().nodes
    return [name for name in sites.cluster.names if nodes[node_id_of(name)].cut_off_zone]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "behind_nat"), [((1, 2), ""), ((6, 2, 2), ""), ((2, 7), ""), ((3, 3), "b")]
)
def test_a_partitioned_zone_goes_down_and_recovers_with_only_two_zone_events(
    sizes: tuple[int, ...], behind_nat: str
) -> None:
    """Whatever its share of the cluster. Its nodes keep seeing each other."""
    sites = Sites(1, sizes, behind_nat=behind_nat)
    inside = [name for name in sites.cluster.names if name[0] == "b"]
    sites.cut_off("b")
    changes = sites.leader.run(50.0)
    assert {sites.condition(name) for name in inside} == {NodeCondition.DOWN}
    assert list_lost_with_zone(sites) == inside
    assert {sites.states("b1")[name] for name in inside} == {MemberState.ALIVE}
    sites.world.heal()
    returns = sites.leader.run(20.0)
    assert [change.after for change in returns] == [NodeCondition.READY] * len(inside)
    events = list_events(sites, changes + returns)
    assert events == [("zone b", "zone down"), ("zone b", "zone ready")]
    assert list_lost_with_zone(sites) == []


def test_a_short_partition_with_staggered_recovery_causes_no_failover() -> None:
    """The first node that is back does not expose the others."""
    sites = Sites(2, (7, 2))
    sites.cut_off("b")
    changes = sites.leader.run(20.0)
    sites.world.heal()
    sites.cut_off("b2")
    changes += sites.leader.run(8.0)
    sites.world.heal()
    changes += sites.leader.run(20.0)
    assert not {change.after for change in changes} & FAILOVER_CONDITIONS


def test_a_node_still_dead_after_its_zone_recovers_gets_its_own_down_event() -> None:
    """A new leader has recognized the outage meanwhile."""
    sites = Sites(3, (3, 2))
    sites.cut_off("b")
    sites.leader.run(35.0)
    sites.elect("a2")
    sites.leader.run(35.0)
    assert list_lost_with_zone(sites) == ["b1", "b2"]
    sites.world.crash(sites.cluster.host("b2"))
    sites.world.heal()
    events = list_events(sites, sites.leader.run(65.0))
    assert events == [("zone b", "zone ready"), ("node b2", "node down")]
    assert list_lost_with_zone(sites) == []


def test_nodes_that_die_one_by_one_are_no_zone_outage() -> None:
    """Nor does the last one wait for those that are down."""
    sites = Sites(4, (6, 2))
    assert sites.time_power_cut("b1") < 3.5
    sites.leader.run(15.0)
    assert sites.time_power_cut("b2") < 3.5
    assert list_lost_with_zone(sites) == []
