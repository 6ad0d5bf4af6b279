"""Builds a simulated cluster in several zones, with slow and lossy links between them."""

from __future__ import annotations

import itertools
import random

from dray.model import MemberState, NodeCondition
from tests.simulation.gossip.cluster import GossipCluster, node_id_of
from tests.simulation.gossip.leader import Leader
from tests.simulation.gossip.simulated_network import LinkQuality

JITTER = 0.1  # of the delay
SETTLE_S = 15.0


class Sites:
    """Zones a, b, … with the nodes a1, a2, …; the leader runs on a1.

    `behind_nat` has the letters of the zones whose nodes have mesh addresses.
    """

    def __init__(
        self,
        seed: int,
        sizes: tuple[int, ...],
        rtt_s: float = 0.08,
        loss: float = 0.01,
        behind_nat: str = "",
    ) -> None:
        self.cluster = cluster = GossipCluster(seed, is_traced=False)
        self.world = cluster.world
        for zone, size in zip("abcdef", sizes, strict=False):
            for number in range(1, size + 1):
                cluster.start(f"{zone}{number}", is_behind_nat=zone in behind_nat)
        delay_s = rtt_s / 2
        wan = LinkQuality(loss, 0.0, delay_s * (1 - JITTER), delay_s * (1 + JITTER))
        for one, other in itertools.permutations(cluster.names, 2):
            if one[0] != other[0]:
                self.world.links[cluster.host(one), cluster.host(other)] = wan
        self.elect("a1")
        self.leader.run(SETTLE_S + self.world.rng.random())

    def elect(self, name: str) -> None:
        """Start a new term, with the leader on this node."""
        cluster = self.cluster
        self.leader = Leader(cluster, random.Random(cluster.seed), cluster.host(name))
        self.leader.zones = {node_id_of(name): name[0] for name in cluster.names}

    def cut_off(self, prefix: str) -> None:
        """Cut all links between a zone, or one node, and the others."""
        hosts = {name: self.cluster.host(name) for name in self.cluster.names}
        inside = [host for name, host in hosts.items() if name.startswith(prefix)]
        outside = [host for host in hosts.values() if host not in inside]
        self.world.cut(inside, outside)
        self.world.cut(outside, inside)

    def count(self, counter: str) -> int:
        """Return the sum of a gossip counter over the running nodes."""
        names = self.cluster.running()
        return sum(self.cluster.core(name).counter_values()[counter] for name in names)

    def states(self, observer: str) -> dict[str, MemberState]:
        """Return the members' states as one node sees them."""
        return {member.name: member.state for member in self.cluster.view(observer).members()}

    def condition(self, name: str) -> NodeCondition:
        """Return a node's condition on the leader."""
        return self.leader.observations.condition_of(node_id_of(name))

    def time_power_cut(self, name: str, timeout_s: float = 60.0) -> float:
        """Switch a node off; return the seconds until the leader marks it down."""
        self.world.crash(self.cluster.host(name))
        start_s = self.world.now_s
        while self.condition(name) is not NodeCondition.DOWN:
            assert self.world.now_s - start_s < timeout_s, f"{name} is never down"
            self.leader.tick()
        return self.world.now_s - start_s
