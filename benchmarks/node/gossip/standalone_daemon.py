"""One gossip daemon for benchmarks: the product's core and driver, and nothing else.

`python -m benchmarks.node.gossip.standalone_daemon --name N --bind IP:PORT [--join IP:PORT]` prints
one JSON line for each change of a member and each fact that arrives; a line on its input publishes
a fact. It runs as the product does: sealed, with the default parameters, and with its priority
raised.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import random
import sys
import time

from dray.addresses import parse_host_port
from dray.model import FactKey, GossipKey
from dray.names import ClusterId, NodeId, id_text
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.interface import (
    Effect,
    GossipAddress,
    JoinCluster,
    MemberChanged,
    PublishFact,
    ViewChanged,
)
from dray.node.gossip.core.swim import SwimCore
from dray.node.gossip.core.wire.encryption import GossipCipher
from dray.node.gossip.io import sockets
from dray.node.gossip.io.driver import GossipIoDriver

CLUSTER = ClusterId(id_text(bytes(range(16))))
KEY = GossipKey(1, bytes(range(32)), primary=True)
FACT = "node:benchmark"


def say(event: str, member: str) -> None:
    """Print one event."""
    sys.stdout.write(json.dumps({"event": event, "member": member}) + "\n")
    sys.stdout.flush()


class Agent:
    """One daemon."""

    def __init__(self, name: str, address: GossipAddress, seeds: tuple[GossipAddress, ...]) -> None:
        node_id = NodeId(id_text(hashlib.sha256(name.encode()).digest()[:16]))
        identity = NodeIdentity(CLUSTER, node_id, name, address, int(time.time()))
        self.core = SwimCore(identity, SwimParameters(), random.Random(f"{name}/{time.time_ns()}"))
        bound = sockets.bind_udp(address, is_sealed=True)
        self.driver = GossipIoDriver(self.core, bound, self.tell, GossipCipher(CLUSTER, [KEY]))
        self.driver.handle(JoinCluster(seeds))

    def tell(self, effect: Effect) -> None:
        """Print what became of a member or fact."""
        if isinstance(effect, MemberChanged):
            say(effect.after.state.name.lower(), effect.after.name)
        elif isinstance(effect, ViewChanged):
            for key in effect.keys:
                self.tell_fact(key)

    def tell_fact(self, key: FactKey) -> None:
        """Print a fact of the benchmark."""
        fact = self.core.view().fact(key)
        if key.name == FACT and fact is not None and fact.value is not None:
            say("fact", fact.value.decode())

    def on_input(self) -> None:
        """Publish what is written to the daemon's input."""
        line = sys.stdin.readline().strip()
        if line:
            self.driver.handle(PublishFact(FACT, line.encode()))


async def run(name: str, address: GossipAddress, seeds: tuple[GossipAddress, ...]) -> None:
    """Run a daemon until it is killed."""
    agent = Agent(name, address, seeds)
    asyncio.get_running_loop().add_reader(sys.stdin, agent.on_input)
    say("ready", name)
    await asyncio.Event().wait()


def main() -> None:
    """Read the arguments and run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", required=True)
    parser.add_argument("--bind", required=True)
    parser.add_argument("--join", action="append", default=[])
    arguments = parser.parse_args()
    bind, *seeds = (parse_host_port(text) for text in (arguments.bind, *arguments.join))
    sockets.raise_thread_priority(is_alone=False)  # as the daemon's gossip thread
    places = [GossipAddress(one.host, one.port) for one in (bind, *seeds)]
    asyncio.run(run(arguments.name, places[0], tuple(places[1:])))


if __name__ == "__main__":
    main()
