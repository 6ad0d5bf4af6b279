"""Each DNS client resolves only the names that it may see."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    EndpointPort,
    Health,
    MemberState,
    ServiceFacts,
    ServiceKey,
    ServiceRevision,
)
from dray.node.dns.core.names import split_swarm_service_name
from dray.node.dns.core.zone import HOST_CLIENT, DnsClient
from dray.node.gossip.core.facts.packing import encode_service_facts
from tests.support.clusters.dns import WEB, World, an_asker, an_endpoint, labels_of, texts

DB = ServiceKey("shop", "my_db")
SHOP = an_asker("shop")
BLOG = an_asker("blog")
SHOP6 = replace(SHOP, has_ipv6=True)


def two_projects() -> World:
    """Return a cluster with services of two projects; they share the network "edge"."""
    world = World()
    world.publish(
        "b",
        WEB,
        an_endpoint(
            1,
            "10.192.0.1",
            networks=("edge", "shop_default"),
            aliases=(("edge", "shop-front"), ("shop_default", "www"), ("shop_default", "Api.Test")),
            ports=(EndpointPort(80, "tcp", "http"), EndpointPort(53, "udp", "dns")),
            address6="fd00:d7a7::1",
        ),
        an_endpoint(
            2,
            "10.192.0.2",
            networks=("edge", "shop_default"),
            aliases=(("edge", "shop-front"), ("shop_default", "www"), ("shop_default", "Api.Test")),
            ports=(EndpointPort(80, "tcp", "http"), EndpointPort(53, "udp", "dns")),
        ),
    )
    world.publish("c", DB, an_endpoint(1, "10.192.2.1", service=DB), vip="10.224.0.7")
    blog = ServiceKey("blog", "blog.app")
    world.publish(
        "c",
        blog,
        an_endpoint(1, "10.192.2.9", service=blog, networks=("blog_default", "edge")),
    )
    return world


@pytest.mark.parametrize(
    ("name", "asker", "expected"),
    [
        ("web.shop.dray.internal", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("WEB.Shop.dray.INTERNAL.", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("web", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("web.shop", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("1.web.shop.dray.internal", SHOP, ["10.192.0.1"]),
        ("2.web", SHOP, ["10.192.0.2"]),
        ("3.web", SHOP, []),
        ("tasks.web", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("www", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("2.www", SHOP, ["10.192.0.2"]),
        ("www.shop.dray.internal", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("api.test", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("shop-front", SHOP, []),
        ("shop-front", an_asker("shop", "edge"), ["10.192.0.1", "10.192.0.2"]),
        ("my_db", SHOP, ["10.224.0.7"]),
        ("my-db.shop", SHOP, ["10.224.0.7"]),
        ("tasks.my_db", SHOP, ["10.192.2.1"]),
        ("1.my-db", SHOP, ["10.192.2.1"]),
        ("blog.app", SHOP, []),
        ("blog-app.blog.dray.internal", SHOP, []),
        ("web.shop.dray.internal", BLOG, []),
        ("web", BLOG, []),
        ("web", an_asker("blog", "edge"), ["10.192.0.1", "10.192.0.2"]),
        ("shop-front", an_asker("blog", "edge"), ["10.192.0.1", "10.192.0.2"]),
        ("www", an_asker("blog", "edge"), []),
        ("my_db", an_asker("blog", "edge"), []),
        ("blog.app", an_asker("blog", "edge"), ["10.192.2.9"]),
        ("blog-app.blog", an_asker("shop", "edge"), ["10.192.2.9"]),
        ("blog.app", an_asker("shop", "edge"), ["10.192.2.9"]),
        ("web.shop.dray.internal", HOST_CLIENT, ["10.192.0.1", "10.192.0.2"]),
        ("www.shop.dray.internal", HOST_CLIENT, ["10.192.0.1", "10.192.0.2"]),
        ("web.shop", HOST_CLIENT, []),
        ("b.node.dray.internal", SHOP, ["192.0.2.2"]),
        ("b.node", SHOP, ["192.0.2.2"]),
        ("x.node.dray.internal", SHOP, []),
        ("www.example.com", SHOP, []),
        ("dray.internal", SHOP, []),
        ("web.dray.internal", SHOP, []),
        ("7.tasks.web.shop.dray.internal", SHOP, []),
        ("tasks.shop.dray.internal", SHOP, []),
    ],
)
def test_a_name_resolves_only_for_clients_on_a_shared_network(
    name: str, asker: DnsClient, expected: list[str]
) -> None:
    """A name answers to those who share a network with what it names, and to nobody else."""
    assert two_projects().addresses(name, asker) == expected


@pytest.mark.parametrize(
    ("name", "exists", "is_ours"),
    [
        ("web.shop.dray.internal", True, True),
        ("no.shop.dray.internal", False, True),
        ("shop.dray.internal", True, True),
        ("blog.dray.internal", False, True),
        ("node.dray.internal", True, True),
        ("dray.internal", True, True),
        ("a\x00b.shop.dray.internal", False, True),
        ("xdray.internal", False, False),
        ("internal", False, False),
        ("no", False, False),
        ("no.such.example", False, False),
        ("_http._tcp.web", True, True),
        ("_http._tcp.www.shop.dray.internal", True, True),
        ("_ftp._tcp.web.shop.dray.internal", False, True),
        ("_http._udp.web.shop.dray.internal", False, True),
    ],
)
def test_the_zone_is_authoritative_only_for_its_own_names(
    name: str, exists: bool, is_ours: bool
) -> None:
    """Everything below the zone is answered here; outside, only what a short name finds."""
    world = two_projects()
    world.zone.update(world.view())
    found = world.zone.look_up(labels_of(name), SHOP)
    assert (found.exists, found.is_authoritative) == (exists, is_ours)


@pytest.mark.parametrize(
    ("name", "asker", "expected"),
    [
        ("shop_web", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("Shop_Web.shop.dray.internal", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("tasks.shop_web", SHOP, ["10.192.0.1", "10.192.0.2"]),
        ("2.shop_web", SHOP, ["10.192.0.2"]),
        ("shop_my_db", SHOP, ["10.224.0.7"]),
        ("shop_my-db", SHOP, ["10.224.0.7"]),
        ("tasks.shop_my_db", SHOP, ["10.192.2.1"]),
        ("shop_web", an_asker("blog", "edge"), ["10.192.0.1", "10.192.0.2"]),
        ("tasks.shop_web", an_asker("blog", "edge"), ["10.192.0.1", "10.192.0.2"]),
        ("shop_my_db", an_asker("blog", "edge"), []),
        ("shop_web", BLOG, []),
        ("shop_www", SHOP, []),
        ("shop_no", SHOP, []),
        ("shop_", SHOP, []),
        ("_web", SHOP, []),
        ("blog_blog.app", an_asker("shop", "edge"), []),
        ("blog_blog-app", an_asker("shop", "edge"), ["10.192.2.9"]),
        ("shop_web.blog.dray.internal", SHOP, []),
        ("shop_web", HOST_CLIENT, []),
    ],
)
def test_swarm_style_stack_service_names_resolve(
    name: str, asker: DnsClient, expected: list[str]
) -> None:
    """A stack's file may call a service by stack and service, if it shares a network with it."""
    assert two_projects().addresses(name, asker) == expected


