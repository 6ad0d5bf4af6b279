"""State that followed each change of gossip equals the one computed from the last view."""

from __future__ import annotations

import random
import re
from collections import Counter
from dataclasses import replace

import pytest

from dray.clock import ManualClock
from dray.model import (
    Fact,
    FactKey,
    FactVersion,
    Health,
    MemberState,
    PublishedPort,
    ServiceFacts,
    ServiceRevision,
)
from dray.node.core.member_marks import make_member_alias, make_placeholder
from dray.node.dns.core.hostnames import TENANT_ALIAS
from dray.node.dns.core.zone import HOST_CLIENT
from dray.node.gossip.core.facts.packing import (
    ZONE_FACT_NAME,
    encode_service_facts,
    preference_fact_name,
)
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.table.load_balancing import (
    addresses_to_keep_in_conntrack,
    build_network_membership_entries,
    build_service_entries,
    ingress_mode_ports,
    list_silent_addresses,
)
from dray.node.network.core.table.ruleset import SHARED_PLACES_MAX
from dray.node.network.core.table.service_table import ServiceTable
from dray.node.network.core.table.state import NftTableState, network_set_name
from dray.node.network.linux.port_claims import PortClaims
from tests.support.clusters.dns import HOME, WEB, World, an_asker, an_endpoint, labels_of, node_id
from tests.unit.node.network.balancer_rig import WrittenFirewall, task
from tests.unit.node.network.builders import LAYOUT, VIP, task_id
from tests.unit.node.network.nft_model import Nft

NODES = (HOME, "b", "c", "d")
SEEDS = range(24)
STEPS = 60
DNS_ASKERS = (HOST_CLIENT, an_asker("shop", "a"), an_asker("other", "b"))


class ChangingService:
    """Changes one service at random. Only some seeds have the features that prevent patching."""

    def __init__(self, seed, slots):
        self.rng = random.Random(seed)
        self.world = World(*NODES)
        self.slots = slots
        self.has_canary, self.has_host_network, self.has_members = (
            self.rng.random() < 0.25 for _ in range(3)
        )
        self.facts = ServiceFacts(
            ServiceRevision(1), VIP, (PublishedPort(80, 8080),), affinity=seed % 4 == 3
        )
        self.tasks = {node: {} for node in NODES}
        self.version = 0
        for slot in range(1, slots + 1):
            self.start(self.rng.choice(NODES), slot)
        for node in NODES:
            self.publish(node)

    def start(self, node, slot):
        """Add a task."""
        rng = self.rng
        self.version += 1
        is_outside = self.has_host_network and rng.random() < 0.02
        aliases = [("", "host-#")] + [TENANT_ALIAS] * (rng.random() < 0.05)
        aliases += [(rng.choice("ab"), "www")] * (rng.random() < 0.1)
        if self.has_members:
            aliases.append(make_member_alias(is_only_replica=rng.random() < 0.5))
        endpoint = an_endpoint(
            slot,
            "192.0.2.7" if is_outside else f"10.192.4.{rng.randrange(1, 6 * self.slots)}",
            networks=rng.choice([("a",)] * 8 + [("b",), ("a", "b")]),
            aliases=tuple(aliases),
            task=self.version,
        )
        if self.has_canary and rng.random() < 0.03:
            endpoint = replace(endpoint, share=rng.choice([0, 30, 100]))
        if self.has_members and rng.random() < 0.2:
            endpoint = make_placeholder(endpoint)
        self.tasks[node][self.version] = endpoint

    def publish(self, node):
        """Merge the fact with the tasks of a node."""
        endpoints = tuple(self.tasks[node].values())
        value = encode_service_facts(replace(self.facts, endpoints=endpoints))
        assert isinstance(value, bytes), value
        self.world.merge(node, WEB, value)

    def set_fact(self, node, name, value):
        """Merge another fact."""
        self.version += 1
        fact = Fact(FactKey(node_id(node), name), FactVersion(1, self.version), value)
        self.world.store.merge(fact, 0.0)

    def change(self):
        """Make a batch of changes, and return the view after it."""
        for _ in range(self.rng.choice([1, 1, 2, 6])):
            self.change_node(self.rng.choice(NODES), self.rng.random())
        return self.world.view()

    def change_node(self, node, roll):
        """Change the state, the zone or the tasks of a node."""
        rng, tasks = self.rng, self.tasks[node]
        if roll < 0.08:
            self.world.set_member(node, rng.choice([*MemberState, *[MemberState.ALIVE] * 12]))
        elif roll < 0.11:
            self.set_fact(node, ZONE_FACT_NAME, b"east")
            self.set_fact(node, preference_fact_name(WEB), rng.choice([b"1", None]))
        elif roll < 0.13:
            for gone in NODES if roll < 0.115 else (node,):
                self.world.withdraw(gone, WEB)
        else:
            if roll < 0.16:
                self.facts = replace(
                    self.facts,
                    service_revision=self.facts.service_revision + 1,
                    vip=rng.choice([VIP, "10.224.0.2", ""]),
                    static=rng.choice([(), (("a", "10.5.0.9"),)]),
                    published=rng.choice([(), (PublishedPort(81, 8080),)]),
                )
            elif roll < 0.55 or not tasks:
                self.start(node, rng.randint(1, self.slots))
            elif roll < 0.75:
                del tasks[rng.choice(list(tasks))]
            else:
                number, health = rng.choice(list(tasks)), rng.choice(list(Health))
                tasks[number] = replace(tasks[number], health=health, draining=roll > 0.95)
            self.publish(node)


