"""A member of a set keeps one address, and all its names lead to it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    Assignment,
    AttemptState,
    Dependency,
    DependencyCondition,
    Health,
    MemberService,
    MemberState,
    NetworkAttachment,
    ProjectParts,
    ServiceAddress,
    ServiceKey,
    SlotKey,
)
from dray.node.agent.core.assignment import AssignedTasks, select_dependencies
from dray.node.agent.core.published_endpoints import build_service_facts
from dray.node.agent.core.task import TaskState
from dray.node.dns.core.feed import DeltaEncoder
from dray.node.dns.core.known_members import KnownMembers
from dray.node.network.core import ipam
from dray.node.network.core.attachments import Attachments, parse_attachments, serialize_attachments
from dray.node.network.core.table.load_balancing import build_service_entries
from dray.node.network.core.table.moved_members import MovedMembers
from tests.support.clusters.dns import WEB, World, an_asker, an_endpoint, labels_of, texts
from tests.support.clusters.node_agent import CLUSTER, EPOCH, NODE, a_task, an_entry, task_id
from tests.unit.node.network.balancer_rig import started
from tests.unit.node.network.builders import LAYOUT, VIP

ADDRESS, NEW_ADDRESS = "10.192.4.20", "10.192.6.20"
SLOT = SlotKey("shop", "web", 1)
REPLICA_NAMES = ("host-1", "web-1", "shop-web-1", "1.web")
SERVICE_NAMES = ("web", "web.shop", "shop_web", "alias", "box")


def assign(replicas=1, **changes):
    """Return an assignment with one member."""
    networks = (NetworkAttachment("shop_default", aliases=("alias",)),)
    entry = an_entry(
        networks=networks, hostname="host-{{.Task.Slot}}", container_name="box", **changes
    )
    members = (
        MemberService("web", "s", replicas),
        MemberService("peer", "s", 1),
        MemberService("db", "db", 2),
    )
    parts = ProjectParts(
        "shop", service_addresses=(ServiceAddress("web", VIP),), member_services=members
    )
    return AssignedTasks(
        Assignment(CLUSTER, NODE, EPOCH, 1, (a_task(),), (entry,)), {"shop": parts}
    )


def publish(world, node="b", address=ADDRESS, health=Health.HEALTHY, **changes):
    """Publish the member as its node does; without `health`, it has no container."""
    state = TaskState(
        task_id(1), SLOT, state=AttemptState.RUNNING, container_id="c", address=address
    )
    states = [] if health is None else [replace(state, health=health)]
    facts = build_service_facts(assign(**changes), states, "", member_addresses={SLOT: address})
    world.publish(node, WEB, *facts[WEB].endpoints, vip=VIP)


@pytest.mark.parametrize("health", [None, Health.STARTING, Health.UNHEALTHY, Health.HEALTHY])
@pytest.mark.parametrize("node_state", [MemberState.ALIVE, MemberState.DEAD])
def test_a_service_with_one_member_resolves_to_that_member_not_the_vip(health, node_state):
    """The VIP leads there too, but only while there is a container."""
    world = World()
    publish(world, health=health)
    world.set_member("b", node_state)
    for name in SERVICE_NAMES + REPLICA_NAMES:
        assert world.addresses(name, an_asker()) == [ADDRESS], name
        assert world.addresses(name, an_asker("shop", "other")) == [], name
    assert texts(world.ask("20.4.192.10.in-addr.arpa", "PTR")) == ["1.web.shop.dray.internal."]
    view, served = world.view(), [] if health is None else [ADDRESS]
    table = build_service_entries(view.service(WEB), view.endpoints(WEB), (), LAYOUT)
    assert list(table.backend_order) == world.addresses("tasks.web", an_asker()) == served


def test_with_several_replicas_the_service_name_resolves_to_the_vip():
    """A replica's own names outlast its node."""
    world = World()
    publish(world, replicas=2)
    world.publish("c", WEB, an_endpoint(2, NEW_ADDRESS), vip=VIP)
    world.set_member("b", MemberState.DEAD)
    assert world.addresses("web", an_asker()) == [VIP]
    assert all(world.addresses(name, an_asker()) == [ADDRESS] for name in REPLICA_NAMES)


def test_tasks_lookup_includes_unready_peers_only_for_members_of_the_service():
    """Other clients get only the healthy ones."""
    world = World()
    publish(world, replicas=2, health=Health.STARTING)
    world.publish("c", WEB, an_endpoint(2, NEW_ADDRESS), vip=VIP)
    assert world.addresses("tasks.web", an_asker()) == [NEW_ADDRESS]
    assert world.addresses("tasks.web", replace(an_asker(), service="web")) == [
        ADDRESS,
        NEW_ADDRESS,
    ]