def test_a_swarm_name_splits_at_every_inner_underscore() -> None:
    """Both parts may have underscores, and neither is empty."""
    assert list(split_swarm_service_name("my_shop_web")) == [("my", "shop_web"), ("my_shop", "web")]
    assert list(split_swarm_service_name("_dmarc")) == list(split_swarm_service_name("shop_")) == []
    assert list(split_swarm_service_name("shop_web.example")) == []


def test_native_names_take_precedence_over_swarm_names() -> None:
    """What a name meant without Swarm's form, it still means."""
    world = two_projects()
    theirs = ServiceKey("other", "shop_web")
    world.publish("c", theirs, an_endpoint(1, "10.192.2.6", service=theirs, networks=("edge",)))
    assert world.addresses("shop_web", an_asker("blog", "edge")) == ["10.192.2.6"]
    assert world.addresses("shop_web", SHOP) == ["10.192.0.1", "10.192.0.2"]
    own = ServiceKey("shop", "shop_web")
    world.publish("c", own, an_endpoint(1, "10.192.2.5", service=own))
    assert world.addresses("shop_web", SHOP) == ["10.192.2.5"]
    assert world.addresses("shop_shop_web", SHOP) == ["10.192.2.5"]


def test_a_swarm_name_resolves_a_service_with_an_underscore() -> None:
    """`a_b_c` is `b_c` of the stack `a`, as far as there is one."""
    world = World()
    service = ServiceKey("a", "b_c")
    world.publish("b", service, an_endpoint(1, "10.192.0.1", service=service, networks=("edge",)))
    assert world.addresses("a_b_c", an_asker("b", "edge")) == ["10.192.0.1"]
    assert world.addresses("a_b_d", an_asker("b", "edge")) == []


