"""How the leader introduces nodes behind NAT and their relays."""

from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.cluster.node_messages import EncryptionReport, EvidenceReport, Hello
from dray.model import MeshEntry, NodeCondition, NodePaths, ReachKind, WireGuardKey, WitnessEvidence
from dray.scheduler.nodes.core.mesh import MeshDirectory, find_entry_changes, find_public_address
from dray.scheduler.nodes.core.observations import Observations
from tests.support.builders import a_node, a_snapshot, an_info, node_id

KEYS = (WireGuardKey(1, "A" * 43 + "="),)
LABELS = {"public-address": "203.0.113.1, nonsense,2001:DB8::1"}
MANAGER = a_node(1, is_manager=True, labels=LABELS)
RELAY = replace(MANAGER, mesh=MeshEntry("10.0.0.1", KEYS))
HOME = replace(a_node(3), mesh=MeshEntry("248.0.0.3", KEYS))


def list_changes(nodes, addresses):
    """Return the entries to write, by name, after nodes have reported from these addresses."""
    observations = Observations(0.0)
    for number, address in addresses.items():
        observations.record_connected(Hello(replace(an_info(number), advertise_address=address)), 0)
        observations.apply_report(node_id(number), EncryptionReport(1, keys=KEYS), 0.0, 0.0)
    changed = find_entry_changes(a_snapshot(nodes=nodes), observations)
    return {record.name: record.mesh for record in changed}


def test_a_cluster_without_nat_nodes_stores_no_mesh_entries():
    """And it forgets the relays once the last such node is removed."""
    assert (
        list_changes([replace(MANAGER, labels=()), a_node(2)], {1: "10.0.0.1", 2: "10.0.0.2"}) == {}
    )
    assert list_changes([replace(RELAY, labels=())], {1: "10.0.0.1"}) == {"n1": None}
    assert MeshDirectory({RELAY.node_id: RELAY}).list_peers(RELAY) == ()


def test_a_manager_with_a_public_address_gets_a_mesh_entry_before_any_nat_node():
    """A follower needs it to redirect the first node from outside."""
    assert list_changes([MANAGER], {1: "10.0.0.1"}) == {"n1": RELAY.mesh}


def test_managers_and_nat_nodes_get_mesh_entries_but_other_workers_do_not():
    """Other workers are known by gossip."""
    addresses = {1: "10.0.0.1", 2: "10.0.0.2", 3: "248.0.0.3"}
    changes = list_changes([MANAGER, a_node(2), a_node(3)], addresses)
    assert changes == {"n1": RELAY.mesh, "n3": HOME.mesh}


def test_an_absent_node_keeps_its_mesh_entry_and_no_other_node_takes_its_address():
    """And no other node gets their address."""
    assert list_changes([RELAY, a_node(2), HOME], {1: "10.0.0.1", 2: "248.0.0.3"}) == {}


def test_a_nat_workers_mesh_peers_are_only_relays_while_a_relay_lists_all():
    """A relay needs every node that calls it."""
    directory = MeshDirectory({node.node_id: node for node in (RELAY, a_node(2), HOME)})
    (relay,) = directory.list_peers(HOME)
    assert (relay.is_relay, relay.hosts) == (True, ("203.0.113.1", "2001:db8::1"))
    assert [peer.entry for peer in directory.list_peers(RELAY)] == [RELAY.mesh, HOME.mesh]


def test_a_redirect_names_a_public_address_of_the_callers_family():
    """Without one, the advertised address stays."""
    snapshot, leader = a_snapshot(nodes=[RELAY, HOME]), HostPort("10.0.0.1", 7400)
    assert find_public_address(snapshot, leader, "198.51.100.3").host == "203.0.113.1"
    assert find_public_address(snapshot, leader, "2001:db8::3").host == "2001:db8::1"
    other = HostPort("10.0.0.2", 7400)
    assert find_public_address(snapshot, other, "198.51.100.3") == other


@pytest.mark.parametrize(
    ("witness_prefix", "condition"),
    [("10", NodeCondition.ISOLATED), ("248", NodeCondition.READY)],
)
def test_nodes_behind_nat_do_not_isolate_a_node_with_a_fixed_address(witness_prefix, condition):
    """Its tasks would move because their routers, or a firewall in front of it, drop UDP."""
    observations = Observations(0.0)
    for number, prefix in ((1, "10"), (2, witness_prefix), (3, witness_prefix)):
        info = replace(an_info(number), advertise_address=f"{prefix}.0.0.{number}")
        observations.record_connected(Hello(info), 0.0)
    for number in (2, 3):
        silent = WitnessEvidence(node_id(number), node_id(1), 1, ReachKind.SILENT, 0.0, 1.0)
        observations.apply_report(node_id(number), EvidenceReport(True, (silent,)), 20.0, 20.0)
    observations.update_conditions([node_id(number) for number in (1, 2, 3)], 60.0, 60.0)
    assert observations.condition_of(node_id(1)) is condition


def test_a_nodes_mesh_paths_are_cleared_when_its_stream_is_lost():
    """Its last report says nothing about them now."""
    observations, paths = Observations(0.0), NodePaths(2, 1, 30)
    observations.record_connected(Hello(an_info(1)), 0.0)
    observations.apply_report(node_id(1), EncryptionReport(1, paths=paths), 0.0, 0.0)
    observations.update_conditions([node_id(1)], 20.0, 20.0)
    assert observations._nodes[node_id(1)].observation().paths == paths
    observations.record_stream_lost(node_id(1), 21.0)
    observations.update_conditions([node_id(1)], 22.0, 22.0)
    assert observations._nodes[node_id(1)].observation().paths is None


def test_clients_learn_the_public_addresses_of_managers_only():
    """A worker serves no API, whatever its labels say."""
    second = a_node(2, is_manager=True, labels={"public-address": "203.0.113.2"})
    worker = a_node(3, labels={"public-address": "203.0.113.3"})
    addresses = a_snapshot(nodes=[MANAGER, second, worker]).public_addresses
    assert addresses == ("203.0.113.1:7400", "203.0.113.2:7400", "[2001:db8::1]:7400")
