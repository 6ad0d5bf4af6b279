"""What a node concludes about visitors after a boot or in a partition."""

from unittest.mock import MagicMock

from dray.cluster.ingress import PROXY
from dray.model import EndpointPort, MemberState
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.features.ingress.entry import GOSSIP_TIMEOUT_S, EntryState
from dray.node.interfaces import NetworkConfig, NetworkPeer
from tests.support.clusters.dns import HOME, WEB, World, an_endpoint, node_id

PORTS = (EndpointPort(80),)


def start_node(world):
    """Return a node without a leader, and its state."""
    node = MagicMock()
    node.session.connection = node.agent.assigned = None
    node.gossip.view, node.clock.monotonic_s.return_value = world.view, 0.0
    return node, EntryState(node)


def test_a_node_serves_while_it_reaches_any_site():
    """Its own proxy is no site."""
    world = World()
    _, entry = start_node(world)
    world.publish("b", WEB, an_endpoint(1, "10.192.2.2", ports=PORTS))
    assert entry.is_serving()
    world.set_member("b", MemberState.DEAD)
    assert entry.is_serving() is False
    world.publish(HOME, PROXY, an_endpoint(1, "10.192.0.3", service=PROXY, ports=PORTS))
    assert entry.is_serving() is False
    world.publish(HOME, WEB, an_endpoint(2, "10.192.0.2", ports=PORTS))
    assert entry.is_serving()


def test_a_new_daemon_waits_for_gossip_for_a_limited_time():
    """Until then, it does not know the other nodes' published ports."""
    node, entry = start_node(World())
    node.gossip.is_synchronized.return_value = False
    assert entry.is_serving() is None
    node.clock.monotonic_s.return_value = GOSSIP_TIMEOUT_S
    assert entry.is_serving()


def test_the_peers_return_paths_outlast_a_boot(tmp_path):
    """Otherwise the node would hide its first clients' addresses."""
    peers = (
        NetworkPeer(node_id("b"), "192.0.2.2", "10.192.2.0/23", has_return_path=True),
        NetworkPeer(node_id("c"), "192.0.2.3", "10.192.4.0/23"),
    )
    ranges = ("10.192.0.0/23", "10.192.0.0/11", "10.224.0.0/16")
    config = NetworkConfig(node_id(HOME), "192.0.2.1", *ranges, peers=peers)
    DataDirectory(tmp_path).write_network(config)
    assert DataDirectory(tmp_path).read_network() == config