def test_an_alias_on_another_network_does_not_shadow_a_swarm_name() -> None:
    """It takes nothing away from the name that the service has everywhere."""
    world = World()
    networks, aliases = ("edge", "shop_default"), (("edge", "shop_web"),)
    world.publish("b", WEB, an_endpoint(1, "10.192.0.1", networks=networks, aliases=aliases))
    assert world.addresses("shop_web", SHOP) == ["10.192.0.1"]
    assert world.addresses("shop_web", an_asker("shop", "edge")) == ["10.192.0.1"]


def test_a_dot_within_a_label_is_no_separator() -> None:
    """A label that holds a dot never means two labels."""
    world = two_projects()
    world.zone.update(world.view())
    assert not world.zone.look_up(("1.web", "shop", "dray", "internal"), SHOP).exists


def test_aaaa_returns_only_endpoints_with_ipv6() -> None:
    """AAAA answers the endpoints that have an IPv6 address; a name without any has no such data."""
    world = two_projects()
    assert world.addresses("web", SHOP6, "AAAA") == ["fd00:d7a7::1"]
    answer = world.ask("my_db", "AAAA", SHOP6)
    assert (answer.rcode(), list(texts(answer)), len(answer.authority)) == (0, [], 1)


def test_aaaa_records_bypass_the_vip_and_need_a_client_with_ipv6() -> None:
    """The ingress proxies ask as the host, and must reach programs that listen only on IPv4."""
    world = World()
    world.publish("b", WEB, an_endpoint(1, "10.192.0.1", address6="fd00::1"), vip="10.224.0.1")
    assert world.addresses("web", SHOP6) == ["10.224.0.1"]
    assert world.addresses("web", SHOP6, "AAAA") == ["fd00::1"]
    assert world.addresses("web", SHOP, "AAAA") == []
    assert world.addresses("tasks.web.shop.dray.internal", HOST_CLIENT, "AAAA") == []


def test_srv_records_list_every_slot_of_a_port() -> None:
    """A port's name answers every slot that listens on it, with its addresses beside."""
    answer = two_projects().ask("_http._tcp.web.shop.dray.internal", "SRV", SHOP6)
    assert sorted(texts(answer)) == [
        "0 1 80 1.web.shop.dray.internal.",
        "0 1 80 2.web.shop.dray.internal.",
    ]
    beside = sorted(f"{r.name} {i.to_text()}" for r in answer.additional for i in r)
    assert beside == [
        "1.web.shop.dray.internal. 10.192.0.1",
        "1.web.shop.dray.internal. fd00:d7a7::1",
        "2.web.shop.dray.internal. 10.192.0.2",
    ]


@pytest.mark.parametrize(
    ("address", "asker", "expected"),
    [
        ("1.0.192.10.in-addr.arpa", SHOP, ["1.web.shop.dray.internal."]),
        ("7.0.224.10.in-addr.arpa", SHOP, ["my-db.shop.dray.internal."]),
        ("1.0.192.10.in-addr.arpa", BLOG, []),
        ("7.0.224.10.in-addr.arpa", BLOG, []),
        ("77.0.192.10.in-addr.arpa", SHOP, []),
        ("2.2.0.192.in-addr.arpa", SHOP, ["b.node.dray.internal."]),
        (
            "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.7.a.7.d.0.0.d.f.ip6.arpa",
            SHOP,
            ["1.web.shop.dray.internal."],
        ),
    ],
)
def test_ptr_records_resolve_only_visible_addresses(
    address: str, asker: DnsClient, expected: list[str]
) -> None:
    """Addresses of endpoints, services and nodes have names, for who may see what has them."""
    assert list(texts(two_projects().ask(address, "PTR", asker))) == expected


