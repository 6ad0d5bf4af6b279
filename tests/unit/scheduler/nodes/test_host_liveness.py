"""The leader knows whether the host of a node without a daemon is still up."""

from __future__ import annotations

import pytest

from dray.cluster.node_messages import Goodbye, GoodbyeKind, NodeVolume, VolumeReport
from dray.model import NodeCondition, ReachKind, SlotKey
from dray.scheduler.nodes.core.conditions import list_probing_peers
from dray.scheduler.nodes.core.sessions import RoundNeeded, StreamClosed
from tests.support.builders import node_id
from tests.unit.scheduler.nodes.leader_term import Term, settled


def observe(term: Term):
    """Return what planning sees of n1."""
    return term.observations.observed().nodes[node_id(1)]


def kill_daemon(nodes=3, reach=ReachKind.REFUSED) -> Term:
    """Return a term in which n1 is down, although all its peers get a response from its kernel."""
    term = settled(nodes)
    term.sessions.handle(StreamClosed(1), term.now_s)
    for peer in range(2, nodes + 1):
        term.miss(peer, 1, reach)
    term.run(31.0)
    assert observe(term).condition is NodeCondition.DOWN
    return term


@pytest.mark.parametrize("reach", [ReachKind.REFUSED, ReachKind.ACCEPTED])
def test_a_host_is_up_until_no_peer_gets_a_response(reach) -> None:
    """One peer that is cut off from it does not switch it off."""
    term = kill_daemon(reach=reach)
    term.miss(2, 1)
    term.tick()
    assert (observe(term).is_host_up, observe(term).host_silent_since_unix_s) == (True, 0.0)
    term.miss(3, 1)
    cut_unix_s = term.now_s + 1e6
    assert RoundNeeded(node_id(1)) in term.tick()
    assert observe(term).is_host_up is False
    assert observe(term).host_silent_since_unix_s == pytest.approx(cut_unix_s)
    term.open(1, 9, life=2)
    assert (observe(term).is_host_up, observe(term).host_silent_since_unix_s) == (None, 0.0)


def test_a_host_stays_up_when_its_peers_reconnect_without_new_evidence() -> None:
    """They reconnect, or gossip forgets the member."""
    term = kill_daemon()
    term.open(2, 8)
    term.open(3, 9)
    term.run(1.0)
    assert (observe(term).condition, observe(term).is_host_up) == (NodeCondition.DOWN, True)


def test_a_host_that_goes_silent_is_marked_down_and_off_together() -> None:
    """So the failover is no later than the verdict."""
    term = settled()
    term.sessions.handle(StreamClosed(1), term.now_s)
    for reach in (ReachKind.REFUSED, ReachKind.SILENT):
        term.run(1.0)
        term.miss(2, 1, reach)
        term.miss(3, 1, reach)
    term.tick()
    assert (observe(term).condition, observe(term).is_host_up) == (NodeCondition.DOWN, False)


def test_the_old_response_of_a_peer_that_no_longer_probes_does_not_count() -> None:
    """In a large cluster, only the successors on the ring probe a dead member again."""
    term = kill_daemon(10)
    ring = sorted(map(node_id, range(2, 11)))
    probing = list_probing_peers(ring, node_id(1))
    assert len(probing) == 7
    for peer in range(2, 11):
        if node_id(peer) in probing:
            term.miss(peer, 1)
    term.tick()
    assert observe(term).is_host_up is False


def test_a_node_that_shut_down_cleanly_is_down_with_an_unknown_host_state() -> None:
    """Its peers stop probing it, so their last response would count forever."""
    term = settled()
    term.miss(2, 1, ReachKind.ANSWERED)
    term.say(1, Goodbye(GoodbyeKind.SHUTDOWN))
    term.sessions.handle(StreamClosed(1), term.now_s)
    term.run(1.0)
    assert (observe(term).condition, observe(term).is_host_up) == (NodeCondition.DOWN, None)


def test_an_anonymous_volume_has_data_unless_reported_as_dispensable() -> None:
    """An earlier release does not say."""
    term = settled()
    volumes = (
        NodeVolume("shop", "db.1.abcdef@/data/db", "a"),
        NodeVolume("shop", "db.1.abcdef@/data/configdb", "b", is_dispensable=True),
        NodeVolume("shop", "data", "shop_data"),
    )
    term.say(1, VolumeReport(True, volumes))
    assert observe(term).anonymous_data == {(SlotKey("shop", "db", 1), "/data/db")}
