"""Failure detection across slow links and through NAT, by the nodes and by the leader."""

from __future__ import annotations

import pytest

from dray.model import MemberState, NodeCondition
from tests.simulation.gossip.multi_zone_cluster import Sites

FAILOVER_CONDITIONS = {NodeCondition.DOWN, NodeCondition.ISOLATED}


@pytest.mark.slow
@pytest.mark.parametrize("rtt_s", [0.08, 0.3, 0.7])
def test_a_slow_link_causes_no_false_death_and_a_power_cut_is_still_detected(rtt_s: float) -> None:
    """Once the round trips are measured, nobody is even suspected."""
    sites = Sites(1, (2, 2, 2), rtt_s)
    suspicions = sites.count("suspicions")  # while the round trips were unknown
    assert sites.leader.run(40.0) == []
    assert (sites.count("suspicions"), sites.count("deaths")) == (suspicions, 0)
    assert sites.time_power_cut("b1") < 3.0 + 8 * rtt_s


@pytest.mark.parametrize("sizes", [(1, 1), (1, 2), (3, 2, 2)])
@pytest.mark.parametrize("silence_s", [3.0, 12.0])
def test_a_brief_outage_of_a_zone_behind_nat_causes_no_death_or_failover(
    sizes: tuple[int, ...], silence_s: float
) -> None:
    """Neither side declares the other dead, and the leader replaces nothing."""
    sites = Sites(2, sizes, behind_nat="bc")
    sites.cut_off("b")
    changes = sites.leader.run(silence_s)
    assert sites.states("a1")["b1"] is MemberState.SUSPECT  # its traffic goes elsewhere
    sites.world.heal()
    changes += sites.leader.run(15.0)
    assert not {change.after for change in changes} & FAILOVER_CONDITIONS
    assert sites.count("deaths") == 0
    assert {*sites.states("a1").values(), *sites.states("b1").values()} == {MemberState.ALIVE}


def test_a_power_cut_in_a_three_site_cluster_is_detected_within_5_s() -> None:
    """With this seed, c3 hears of the death before its next probe; it used to take 33 s."""
    sites = Sites(12, (3, 3, 3))
    sites.leader.run(20.0)
    assert sites.time_power_cut("b1") < 5.0


def test_only_a_node_behind_nat_takes_15_s_to_be_down() -> None:
    """The others keep their fast detection."""
    assert 15.0 < Sites(3, (4, 2), behind_nat="b").time_power_cut("b1") < 20.0
    assert Sites(3, (4, 2), behind_nat="b").time_power_cut("a2") < 3.0