def test_a_static_address_reverse_resolves_to_its_service() -> None:
    """It is the service's name, for who is on the network that it is of."""
    world = World()
    value = encode_service_facts(
        ServiceFacts(
            ServiceRevision(1),
            "10.224.0.1",
            endpoints=(an_endpoint(1, "10.192.0.1"),),
            static=(("shop_default", "10.5.0.9"), ("shop_back", "10.6.0.9")),
        )
    )
    assert isinstance(value, bytes)
    world.merge("b", WEB, value)
    name = ["web.shop.dray.internal."]
    assert list(texts(world.ask("9.0.5.10.in-addr.arpa", "PTR", SHOP))) == name
    assert list(texts(world.ask("9.0.6.10.in-addr.arpa", "PTR", DnsClient()))) == name
    assert not world.zone.look_up(labels_of("9.0.5.10.in-addr.arpa"), BLOG).is_authoritative
    assert world.addresses("web", SHOP) == ["10.224.0.1"], "a name leads to the VIP as before"


@pytest.mark.parametrize(
    "name", ["8.8.8.8.in-addr.arpa", "10.in-addr.arpa", "x.0.0.10.in-addr.arpa"]
)
def test_reverse_names_outside_the_cluster_are_not_authoritative(name: str) -> None:
    """Reverse names outside of the cluster's ranges are not answered here."""
    world = two_projects()
    world.zone.update(world.view())
    assert not world.zone.look_up(labels_of(name), SHOP).is_authoritative


def test_a_link_alias_resolves_only_for_its_client() -> None:
    """A link is a further name of another service, for the client that has it only."""
    world = two_projects()
    linked = DnsClient("shop", frozenset(("shop_default",)), (("database", DB),))
    assert world.addresses("database", linked) == ["10.224.0.7"]
    assert world.addresses("1.database", linked) == ["10.192.2.1"]
    assert world.addresses("database", SHOP) == []


def test_a_service_of_the_clients_project_wins_over_one_of_another_project() -> None:
    """A name in the asker's project is never taken over by a service of another project."""
    world = two_projects()
    theirs = ServiceKey("blog", "web")
    world.publish(
        "c", theirs, an_endpoint(1, "10.192.9.9", service=theirs, networks=("edge", "shop_default"))
    )
    assert world.addresses("web", SHOP) == ["10.192.0.1", "10.192.0.2"]
    world.withdraw("b", WEB)
    assert world.addresses("web", SHOP) == ["10.192.9.9"]


def test_a_service_without_endpoints_resolves_only_in_its_project() -> None:
    """A service that only has its own address is found in its project, and by nobody else."""
    world = World()
    world.publish("b", WEB, vip="10.224.0.1")
    assert world.addresses("web", SHOP) == ["10.224.0.1"]
    assert world.addresses("web.shop.dray.internal", BLOG) == []
    assert world.ask("tasks.web", "A", SHOP).rcode() == 0


def test_a_host_network_service_resolves_in_its_project() -> None:
    """A service on the machine's own network is found in its project; its address is no client."""
    world = World()
    world.publish("a", WEB, an_endpoint(1, "192.0.2.1", networks=()))
    assert world.addresses("web", SHOP) == ["192.0.2.1"]
    assert world.addresses("1.web", SHOP) == ["192.0.2.1"]
    assert world.addresses("web.shop.dray.internal", BLOG) == []
    assert world.zone.local_clients() == {}


