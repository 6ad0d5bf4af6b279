"""Every `FactView` keeps what `dray.model.facts` promises its readers."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable

from dray.model import (
    Fact,
    FactKey,
    FactView,
    Health,
    Member,
    MemberState,
    ReachKind,
    ServiceFacts,
    ServiceKey,
    ServiceRevision,
)
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.facts.store import FactStore
from tests.contract.facts.builders import WEB, endpoint, fact, member, node_id, service_fact

API = ServiceKey("shop", "api")


def make(changes: Iterable[Member | Fact]) -> list[FactView]:
    """Apply changes in order; return the view before the first and the one after each."""
    store = FactStore()
    views: list[FactView] = [store.view()]
    for change in changes:
        if isinstance(change, Member):
            store.put_member(change)
        else:
            store.merge(change, 0.0)
        views.append(store.view())
    return views


def slots(view: FactView, service: ServiceKey = WEB) -> list[int]:
    """Return the slots of a service that a view has, in its order."""
    return [found.endpoint.slot.slot for found in view.endpoints(service)]


def test_the_first_view_is_empty() -> None:
    """The first view knows nobody and nothing, and says so without raising."""
    view = make([])[0]
    assert list(view.members()) == []
    assert list(view.services()) == []
    assert view.member(node_id("a")) is None
    assert view.endpoints(WEB) == ()
    assert view.service(WEB) is None
    assert view.fact(FactKey(node_id("a"), "node:address")) is None
    assert view.changed_since(view.sequence) == frozenset()


def test_members_are_listed_by_id_including_dead_ones() -> None:
    """Every member is listed by node id, dead and left ones included, and found by its id."""
    given = [
        member("a"),
        member("b", MemberState.DEAD),
        member("c", MemberState.LEFT),
        member("d", MemberState.SUSPECT),
    ]
    view = make(given)[-1]
    assert list(view.members()) == sorted(given, key=lambda m: m.node_id)
    assert view.member(node_id("b")) == given[1]


def test_endpoints_are_ordered_by_slot_and_node() -> None:
    """Endpoints of all nodes come by (slot, node id) with the state of their member."""
    view = make(
        [
            member("a"),
            member("b", MemberState.DEAD),
            service_fact("a", 3, 1),
            service_fact("b", 2, 1),
        ]
    )[-1]
    found = view.endpoints(WEB)
    assert [e.endpoint.slot.slot for e in found] == [1, 1, 2, 3]
    assert [e.node_id for e in found[:2]] == sorted([node_id("a"), node_id("b")])
    assert {e.node_id: e.member_state for e in found} == {
        node_id("a"): MemberState.ALIVE,
        node_id("b"): MemberState.DEAD,
    }
    assert found[3].endpoint == endpoint(3)


def test_services_are_listed_in_order_while_published() -> None:
    """A service is listed as long as any node publishes it."""
    views = make(
        [
            member("a"),
            service_fact("a", 1),
            service_fact("a", 1, service=API, version=2),
            service_fact("a", version=3),
        ]
    )
    assert list(views[3].services()) == [API, WEB]
    assert list(views[4].services()) == [API]


def test_a_services_vip_comes_from_the_newest_revision_preferring_live_nodes() -> None:
    """Of nodes that differ the highest revision counts, the dead's last; endpoints are everyone's.

    Of equal revisions the lowest node id's, so that all nodes answer the same.
    """
    ids = sorted("abc", key=node_id)
    given: list[Member | Fact] = [
        *(member(name) for name in "abc"),
        service_fact(ids[0], 3, revision=1, vip="10.224.0.1"),
        service_fact(ids[1], 1, revision=2, vip="10.224.0.2"),
        service_fact(ids[2], 2, revision=2, vip="10.224.0.3"),
    ]
    dead = [member(name, MemberState.DEAD) for name in (ids[1], ids[2], ids[0])]
    views = make([*given, *dead])
    found = [view.service(WEB) for view in views[6:]]
    assert [facts.vip if facts is not None else None for facts in found] == [
        "10.224.0.2",
        "10.224.0.3",
        "10.224.0.1",
        "10.224.0.2",
    ]
    for facts in found:
        assert facts is not None
        assert facts.endpoints == (endpoint(1), endpoint(2), endpoint(3))


def test_a_service_fact_without_endpoints_is_listed_with_its_vip() -> None:
    """A node that only knows of a service makes its address known."""
    value = encode_service_facts(ServiceFacts(ServiceRevision(4), "10.224.0.9", affinity=True))
    assert isinstance(value, bytes)
    view = make([member("a"), fact("a", "service:shop/web", value)])[-1]
    assert list(view.services()) == [WEB]
    assert view.endpoints(WEB) == ()
    assert view.service(WEB) == ServiceFacts(ServiceRevision(4), "10.224.0.9", affinity=True)


def test_a_fact_is_found_by_its_key_until_it_is_deleted() -> None:
    """A fact about anything is found by its key; a deleted one is not."""
    key = FactKey(node_id("a"), "node:address")
    given = fact("a", key.name, b"here")
    views = make([member("a"), given, fact("a", key.name, None, version=2)])
    assert views[2].fact(key) == given
    assert views[3].fact(key) is None


def test_a_restart_deletes_facts_of_the_earlier_boot() -> None:
    """Facts of an older life are gone with the first word of a newer one: member or fact."""
    before: list[Member | Fact] = [member("a"), service_fact("a", 1)]
    by_member = make([*before, member("a", life=2)])[-1]
    by_fact = make([*before, fact("a", "node:address", b"x", life=2)])[-1]
    late = make([*before, member("a", life=2), service_fact("a", 5, version=9)])[-1]
    assert slots(by_member) == slots(by_fact) == slots(late) == []


def test_an_undecodable_service_fact_yields_no_endpoints() -> None:
    """A service's fact that cannot be decoded counts as no endpoints, and raises nowhere."""
    junk = fact("a", "service:shop/web", b"\xffjunk", version=2)
    view = make([member("a"), service_fact("a", 1), junk])[-1]
    assert view.endpoints(WEB) == ()