def test_member_names_resolve_from_stored_state_until_the_leader_drops_them():
    """They end when the leader no longer lists the member."""
    world, before, after = World(), KnownMembers(), KnownMembers()
    publish(world)
    before.set_replicas({WEB: 1})
    DeltaEncoder(before).encode_update(world.view(), WEB)
    for data in (b"", b"[1]", before.serialize()):
        after.load(data)
    world, encoder = World(), DeltaEncoder(after)
    for replicas, expected in (({WEB: 1}, (ADDRESS,)), ({}, ())):
        after.set_replicas(replicas)
        world.zone.apply_update(encoder.encode_update(world.view(), WEB))
        for name in SERVICE_NAMES + REPLICA_NAMES:
            assert world.zone.look_up(labels_of(name), an_asker()).addresses == expected


def test_a_successor_inherits_the_slots_address_only_after_its_release():
    """Its successor gets it without quarantine, but never while it is in use."""
    pool = ipam.adopt_container_address(ipam.empty_pool("10.192.4.0/23"), task_id(1), ADDRESS)
    pool = ipam.reserve_addresses(pool, {SLOT: [task_id(2), task_id(1)]}, 0.0)
    assert ipam.allocate_address(pool, task_id(2), 0.0, SLOT).address != ADDRESS
    pool = ipam.reserve_addresses(ipam.quarantine_task_address(pool, task_id(1), 0.0), {}, 0.0)
    pool = parse_attachments(serialize_attachments(Attachments(pool)), pool.subnet).address_pool
    assert ipam.allocate_address(pool, task_id(2), 0.0, SLOT).address == ADDRESS


def test_a_reserved_address_is_allocated_to_others_only_when_no_other_is_free():
    """The subnet holds as many tasks as without reservations."""
    pool = ipam.reserve_addresses(ipam.empty_pool("10.192.4.0/29"), {SLOT: []}, 0.0)
    reserved = pool.reserved[SLOT]
    for number in range(5):
        allocation = ipam.allocate_address(pool, task_id(number), 0.0)
        pool = allocation.pool
        assert (allocation.address == reserved) is (number == 4)
    assert not ipam.reserve_addresses(pool, {SLOT: []}, 0.0).reserved


def test_address_reservations_of_absent_members_are_limited():
    """Those of the members that left first are dropped."""
    pool = ipam.empty_pool("10.192.4.0/23")
    for number in range(2, 200):
        pool = ipam.reserve_addresses(pool, {SLOT: [], replace(SLOT, slot=number): []}, 0.0)
    assert len(set(pool.reserved.values())) == ipam.ABSENT_RESERVATIONS_MAX + 2
    assert pool.reserved[SLOT] == "10.192.4.2"
    assert replace(SLOT, slot=2) not in pool.reserved


@pytest.mark.parametrize("is_failover", [False, True])
@pytest.mark.parametrize("returns", [False, True])
def test_a_moved_members_old_address_is_forwarded_until_it_is_used_again(is_failover, returns):
    """That ends when the member returns, or another service gets the address."""
    world, (balancer, firewall) = World(), started()
    balancer.end_handover()

    def list_targets():
        balancer.set_view(world.view())
        balancer.write_changes()
        return firewall.served(ADDRESS)

    publish(world)
    assert list_targets() == []
    if is_failover:
        world.set_member("b", MemberState.DEAD)
    else:
        world.withdraw("b", WEB)
    assert list_targets() == []
    publish(world, "c", NEW_ADDRESS)
    assert list_targets() == [NEW_ADDRESS]
    loaded = MovedMembers()
    loaded.load(balancer.moved_members.serialize())
    assert loaded.targets == {ADDRESS: NEW_ADDRESS}
    world.withdraw("b", WEB)
    world.set_member("b", MemberState.ALIVE)
    if returns:
        world.withdraw("c", WEB)
        publish(world)
    else:
        world.publish("b", ServiceKey("other", "web"), an_endpoint(1, ADDRESS))
    assert list_targets() == []


@pytest.mark.parametrize(
    ("attempt", "peer_state", "waits"),
    [
        (1, AttemptState.PULLING, True),
        (1, AttemptState.RUNNING, False),
        (2, AttemptState.PENDING, False),
    ],
    ids=["first start", "update", "reboot"],
)
def test_a_member_waits_for_a_peer_only_if_they_start_together(attempt, peer_state, waits):
    """Later, the peer needs it for its quorum."""
    db, peer = (Dependency(name, DependencyCondition.HEALTHY) for name in ("db", "peer"))
    local = {ServiceKey("shop", "peer"): [TaskState(task_id(2), SLOT, state=peer_state)]}
    task = TaskState(task_id(1), SLOT, attempt=attempt)
    selected = select_dependencies([db, peer], task, local, assign().list_set_services(WEB))
    assert selected == ([db, peer] if waits else [db])
