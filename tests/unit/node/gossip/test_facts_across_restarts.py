"""Readers keep a restarted daemon's facts until it has published new ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Fact, FactKey, FactView, Member, MemberState, ReachKind
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint
from dray.node.gossip.core.facts.carryover import RETAINED_FACT_TTL_S, RestartFactRetainer
from dray.node.gossip.core.facts.store import FactStore
from tests.contract.facts.builders import WEB, fact, member, node_id, service_fact

SUBNET = FactKey(node_id("a"), "node:subnet")


class Reader:
    """A store and its carryover, with node "a" running slots 1 and 2."""

    def __init__(self) -> None:
        self.store = FactStore()
        self.carryover = RestartFactRetainer(self.store.view())
        self.hear(
            member("a"), fact("a", SUBNET.name, b"net"), service_fact("a", 1, 2, vip="10.0.0.9")
        )

    def hear(self, *changes: Member | Fact) -> FactView:
        """Apply changes one by one; return the view that readers get."""
        for change in changes:
            if isinstance(change, Member):
                self.store.put_member(change)
            else:
                self.store.merge(change, 0.0)
            self.carryover.track_view_change(self.store.view(), self.store.take_changed_keys(), 0.0)
        return self.carryover.with_retained_facts(self.store.view())


def slots(view: FactView) -> list[int]:
    """Return the slots of the service's endpoints."""
    return [found.endpoint.slot.slot for found in view.endpoints(WEB)]


def test_a_restarted_members_facts_are_kept_until_it_publishes_new_ones() -> None:
    """Endpoints, the VIP and the subnet stay, also over two restarts; then the new facts count."""
    reader = Reader()
    before = reader.hear()
    between = reader.hear(member("a", life=2), member("a", life=3))
    assert list(between.services()) == [WEB]
    assert between.service(WEB) == before.service(WEB)
    assert between.service_settings(WEB) == before.service_settings(WEB)
    assert between.endpoints_by_node(WEB) == before.endpoints_by_node(WEB)
    assert between.endpoints(WEB) == before.endpoints(WEB)
    assert between.fact(SUBNET) == before.fact(SUBNET)
    after = reader.hear(service_fact("a", 2, life=3))
    assert slots(after) == [2]
    assert after.changed_since(between.sequence) == {WEB}
    assert slots(between) == [1, 2]


def test_old_facts_are_kept_when_a_new_boots_fact_precedes_its_rumour() -> None:
    """Another member may pass it on before the rumour of the restart arrives."""
    reader = Reader()
    before = reader.hear()
    for news in (fact("a", "node:zone", b"east", life=2), member("a", life=2)):
        between = reader.hear(news)
        assert between.endpoints(WEB) == before.endpoints(WEB)
        assert between.fact(SUBNET) == before.fact(SUBNET)


def test_carried_over_endpoints_of_a_dead_member_keep_their_status_on_restart() -> None:
    """A node that is back after a power cut does not make its old endpoints ready."""
    for seen, kept in (
        (ReachKind.SILENT, EndpointStatus.ON_DEAD_NODE),
        (ReachKind.REFUSED, EndpointStatus.READY_ON_SUSPECT_NODE),
    ):
        dead = replace(member("a", MemberState.DEAD), seen=seen)
        view = Reader().hear(dead, member("a", life=2))
        assert [classify_endpoint(found)[0] for found in view.endpoints(WEB)] == [kept, kept]


def test_facts_not_republished_after_a_restart_expire() -> None:
    """Readers see the expiry as a newer view, and later changes as usual."""
    reader = Reader()
    between = reader.hear(member("a", life=2))
    assert not reader.carryover.expire_retained_facts(reader.store.view(), RETAINED_FACT_TTL_S - 1)
    assert reader.carryover.expire_retained_facts(reader.store.view(), RETAINED_FACT_TTL_S)
    expired = reader.hear()
    assert (slots(expired), list(expired.services()), expired.fact(SUBNET)) == ([], [], None)
    assert expired.sequence > between.sequence
    assert expired.changed_since(between.sequence) is None
    assert expired.changed_since(expired.sequence) == frozenset()
    assert reader.hear(service_fact("a", 3, life=2)).changed_since(expired.sequence) == {WEB}


def test_a_withdrawn_fact_is_gone_at_once() -> None:
    """Only a new life carries facts over."""
    assert slots(Reader().hear(service_fact("a", version=2))) == []


def test_dropping_a_carried_over_endpoint_is_not_an_add_only_change() -> None:
    """The store sees the new fact as an addition; for readers it removes an endpoint."""
    reader = Reader()
    reader.hear(member("b"), service_fact("b", 3), member("a", life=2))
    between = reader.hear(fact("a", SUBNET.name, b"net", life=2))
    after = reader.hear(service_fact("a", 2, life=2, version=2))
    assert not after.only_adds_since(between.sequence)


@pytest.mark.parametrize(
    ("state", "seen", "revision"),
    [
        (MemberState.ALIVE, ReachKind.ANSWERED, 1),
        (MemberState.DEAD, ReachKind.REFUSED, 1),
        (MemberState.DEAD, ReachKind.SILENT, 0),
    ],
)
def test_a_replica_on_another_node_keeps_the_ports(state, seen, revision):
    """Also while only the daemon of that node is down."""
    other = replace(member("a", state), seen=seen)
    view = Reader().hear(member("b"), service_fact("b", 3, revision=0), other)
    assert view.service_settings(WEB).service_revision == revision
