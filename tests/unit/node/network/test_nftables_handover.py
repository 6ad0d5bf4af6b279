"""The end of the handover from the previous daemon's table."""

from __future__ import annotations

from dray.model import Fact, FactKey, FactVersion, Member, MemberState, ServiceKey
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.facts.store import FactStore
from dray.node.network.core.table.handover import (
    GOSSIP_QUIET_PERIOD_S,
    HANDOVER_MAX_S,
    TableHandover,
)
from tests.unit.node.network.builders import facts, node_id

OWN, PEER, OTHER = node_id(1), node_id(2), node_id(3)


class Gossip:
    """A fact store that hears of members and services."""

    def __init__(self) -> None:
        self.store = FactStore()

    def hear(self, node: int, state: MemberState = MemberState.ALIVE) -> None:
        """Let it hear of a member."""
        self.store.put_member(
            Member(node_id(node), f"n{node}", f"10.0.0.{node}", 7401, 1, 0, state)
        )

    def learn(self, node: int, service: str) -> None:
        """Let it learn what a node publishes of a service."""
        key = FactKey(node_id(node), service_fact_name(ServiceKey("shop", service)))
        value = encode_service_facts(facts())
        assert isinstance(value, bytes)
        self.store.merge(Fact(key, FactVersion(1, 1), value), 0.0)


def seen(gossip: Gossip, handover: TableHandover, now_s: float) -> TableHandover:
    """Return the state after the store's view, with two peers to hear of."""
    return handover.updated_with_view(gossip.store.view(), OWN, {PEER, OTHER}, now_s)


def test_the_old_table_serves_until_the_timeout_without_gossip() -> None:
    """However long gossip takes, an earlier table serves on until the long bound."""
    gossip = Gossip()
    gossip.hear(1)
    gossip.learn(1, "web")
    handover = seen(gossip, TableHandover(100.0), 130.0)
    assert handover.ends_at_s == 100.0 + HANDOVER_MAX_S


def test_the_handover_ends_shortly_after_peers_are_heard() -> None:
    """Each further member and service puts the end off; what only repeats itself does not."""
    gossip = Gossip()
    gossip.hear(2)
    handover = seen(gossip, TableHandover(100.0), 101.0)
    assert handover.ends_at_s == 101.0 + GOSSIP_QUIET_PERIOD_S
    gossip.learn(2, "web")
    handover = seen(gossip, handover, 102.5)
    assert handover.ends_at_s == 102.5 + GOSSIP_QUIET_PERIOD_S
    gossip.learn(2, "web")
    handover = seen(gossip, handover, 103.0)
    assert handover.ends_at_s == 102.5 + GOSSIP_QUIET_PERIOD_S


def test_constant_updates_cannot_extend_the_handover_timeout() -> None:
    """The long bound holds in any case."""
    gossip = Gossip()
    gossip.hear(2)
    handover = seen(gossip, TableHandover(100.0), 100.0 + HANDOVER_MAX_S - 0.5)
    assert handover.ends_at_s == 100.0 + HANDOVER_MAX_S


def test_a_dead_peer_does_not_count_as_heard() -> None:
    """What is only known to be dead says nothing about the others."""
    gossip = Gossip()
    gossip.hear(2, MemberState.DEAD)
    assert seen(gossip, TableHandover(100.0), 101.0).ends_at_s == 100.0 + HANDOVER_MAX_S


def test_without_peers_the_handover_ends_shortly_after_own_services_appear() -> None:
    """Without peers to hear of, what it publishes itself is all there is."""
    gossip = Gossip()
    gossip.hear(1)
    alone = TableHandover(100.0).updated_with_view(gossip.store.view(), OWN, (), 101.0)
    assert alone.ends_at_s == 100.0 + HANDOVER_MAX_S
    gossip.learn(1, "web")
    assert (
        alone.updated_with_view(gossip.store.view(), OWN, (), 102.0).ends_at_s
        == 102.0 + GOSSIP_QUIET_PERIOD_S
    )
