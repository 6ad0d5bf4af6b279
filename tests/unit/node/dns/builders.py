"""Builds a name server for the sample cluster."""

from __future__ import annotations

import random

from dray.addresses import HostPort
from dray.clock import ManualClock
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.zone import ZoneConfig
from dray.node.dns.nameserver import DnsServer
from tests.support.clusters.dns import HOME, RANGES, WEB, World, an_endpoint, node_id

LISTEN = (HostPort("10.192.0.254", 53), HostPort("fd00:d7a7::fe", 53))


def a_server() -> DnsServer:
    """Return a server that listens nowhere, with shop/web on its own node and on another."""
    world = World()
    world.publish("a", WEB, an_endpoint(1, "10.192.0.1", address6="fd00:d7a7::1"))
    world.publish("b", WEB, an_endpoint(2, "10.192.2.1"))
    server = DnsServer(
        ServerConfig(
            ZoneConfig(node_id(HOME), RANGES), LISTEN, ("10.192.0.0/23", "fd00:d7a7::/64")
        ),
        clock=ManualClock(),
        rng=random.Random(1),
        id_rng=random.Random(2),
    )
    server.update(world.view())
    return server
