"""Nodes behind NAT: addresses, probes, and the choice of paths on a simulated network."""

from __future__ import annotations

import hashlib
import random
from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.model import NetworkEncryption
from dray.node.agent.disk.disk_format import pack_network, unpack_network
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.mesh.layout import derive_relayed_address, list_allowed_networks
from dray.node.network.core.mesh.probes import Probe, decode_probe, encode_probe
from dray.node.network.core.mesh.selector import PathSelector
from dray.node.network.core.observed import Link
from dray.node.network.core.routing_rules import ObservedRules
from dray.node.network.core.wireguard import (
    ObservedWireGuard,
    WireGuardStepKind,
    plan_wireguard,
    plan_wireguard_removal,
)
from tests.support.builders import node_id

PORT, RANGE = 7410, "10.192.0.0/11"
RELAY, SECOND_RELAY, HOME, OFFICE = NODES = [
    NetworkPeer(
        node_id(number), address, f"10.192.{2 * number}.0/23", "", ((1, address),), number < 2
    )
    for number, address in enumerate(("192.0.2.1", "192.0.2.2", "248.0.0.3", "249.0.0.4"))
]
PUBLIC = {HOME.address: "198.51.100.3", OFFICE.address: "198.51.100.4"}


def config_of(node):
    """Return a node's configuration; its public key is its address."""
    return NetworkConfig(
        *(node.node_id, node.address, node.subnet, RANGE, "10.224.0.0/16"),
        peers=tuple(peer for peer in NODES if peer is not node),
        encryption=NetworkEncryption(step=3, key_number=1, next_key_number=1),
        public_keys=node.public_keys,
        is_relay=node.is_relay,
    )


def relayed(relay, node):
    """Return a node's address through a relay."""
    return derive_relayed_address(RANGE, relay.subnet, node.subnet)


class Network:
    """Four selectors, with WireGuard's endpoints, and links that can be cut."""

    def __init__(self, seed=0, loss=0.0):
        self.rng, self.loss, self.now_s = random.Random(seed), loss, 100.0
        self.public, self.cut, self.stopped, self.paused = dict(PUBLIC), set(), set(), []
        self.endpoints = {node.address: {} for node in NODES}
        self.selectors = {
            node.address: PathSelector(1, config_of(node), self._secret_function(node))
            for node in NODES
        }

    @staticmethod
    def _secret_function(node):
        return lambda key: hashlib.sha256(repr(sorted((key, node.address))).encode()).digest()

    def _is_open(self, *nodes):
        return frozenset(nodes) not in self.cut and self.rng.random() >= self.loss

    def _route(self, sender, host):
        """Return the receiver and the source that it sees; None: the packet is lost."""
        for node in NODES:
            if host == self.public.get(node.address, node.address):
                source = self.public.get(sender.address, sender.address)
                return (node, source) if self._is_open(sender, node) else None
            for relay in (RELAY, SECOND_RELAY):
                if host == relayed(relay, node):
                    is_open = self._is_open(sender, relay) and self._is_open(relay, node)
                    return (node, relayed(relay, sender)) if is_open else None
        return None

    def _send(self, sender, datagram, at_s):
        if datagram and (route := self._route(sender, datagram.destination.host)):
            receiver, source = route
            if receiver not in self.stopped:
                at_s += 0.08 if source.startswith("244.") else 0.04
                selector = self.selectors[receiver.address]
                reply = selector.receive(datagram.data, HostPort(source, PORT), at_s)
                self._send(receiver, reply, at_s)

    def run(self, seconds, step_s=0.5):
        """Poll all running daemons, by default twice a second."""
        for _ in range(round(seconds / step_s)):
            self.now_s += step_s
            polled = [
                (node, self.selectors[node.address].poll(self.endpoints[node.address], self.now_s))
                for node in NODES
                if node not in self.stopped
            ]
            for node, actions in polled:
                self.endpoints[node.address] |= actions.endpoints
                self.paused += actions.paused_hosts
                for datagram in actions.probes:
                    self._send(node, datagram, self.now_s)
        return self

    def host(self, node=HOME, peer=OFFICE):
        """Return where a node's WireGuard sends to."""
        return self.endpoints[node.address][peer.address].host


def test_two_nodes_behind_nat_start_on_a_relay_and_switch_to_a_direct_path():
    """The relays tell each its public address, and it tells the other."""
    network = Network()
    assert network.run(0.5).host() == relayed(RELAY, OFFICE)
    assert network.run(4).host() == PUBLIC[OFFICE.address]
    summary = network.selectors[HOME.address].summarize()
    assert (summary.direct, summary.relayed, summary.round_trip_ms) == (3, 0, 80)
    assert network.paused == []


def test_a_broken_direct_or_relay_path_fails_over_within_two_seconds():
    """First the direct one, then the relay's; the direct one is taken again when it works."""
    network = Network().run(10)
    network.cut = {frozenset((HOME, OFFICE))}
    first = network.run(2).host()
    assert first.startswith("244.")
    used, other = (RELAY, SECOND_RELAY) if first == relayed(RELAY, OFFICE) else NODES[1::-1]
    network.cut.add(frozenset((used, OFFICE)))
    assert network.run(2).host() == relayed(other, OFFICE)
    network.cut = set()
    assert network.run(7).host() == PUBLIC[OFFICE.address]


def test_relays_and_peers_learn_a_new_public_address():
    """By the relays, and by the peer."""
    network = Network().run(10)
    network.public[OFFICE.address] = "203.0.113.9"
    network.run(4)
    assert {network.host(node) for node in (RELAY, SECOND_RELAY, HOME)} == {"203.0.113.9"}


