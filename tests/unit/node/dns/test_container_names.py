"""Containers have the names that Docker gives them, from the node that publishes to the client."""

from __future__ import annotations

from dataclasses import replace

import dns.message
import dns.rcode
import pytest

from dray.model import (
    Assignment,
    AttemptState,
    Confinement,
    Epoch,
    Health,
    NetworkAttachment,
    NetworkSpec,
    ProjectParts,
    ServiceKey,
    StoreRevision,
)
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.published_endpoints import (
    build_service_facts,
    describe_node,
    list_dns_clients,
)
from dray.node.agent.core.task import TaskState
from dray.node.dns.core.hostnames import TENANT_ALIAS
from dray.node.gossip.core.facts.packing import encode_service_facts
from tests.support.clusters.dns import WEB, World, an_asker, an_endpoint, query_bytes, texts
from tests.support.clusters.node_agent import CLUSTER, NODE, a_task, an_entry, task_id
from tests.unit.node.dns.builders import a_server

SHOP, GUEST = an_asker("shop", "edge"), an_asker("blog", "edge")
FIRST, SECOND, VIP = "10.192.0.1", "10.192.0.2", "10.224.0.1"


def assign(count=2, *, internal=False, service=WEB, is_named=None, **changes):
    """Return the assignment and the states of replicas on the network `edge`; one is healthy."""
    attachment = NetworkAttachment("front", aliases=("WWW",), use_service_name_alias=is_named)
    entry = an_entry(networks=(attachment,), **changes)
    slots = range(1, count + 1)
    tasks = tuple(
        replace(a_task(n), slot=replace(a_task(n).slot, service=service.service)) for n in slots
    )
    assignment = Assignment(
        CLUSTER, NODE, Epoch(1, 5), StoreRevision(1), tasks, (replace(entry, service=service),)
    )
    parts = ProjectParts("shop", networks=(NetworkSpec("front", "edge", internal=internal),))
    states = [
        TaskState(
            task.task_id,
            task.slot,
            state=AttemptState.RUNNING,
            container_id="c",
            address=f"10.192.0.{n}",
            health=Health.HEALTHY if n == 1 else Health.STARTING,
        )
        for n, task in zip(slots, tasks, strict=True)
    ]
    return AssignedTasks(assignment, {"shop": parts}), states


def publish(**changes):
    """Return a cluster with two replicas."""
    world = World()
    ((service, facts),) = build_service_facts(
        *assign(**changes), "", (), describe_node(NODE, "n1", "x86_64")
    ).items()
    world.publish("b", service, *facts.endpoints, vip=VIP)
    return world


@pytest.mark.parametrize(
    ("hostname", "name", "expected"),
    [
        (None, "web-2", [SECOND]),
        (None, "shop-web-1", [FIRST]),
        (None, "shop-web-3", []),
        (None, "shop-web-01", []),
        (None, "shop-web", []),
        (None, "www.edge", [VIP]),
        (None, "shop-web-2.edge", [SECOND]),
        (None, "web.other", []),
        ("Mail.Example.test", "mail.example.test", [FIRST]),
        ("zoo{{.Task.Slot}}", "zoo2", [SECOND]),
        ("zoo{{.Task.Slot}}", "zoo2.shop.dray.internal", [SECOND]),
        ("zoo{{.Task.Slot}}", "zoo#", []),
        ("{{.Node.Hostname}}-{{.Task.ID}}", f"n1-{task_id(1)}", [FIRST]),
        ("web", "web", [VIP]),
        ("{{.Service.Name}}", "shop_web", [VIP]),
    ],
)
def test_container_names_resolve_only_on_their_networks(hostname, name, expected):
    """They resolve before a container is healthy, only on its networks, and after other names."""
    world = publish(hostname=hostname)
    assert world.addresses(name, SHOP) == world.addresses(name, GUEST) == expected
    assert world.addresses(name, an_asker("shop")) == []


@pytest.mark.parametrize(
    ("hostname", "name"),
    [("bank.example",) * 2, ("bank_db",) * 2, ("x", "x.edge"), ("x", "web.edge")],
)
def test_a_tenants_hostname_like_a_qualified_name_is_hidden_from_other_projects(hostname, name):
    """Other projects see only those of its names that it may also use as aliases."""
    world = publish(hostname=hostname, confinement=Confinement())
    assert world.addresses(name, SHOP)
    assert (
        world.addresses(name, GUEST) == world.addresses(f"{name}.blog.dray.internal", GUEST) == []
    )
    assert world.addresses("shop-web-1", GUEST) == [FIRST]


@pytest.mark.parametrize("network", ["edge", ""])
@pytest.mark.parametrize("name", ["box", "shop-web-1"])
def test_own_container_names_win_over_another_projects_alias(network, name):
    """Neither an alias nor a host name on a shared network takes their names."""
    world, other = publish(hostname="box"), ServiceKey("blog", "app")
    aliases = (TENANT_ALIAS, (network, name))
    world.publish(
        "c", other, an_endpoint(1, "10.192.2.9", service=other, networks=("edge",), aliases=aliases)
    )
    assert world.addresses(name, SHOP) == [FIRST]


def test_a_hostname_does_not_resolve_to_a_one_off_run():
    """Clients of a database must not reach the run that dumps it."""
    world = publish(hostname="box", service=ServiceKey("shop", "web-run-1"), is_job=True)
    assert world.addresses("box", SHOP) == []


def test_a_templated_hostname_adds_under_20_gossip_bytes_for_200_replicas():
    """A node's facts have a size limit, which an upgrade must not exceed."""
    plain, named = (
        len(encode_service_facts(build_service_facts(*assign(200, hostname=name), "")[WEB]))
        for name in (None, "{{.Task.Name}}")
    )
    assert named - plain < 20


@pytest.mark.parametrize("name", ["web", "www", "web.edge", "web.shop.dray.internal"])
def test_a_container_resolving_its_service_name_gets_its_own_address_first(name):
    """Replicas share a cache, yet each gets its own address, also before it is published."""
    server = a_server()
    server.set_clients(list_dns_clients(*assign()))

    def ask(client):
        response = server.resolve(query_bytes(name), client, None)
        return texts(dns.message.from_wire(response))

    assert [ask(FIRST), ask(SECOND), ask(FIRST)] == [[FIRST], [SECOND], [FIRST]]
    assert server.counts.ready == 1
    server.update(publish().view())
    assert [ask(FIRST), ask(SECOND)] == [[FIRST], [SECOND, FIRST]]


def test_external_names_get_servfail_on_an_internal_network():
    """A query could carry data out of them."""
    client = list_dns_clients(*assign(internal=True))[FIRST]
    assert publish().ask("example.com", "A", client).rcode() == dns.rcode.SERVFAIL


def test_a_service_can_withhold_its_name_from_a_network():
    """Its aliases, its containers' names and the names with its project still resolve."""
    world = publish(is_named=False)
    assert world.addresses("web", SHOP) == world.addresses("web", GUEST) == []
    assert world.addresses("www", SHOP) == world.addresses("www", GUEST) == [VIP]
    assert world.addresses("shop-web-1", SHOP) == [FIRST]
    assert world.addresses("web.shop.dray.internal", GUEST) == [VIP]
    assert {client.own_names for client in list_dns_clients(*assign(is_named=False)).values()} == {
        frozenset({"www"})
    }