class FreePorts(PortClaims):
    """Binds nothing."""

    def claim_port(self, *_, **__):
        """Return no reason for a refusal."""
        return ""


def describe_balancing(nft):
    """Return each key's targets: by bucket with affinity, otherwise in any order."""
    keys = [(family, key) for family in ("vip", "pub") for key in nft.elements[f"{family}s"]]
    return {
        (family, key): (list if "_stick_" in nft.elements[f"{family}s"][key] else Counter)(
            nft.list_targets(family, key)
        )
        for family, key in keys
    }


def count_places(nft):
    """Return the elements and objects that hold places, so that none is left behind."""
    maps = [name for name in nft.elements if re.match(r"list_|(vip|pub)_\d", name)]
    lists = [name for name in (*nft.elements, *nft.chains) if name.startswith("list_")]
    return sum(len(nft.elements[name]) for name in maps), sorted(lists)


def compute_table(view, networks, *, has_lists):
    """Return the table by the rules alone, from all endpoints."""
    facts, views, table, nft = view.service(WEB), view.endpoints(WEB), NftTableState(LAYOUT), Nft()
    if facts is not None:
        layout = replace(LAYOUT, has_lists=has_lists)
        built = build_service_entries(facts, views, ingress_mode_ports(facts), layout)
        table.set_owner_entries("service", built.entries)
    members = build_network_membership_entries(facts, views, networks, LAYOUT)
    table.set_owner_entries("members", members)
    for render in (table.render_rebuild_transaction, table.render_update_transaction):
        nft.carry_out(render())
        table.mark_written()
    return nft