def test_view_sequence_numbers_increase() -> None:
    """A newer view has a higher number; a change that changes nothing may keep it."""
    views = make([member("a"), service_fact("a", 1), service_fact("a", 1), service_fact("a", 2)])
    numbers = [view.sequence for view in views]
    assert numbers == sorted(numbers)
    assert numbers[1] < numbers[2] <= numbers[3]


def test_an_earlier_view_is_unaffected_by_later_changes() -> None:
    """What an older view says stays the same whatever happens afterwards."""
    states = (MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD)
    changes: list[Member] = [member("a", state) for state in states]
    views = make([changes[0], service_fact("a", 1, 2), *changes[1:], member("b")])
    read = [list(views[2].members()), views[2].endpoints(WEB), list(views[2].services())]
    assert read == [[changes[0]], views[2].endpoints(WEB), [WEB]]
    assert {found.member_state for found in views[2].endpoints(WEB)} == {MemberState.ALIVE}
    assert {found.member_state for found in views[4].endpoints(WEB)} == {MemberState.DEAD}


def test_changed_since_lists_exactly_the_changed_services() -> None:
    """Between two views exactly the services whose endpoints or their members changed are named."""
    views = make(
        [
            member("a"),
            member("b"),
            service_fact("a", 1),
            service_fact("b", 1, service=API),
            fact("a", "node:faults", b"disk", version=2),
            member("a", MemberState.SUSPECT),
        ]
    )
    last = views[-1]
    assert last.changed_since(views[5].sequence) == frozenset({WEB})
    assert last.changed_since(views[4].sequence) == frozenset({WEB})
    assert views[5].changed_since(views[4].sequence) == frozenset()
    assert views[4].changed_since(views[2].sequence) == frozenset({WEB, API})
    assert last.changed_since(last.sequence) == frozenset()


def test_only_adds_since_is_true_only_when_endpoints_were_added() -> None:
    """More endpoints of a service with ready ones only add; whatever else happens does not."""
    views = make(
        [
            member("a"),
            member("b"),
            service_fact("a", 1),  # its first one
            service_fact("a", 1, 2, version=2),
            service_fact("b", 3),
            service_fact("b", version=2),
            service_fact("b", 3, 4, version=3),
            service_fact("b", 3, 4, 5, version=4, vip="10.193.0.9"),
            service_fact("b", 4, 5, 6, version=5, vip="10.193.0.9"),
            member("b", MemberState.SUSPECT),
            fact("a", "node:faults", b"disk", version=3),
        ]
    )
    found = [after.only_adds_since(before.sequence) for before, after in itertools.pairwise(views)]
    more = [False, False, False, True, True, False, True, False, False, False, False]
    assert found == more
    assert views[-7].only_adds_since(views[-9].sequence), "both only added"
    assert not views[-5].only_adds_since(views[-9].sequence), "one of them did not"
    assert not views[-1].only_adds_since(views[-1].sequence)
    assert not views[-1].only_adds_since(views[-1].sequence + 1)