def test_only_ready_endpoints_resolve_except_by_slot_number() -> None:
    """Only healthy endpoints on living nodes are served; a slot by its number also before it is."""
    world = World()
    world.publish(
        "b",
        WEB,
        an_endpoint(1, "10.192.0.1"),
        an_endpoint(2, "10.192.0.2", health=Health.STARTING),
        an_endpoint(3, "10.192.0.3", health=Health.UNHEALTHY),
        an_endpoint(4, "10.192.0.4", draining=True),
    )
    world.publish("c", WEB, an_endpoint(5, "10.192.2.5"))
    assert world.addresses("web", SHOP) == ["10.192.0.1", "10.192.2.5"]
    world.set_member("c", MemberState.DEAD)
    assert world.addresses("web", SHOP) == ["10.192.0.1"]
    assert world.addresses("2.web", SHOP) == ["10.192.0.2"]
    assert world.addresses("5.web", SHOP) == []
    assert world.ask("5.web", "A", SHOP).rcode() == 0


def test_unready_endpoints_resolve_when_none_is_ready() -> None:
    """With nothing ready the last known ones are served, and the answer's source knows it."""
    world = World()
    world.publish("b", WEB, an_endpoint(1, "10.192.0.1"))
    world.set_member("b", MemberState.DEAD)
    assert world.addresses("web", SHOP) == ["10.192.0.1"]
    assert world.addresses("1.web", SHOP) == ["10.192.0.1"]
    assert world.zone.look_up(("web",), SHOP).uses_unready_endpoints
    world.set_member("b", MemberState.LEFT)
    assert world.addresses("web", SHOP) == []


def test_the_newest_ready_task_of_a_slot_resolves() -> None:
    """Of two ready tasks of one slot the newer one is served."""
    world = World()
    world.publish("b", WEB, an_endpoint(1, "10.192.0.1", task=1))
    world.publish("c", WEB, an_endpoint(1, "10.192.2.1", task=2))
    assert world.addresses("web", SHOP) == ["10.192.2.1"]
    assert world.addresses("1.web", SHOP) == ["10.192.2.1"]


def test_local_clients_are_derived_from_published_endpoints() -> None:
    """Who asks from an address follows from what this node publishes."""
    world = World()
    world.publish("a", WEB, an_endpoint(1, "10.192.0.1", address6="fd00:d7a7::1"))
    world.publish("b", WEB, an_endpoint(2, "10.192.2.1"))
    assert world.zone.update(world.view()).are_clients_changed
    assert world.zone.local_clients() == {"10.192.0.1": SHOP6, "fd00:d7a7::1": SHOP6}
    world.publish("b", WEB, an_endpoint(3, "10.192.2.2"))
    assert not world.zone.update(world.view()).are_clients_changed
    world.withdraw("a", WEB)
    assert world.zone.update(world.view()).are_clients_changed
    assert world.zone.local_clients() == {}


def test_a_project_name_keeps_its_underscore_in_dns() -> None:
    """Its name stands in DNS as it is."""
    world = World()
    service = ServiceKey("my_shop", "web")
    world.publish("b", service, an_endpoint(1, "10.192.0.1", service=service))
    assert world.addresses("web.my_shop.dray.internal") == ["10.192.0.1"]
    assert world.addresses("web.my-shop.dray.internal") == []


def test_names_invalid_in_dns_are_skipped() -> None:
    """Facts with names that DNS has no room for are no part of the zone, and break nothing."""
    world = World()
    for service in (ServiceKey("shop", "..."), ServiceKey("x" * 70, "web"), ServiceKey("A", "web")):
        world.publish("b", service, an_endpoint(1, "10.192.0.1", service=service))
    world.set_member("a b", MemberState.ALIVE, address="192.0.2.77")
    assert world.ask("1.0.192.10.in-addr.arpa", "PTR").rcode() == 3
    assert world.addresses("a b.node.dray.internal") == []


def test_node_names_take_precedence_over_a_project_named_node() -> None:
    """A project called "node" cannot take over a node's name; its other names work."""
    world = World()
    service = ServiceKey("node", "b")
    world.publish("b", service, an_endpoint(1, "10.192.0.1", service=service))
    other = ServiceKey("node", "web")
    world.publish("b", other, an_endpoint(1, "10.192.0.2", service=other))
    assert world.addresses("b.node.dray.internal") == ["192.0.2.2"]
    assert world.addresses("web.node.dray.internal") == ["10.192.0.2"]
