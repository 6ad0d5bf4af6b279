"""A container sees an outside client's address, whichever node the client connects to."""

from __future__ import annotations

from contextlib import ExitStack

from tests.integration.network.client_addresses import (
    check_client_addresses,
    check_ipv6_client_addresses,
)
from tests.integration.network.namespaces import PUBLISHED, Network, assert_works


def test_the_address_arrives_and_replies_return_through_the_entry_node():
    """Over TCP and UDP, with strict reverse path filtering."""
    check_client_addresses()


def test_a_node_without_a_return_path_gets_the_entry_nodes_address():
    """It would drop a packet with any other."""
    with ExitStack() as stack:
        network = Network(stack, "ab", old="b")
        entry, container = network.nodes[0], network.start(network.nodes[1])
        client, server = network.visitor.connect(container, entry.address, PUBLISHED)
        assert server.getpeername()[0] == entry.gateway
        assert_works(client, server)


def test_an_ipv6_client_keeps_its_address_or_gets_one_that_is_not_private(tmp_path):
    """Over TCP and UDP; that stand-in is the same through every node."""
    check_ipv6_client_addresses(tmp_path)