def start_balancer(*, has_lists=True):
    """Return a balancer without a previous table, and its firewall."""
    ranges = (LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
    config, firewall = NetworkConfig(node_id(HOME), "10.0.0.1", *ranges), WrittenFirewall()
    balancer = LoadBalancerTable(config, firewall, FreePorts(), ManualClock(), has_lists=has_lists)
    return balancer, firewall


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_incrementally_updated_nftables_state_equals_a_full_rebuild(seed):
    """So does the set of closed connections: exactly those of endpoints that are gone."""
    cluster = ChangingService(seed, slots=(3, 12, SHARED_PLACES_MAX + 8)[seed % 3])
    has_lists = seed % 12 != 2
    (balancer, firewall), flows, networks = start_balancer(has_lists=has_lists), frozenset(), ()
    sets = ["known", "statics", *map(network_set_name, "ab")]
    silent = frozenset()
    for step in range(STEPS):
        if step % 20 == 0:
            networks = cluster.rng.choice([("a",), ("b",), ("a", "b")])
            balancer.set_task(task_id(1), task(9, *networks))
        view = cluster.change()
        balancer.set_view(view)
        balancer.moved_members.update = lambda *_: None  # it depends on history by design
        balancer.write_changes()
        expected, nft = compute_table(view, networks, has_lists=has_lists), firewall.nft
        assert describe_balancing(nft) == describe_balancing(expected), step
        assert count_places(nft) == count_places(expected), step
        for name, members in balancer.list_set_members(sets).items():
            assert members == nft.elements.get(name, {}).keys(), (step, name)
            assert members - {"10.192.2.9"} == expected.elements.get(name, {}).keys(), (step, name)
        firewall.ended.clear()
        balancer.close_ended_connections()
        before, flows = flows, addresses_to_keep_in_conntrack(view.endpoints(WEB), LAYOUT)
        was_silent, silent = silent, list_silent_addresses(view.endpoints(WEB), LAYOUT)
        assert firewall.ended == (before | (was_silent - silent)) - flows, step


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_an_incrementally_updated_zone_equals_a_new_one(seed):
    """And each answer that changed has a key among those that the change invalidates."""
    cluster = ChangingService(seed, slots=(1, 3)[seed % 2])
    names = ["web", "tasks.web", "1.web", "www", "host-1", "host-2", "shop-web-2", "web.a"]
    names += [f"{name}.shop.dray.internal" for name in ("web", "tasks.web", "host-1")]
    names += [f"{last}.4.192.10.in-addr.arpa" for last in range(1, 6)] + ["1.0.224.10.in-addr.arpa"]
    zone, answers = cluster.world.zone, {}

    def look_up(source):
        return {
            (name, asker): replace(source.look_up(labels_of(name), asker), matched_services=())
            for name in names
            for asker in DNS_ASKERS
        }

    for step in range(STEPS // 2):
        view, clients, fresh = cluster.change(), zone.local_clients(), World().zone
        change = zone.update(view)
        fresh.update(view)
        before, answers = answers, look_up(zone)
        assert answers == look_up(fresh), step
        for query, old in before.items():
            is_same = replace(old, zone_keys=answers[query].zone_keys) == answers[query]
            assert is_same or old.zone_keys & change.zone_keys, (step, query)
        assert zone.local_clients() == fresh.local_clients(), step
        assert change.are_clients_changed or clients == zone.local_clients(), step
        assert zone._index._services_by_term == fresh._index._services_by_term, step
        if (entry := zone.get_service(WEB)) and not cluster.has_members:
            assert entry.endpoints == view.endpoints(WEB), step


@pytest.mark.parametrize("has_affinity", [False, True])
def test_one_endpoint_change_in_a_large_service_causes_few_updates(monkeypatch, has_affinity):
    """It lists no endpoints, writes few elements, and invalidates few answers."""
    world, (balancer, firewall) = World(*NODES), start_balancer()
    facts = ServiceFacts(ServiceRevision(1), VIP, affinity=has_affinity)
    endpoints = [
        an_endpoint(slot, f"10.193.{slot // 200}.{slot % 200}", aliases=(("", "host-#"),))
        for slot in range(1, 401)
    ]

    def publish(node, published):
        world.merge(node, WEB, encode_service_facts(replace(facts, endpoints=tuple(published))))
        balancer.set_view(world.view())
        balancer.write_changes()
        return world.zone.update(world.view()).zone_keys

    publish("b", endpoints[:200])
    publish("c", endpoints[200:])
    written = []
    monkeypatch.setattr(firewall.nft, "carry_out", written.append)
    monkeypatch.delattr(ServiceTable, "list_views")
    monkeypatch.delattr("dray.node.core.endpoint_changes.EndpointSlots.list_views")
    monkeypatch.delattr(type(world.view()), "endpoints")
    for published in (endpoints[1:200], endpoints[:200]):
        assert len(publish("b", published)) <= 12
        assert 0 < len(written.pop()) < 600
        assert world.zone.look_up(labels_of("web"), an_asker()).addresses == (VIP,)


def test_an_alias_on_a_dead_node_stops_resolving_once_another_replica_serves():
    """It stops resolving once another replica is served, so that change must invalidate it."""
    world, name = World(*NODES), labels_of("first")
    world.publish("b", WEB, an_endpoint(1, "10.192.4.1", aliases=(("", "first"),)))
    world.set_member("b", MemberState.DEAD)
    world.zone.update(world.view())
    before = world.zone.look_up(name, an_asker())
    assert before.addresses == ("10.192.4.1",)
    world.web(2, node="c")
    assert world.zone.update(world.view()).zone_keys & before.zone_keys
    assert world.zone.look_up(name, an_asker()).addresses == ()
