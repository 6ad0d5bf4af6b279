"""From gossip facts to DNS answers and load balancing: a service prefers the caller's zone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Fact, FactKey, FactVersion, Health, MemberState
from dray.node.gossip.core.facts.packing import ZONE_FACT_NAME, preference_fact_name
from dray.node.network.core.table.load_balancing import build_service_entries
from tests.support.clusters.dns import HOME, WEB, World, an_asker, an_endpoint, node_id
from tests.unit.node.network.builders import LAYOUT

NEAR, FAR = "10.192.0.1", "10.192.0.2"
PREFERENCE = preference_fact_name(WEB)


def publish(world: World, node: str, name: str, value: bytes | None, version: int = 2) -> None:
    """Let a node publish a fact."""
    world.store.merge(Fact(FactKey(node_id(node), name), FactVersion(1, version), value), 0.0)


def build_world() -> World:
    """Return shop/web with one replica in this node's zone, on b, and one in another, on c."""
    world = World()
    world.web(1, node="b")
    world.web(2, node="c")
    for node, zone in ((HOME, b"paris"), ("b", b"paris"), ("c", b"oslo")):
        publish(world, node, ZONE_FACT_NAME, zone, version=1)
        publish(world, node, PREFERENCE, b"1", version=1)
    assert list_targets(world) == [NEAR]
    return world


def list_targets(world: World) -> list[str]:
    """Return where connections go, which is the same by DNS, the proxy and the VIP."""
    view = world.view()
    table = build_service_entries(view.service(WEB), view.endpoints(WEB), [], LAYOUT)
    targets = sorted(set(table.backend_order))
    assert sorted(set(world.addresses("web", an_asker()))) == targets
    assert sorted(set(world.addresses("tasks.web.shop.dray.internal"))) == targets
    return targets


def test_tasks_and_slot_names_resolve_replicas_in_every_zone() -> None:
    """Databases discover their peers by these names."""
    world = build_world()
    assert world.addresses("tasks.web", an_asker()) == [NEAR, FAR]
    assert world.addresses("2.web", an_asker()) == [FAR]


@pytest.mark.parametrize(
    ("node", "name", "value", "expected"),
    [
        (HOME, ZONE_FACT_NAME, b"oslo", [FAR]),
        (HOME, ZONE_FACT_NAME, b"rome", [NEAR, FAR]),
        (HOME, ZONE_FACT_NAME, None, [NEAR, FAR]),
        ("c", ZONE_FACT_NAME, b"paris", [NEAR, FAR]),
        ("b", PREFERENCE, None, [NEAR, FAR]),
    ],
)
def test_changing_a_zone_label_or_preference_updates_the_targets_at_once(
    node, name, value, expected
) -> None:
    """Readers are told that the service has changed."""
    world = build_world()
    publish(world, node, name, value)
    assert list_targets(world) == expected


def test_other_zones_serve_while_no_replica_of_this_one_is_ready() -> None:
    """A suspicion is enough."""
    world = build_world()
    world.set_member("b", MemberState.SUSPECT)
    assert list_targets(world) == [FAR]
    world = build_world()
    world.publish("b", WEB, an_endpoint(1, NEAR, health=Health.UNHEALTHY))
    assert list_targets(world) == [FAR]


def test_a_canary_in_another_zone_gets_its_share() -> None:
    """Otherwise it would be judged without traffic."""
    world = build_world()
    world.publish("c", WEB, replace(an_endpoint(2, FAR), share=50))
    assert list_targets(world) == [NEAR, FAR]