def test_only_adds_since_is_false_for_a_services_first_ready_endpoint() -> None:
    """One that becomes ready only adds if there was a ready one; the first one does not."""

    def of_health(health: Health, version: int) -> Fact:
        found = dataclasses.replace(endpoint(2), health=health)
        value = encode_service_facts(ServiceFacts(ServiceRevision(1), "", endpoints=(found,)))
        assert isinstance(value, bytes)
        return fact("a", service_fact_name(WEB), value, version=version)

    rising = [of_health(Health.STARTING, 1), of_health(Health.HEALTHY, 2)]
    falling = [of_health(Health.HEALTHY, 1), of_health(Health.UNHEALTHY, 2)]
    alone = make([member("a"), *rising])
    assert not alone[-1].only_adds_since(alone[-2].sequence)
    told: list[Member | Fact] = [member("a"), member("b"), service_fact("b", 1)]
    beside = make([*told, *rising])
    assert beside[-1].only_adds_since(beside[-3].sequence)
    back = make([*told, *falling])
    assert not back[-1].only_adds_since(back[-2].sequence)


def test_only_adds_since_is_false_when_an_endpoint_replaces_a_dead_nodes() -> None:
    """Names and tables lead to the dead until they hear of it, so they hear of it at once."""
    dead = member("a", MemberState.DEAD)
    views = make([member("a"), member("b"), service_fact("a", 1), dead, service_fact("b", 1)])
    assert not views[-1].only_adds_since(views[-2].sequence)


def test_is_daemon_down_is_true_for_a_dead_member_whose_port_refuses() -> None:
    """What the kernel of a dead member says decides: own findings before what others said.

    A change of it is a change of the services on that node.
    """
    dead = member("a", MemberState.DEAD)
    refused, silent = ReachKind.REFUSED, ReachKind.SILENT
    given = [
        dataclasses.replace(member("a"), seen=refused),
        dataclasses.replace(dead, seen=ReachKind.ANSWERED, heard_reach=refused),
        dataclasses.replace(dead, seen=silent, heard_reach=refused),
        dataclasses.replace(dead, seen=refused, heard_reach=silent),
        dataclasses.replace(dead, seen=None, heard_reach=silent),
    ]
    views = make([member("a"), service_fact("a", 1), *given])[2:]
    found = [each.is_daemon_down for view in views for each in view.endpoints(WEB)]
    assert found == [False, False, True, False, True, False]
    for before, after in itertools.pairwise(views[2:]):
        assert after.changed_since(before.sequence) == frozenset({WEB})


def test_changed_since_returns_all_changed_services_or_none_if_too_old() -> None:
    """However much has changed since: all of it is named, or None says to look at everything."""
    count = 600
    changes = [
        service_fact("a", 1, service=ServiceKey("shop", f"s{n}"), version=n + 1)
        for n in range(count)
    ]
    views = make([member("a"), *changes])
    answers = [views[-1].changed_since(view.sequence) for view in views[1:]]
    assert answers[-1] == frozenset()
    for index, answer in enumerate(answers):
        assert answer is None or len(answer) == count - index
    assert answers[-10] is not None, "a recent view is not too old"


def test_many_changes_of_one_service_name_only_that_one() -> None:
    """Readers would otherwise read the whole cluster again and again while it is updated."""
    changes = [service_fact("a", n + 1, version=n + 2) for n in range(600)]
    views = make([member("a"), service_fact("a", 1, service=API), *changes])
    assert views[-1].changed_since(views[2].sequence) == frozenset({WEB})
    assert views[-1].changed_since(views[1].sequence) == frozenset({WEB, API})


def test_changed_since_a_future_sequence_number_returns_none() -> None:
    """A number that this node has not given out (it restarted) gets None."""
    view = make([member("a")])[-1]
    assert view.changed_since(view.sequence + 1) is None