def test_a_direct_path_is_found_even_when_polling_only_every_3_seconds():
    """Replies are judged by the polls that have passed."""
    network = Network().run(30, step_s=3.0)
    assert network.host() == PUBLIC[OFFICE.address]
    assert not network.selectors[HOME.address].is_cut_off()


def test_a_direct_path_is_kept_when_the_peers_daemon_stops():
    """Its kernel still carries the traffic."""
    network = Network().run(10)
    network.stopped = {OFFICE}
    assert network.run(120).host() == PUBLIC[OFFICE.address]


def test_relayed_traffic_is_paused_when_it_displaces_a_direct_path():
    """WireGuard follows the source of each packet."""
    network = Network().run(10)
    network.endpoints[HOME.address][OFFICE.address] = HostPort(relayed(RELAY, OFFICE), PORT)
    assert network.run(0.5).host() == PUBLIC[OFFICE.address]
    assert network.paused == [relayed(RELAY, OFFICE)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_one_percent_packet_loss_rarely_moves_a_direct_path_to_a_relay(seed):
    """And a relay is never reached through another, which could nest packets without end."""
    network, relayed_polls = Network(seed, loss=0.01).run(10), 0
    for _ in range(400):
        relayed_polls += network.run(0.5).host().startswith("244.")
        assert [network.host(HOME, relay) for relay in NODES[:2]] == ["192.0.2.1", "192.0.2.2"]
    assert relayed_polls <= 20


def test_a_node_is_cut_off_only_if_it_reaches_no_relay():
    """One is enough."""
    network = Network()
    network.cut = {frozenset((HOME, RELAY)), frozenset((OFFICE, RELAY))}
    network.cut.add(frozenset((OFFICE, SECOND_RELAY)))
    network.run(3)
    assert [network.selectors[node.address].is_cut_off() for node in NODES[2:]] == [False, True]


@pytest.mark.parametrize("host", ["10.192.6.2", "248.0.0.9", "127.0.0.1", "fe80::1", "224.0.0.1"])
def test_an_advertised_endpoint_inside_the_tunnel_is_not_probed(host):
    """Such an endpoint would send WireGuard's packets into WireGuard."""
    network = Network()
    network.selectors[OFFICE.address].local_hosts = [host, "192.168.1.4"]
    network.run(1)
    actions = network.selectors[HOME.address].poll({}, network.now_s + 5)  # all are due again
    probed = {datagram.destination.host for datagram in actions.probes}
    assert "192.168.1.4" in probed
    assert host not in probed


def test_a_truncated_modified_or_wrongly_keyed_probe_is_rejected():
    """No shortened or changed datagram passes."""
    probe = Probe(True, "248.0.0.3", 12.5, HostPort("2001:db8::1", 1), (HostPort("192.0.2.1", 2),))
    data = encode_probe(probe, b"secret")
    assert decode_probe(data, lambda _: b"secret") == probe
    assert decode_probe(data, lambda _: b"other") is None
    assert decode_probe(data, lambda _: None) is None
    for index in range(len(data)):
        changed = data[:index] + bytes([data[index] ^ 1]) + data[index + 1 :]
        assert decode_probe(changed, lambda _: b"secret") is None
        assert decode_probe(data[:index], lambda _: b"secret") is None


def test_a_relay_accepts_from_each_node_only_its_own_relayed_address():
    """And a node accepts all of them from the relay."""
    assert list_allowed_networks(config_of(SECOND_RELAY), HOME) == {"248.0.0.3/32", "244.0.32.2/32"}
    assert list_allowed_networks(config_of(HOME), SECOND_RELAY) == {"192.0.2.2/32", "244.0.32.0/19"}
    assert list_allowed_networks(config_of(HOME), OFFICE) == {"249.0.0.4/32"}
    assert list_allowed_networks(config_of(RELAY), SECOND_RELAY) == {"192.0.2.2/32"}


def test_a_new_host_gets_its_addresses_before_the_routes_that_use_them():
    """Its peers begin at a relay, and no mesh address is ever an endpoint."""
    steps = plan_wireguard(config_of(HOME), ObservedWireGuard({}), 1500)
    assert [step.text.split()[2] for step in steps[:3]] == [
        *("244.0.0.2/32", "244.0.32.2/32", "248.0.0.3/32")
    ]
    (peers,) = (step.text for step in steps if step.kind is WireGuardStepKind.ADD_PEERS)
    endpoints = [line.split()[2] for line in peers.splitlines() if line.startswith("Endpoint")]
    assert endpoints == ["192.0.2.1:7410", "192.0.2.2:7410", "244.0.0.3:7410"]


def test_wireguard_removal_deletes_only_mesh_addresses_from_loopback():
    """The loopback interface is shared."""
    links = {"lo": Link("lo", addresses=("127.0.0.1/8", "248.0.0.3/32", "203.0.113.5/32"))}
    steps = plan_wireguard_removal(
        ObservedWireGuard(links, rules=ObservedRules(frozenset({(79, 79)})))
    )
    assert [step.text.split()[:4] for step in steps] == [
        ["rule", "delete", "priority", "79"],
        ["address", "delete", "248.0.0.3/32", "dev"],
    ]


def test_a_network_config_with_relays_round_trips_through_the_disk_format():
    """The doctor and the next daemon read it."""
    config = replace(config_of(HOME), peers=(replace(RELAY, hosts=("203.0.113.1",)), OFFICE))
    assert unpack_network(pack_network(config)) == config
