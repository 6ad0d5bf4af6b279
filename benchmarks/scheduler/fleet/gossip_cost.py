"""Measures the CPU time of gossip alone, in one process and in virtual time. Prints JSON.

    python -m benchmarks.scheduler.fleet.gossip_cost [--nodes 500] [--real 50] [--missed 0.5]
        [--profile FILE]

It has the fleet's services, 40 tasks on each node. Real nodes run the gossip core and publish its
views; the others only respond, as in the fleet. There are no sockets, no encryption and no readers
of the views, and no node is short of CPU time. Real nodes share the decoders' caches, so only
`--real 1` counts all decoding. It needs neither root nor an idle machine.
"""

from __future__ import annotations

import argparse
import cProfile
import functools
import gc
import json
import random
import statistics
import time
from collections import defaultdict
from unittest import mock

from benchmarks.scheduler.fleet import scenarios as fleet
from benchmarks.scheduler.fleet.simulated_gossip import Responder, ZoneGossip
from benchmarks.support.provenance import about
from dray.model import (
    Endpoint,
    EndpointPort,
    Epoch,
    MemberState,
    ServiceFacts,
    ServiceKey,
    SlotKey,
)
from dray.names import id_text
from dray.node.gossip.core import interface as io
from dray.node.gossip.core.config import NodeIdentity
from dray.node.gossip.core.facts import packing
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.swim import SwimCore
from dray.node.gossip.io.service import SNAPSHOT_INTERVAL_S, GossipConfig, GossipService
from tests.simulation.gossip.cluster import CLUSTER_ID, PORT, GossipMachine, node_id_of
from tests.simulation.gossip.simulated_network import World

LARGE = ServiceKey("large", "web")
CHANGE_S = 20.0  # a deployment or an update is spread over this time
QUIET_S = 5.0  # a scenario ends when the views are equal, and broadcasts have ended for this long
TIMEOUT_S = 300.0


class RealNode(GossipMachine):
    """A gossip core, and the part of the service that publishes its views."""

    def __init__(self, identity: NodeIdentity, profile: cProfile.Profile | None) -> None:
        config, rng = GossipConfig(identity), random.Random(identity.name)
        super().__init__(SwimCore(identity, config.parameters, rng), lambda effects: None)
        self.cpu_s = self.longest_s = 0.0
        self._profile = profile
        self._service = GossipService(config, rng=rng, log=mock.Mock())
        self._service._core, self._service._daemon_loop = self.core, mock.Mock()

    def command(self, event, now_s: float):
        """Handle an event, and count its CPU time."""
        return self._actions(self.measure(self._handle, event, now_s))

    def refresh(self) -> None:
        """Do what the service does every second."""
        self.measure(self._service._publish_snapshot)

    def measure(self, call, *arguments):
        """Return the result of a call, and count its CPU time."""
        start_s = time.thread_time()
        result = self._profile.runcall(call, *arguments) if self._profile else call(*arguments)
        used_s = time.thread_time() - start_s
        self.cpu_s, self.longest_s = self.cpu_s + used_s, max(self.longest_s, used_s)
        return result

    def _handle(self, event, now_s: float):
        effects = self.core.handle(event, now_s)
        for effect in effects:
            if isinstance(effect, io.ViewChanged | io.EvidenceChanged):
                self._service._on_effect(effect)
        return effects


class Fleet:
    """The nodes and their tasks."""

    def __init__(self, options, profile: cProfile.Profile | None) -> None:
        self._options, self._profile = options, profile
        self._world, self._rng = World(1, is_traced=False), random.Random(1)
        self._zone = ZoneGossip([], lambda call: self._world.at(self._world.now_s, call))
        self._real: dict[int, RealNode] = {}
        self._responders: dict[int, Responder] = {}
        self._endpoints = [defaultdict(dict) for _ in range(options.nodes)]  # by service and slot
        self._replicas = min(fleet.ROLLOUT_REPLICAS, fleet.TASKS_PER_NODE * options.nodes)

    def start(self) -> None:
        """Start all nodes."""
        for number in range(self._options.real, self._options.nodes):
            responder = self._responders[number] = Responder(self._zone, _identify(number))
            machine = GossipMachine(responder, lambda effects: None)
            self._world.add(_host(number), machine)
            responder.deliver = functools.partial(self._deliver, number)
        for number in range(self._options.real):
            self._start_real(number, seed=self._options.nodes - 1)

    def deploy(self) -> None:
        """Start the large service, and small ones with each replica on another node."""
        nodes, size = self._options.nodes, fleet.REPLICAS_PER_SERVICE
        slots = [(LARGE, slot) for slot in range(self._replicas)]
        for index in range(fleet.TASKS_PER_NODE * nodes - self._replicas):
            project = f"p{index // size // fleet.SERVICES_PER_PROJECT}"
            slots.append((ServiceKey(project, f"s{index // size}"), index % size))
        for first in range(0, len(slots), nodes * 4):
            for number in range(nodes):
                self._replace_tasks(number, slots[first + number : first + nodes * 4 : nodes], 1)
                self._world.run_for(CHANGE_S * 4 / len(slots))

    def rest(self) -> None:
        """Change nothing."""
        self._world.run_for(fleet.REST_S - QUIET_S)

    def rollout(self) -> None:
        """Replace each task of the large service."""
        for slot in range(self._replicas):
            self._replace_tasks(slot % self._options.nodes, [(LARGE, slot)], 2)
            self._world.run_for(CHANGE_S / self._replicas)

    def join(self) -> None:
        """Start one more real node, which learns everything."""
        packing._decode_endpoint.cache_clear()
        self._start_real(self._options.nodes, seed=0)

    def measure(self, scenario: str) -> dict[str, object]:
        """Run a scenario, and return its figures."""
        world = self._world
        for node in self._real.values():
            node.cpu_s = node.longest_s = 0.0
        start_s, sent_bytes = world.now_s, world.sent_bytes
        getattr(self, scenario)()
        changed_s = world.now_s
        while not self._has_converged() and world.now_s < start_s + TIMEOUT_S:
            world.run_for(0.1)
        converged_s = world.now_s
        while any(node.core.state_sizes_and_limits()["news"][0] for node in self._real.values()):
            world.run_for(0.5)
        world.run_for(QUIET_S)
        nodes = list(self._real.values())
        measured = nodes[-1:] if scenario == "join" else nodes
        return {
            "converged": self._has_converged(),
            "converged_after_last_change_s": round(converged_s - changed_s, 1),
            "real_node_cpu_s": round(statistics.median(node.cpu_s for node in measured), 3),
            "longest_event_ms": round(1000 * statistics.median(n.longest_s for n in measured)),
            "all_datagrams_mib": round((world.sent_bytes - sent_bytes) / fleet.MIB, 1),
            "members_not_alive": sum(
                member.state is not MemberState.ALIVE for member in nodes[0].core.view().members()
            ),
        }

    def _has_converged(self) -> bool:
        digests = {node.core.digest for node in self._real.values()}
        return len(digests | ({self._zone.store.digest} if self._responders else set())) == 1

    def _start_real(self, number: int, seed: int) -> None:
        node = self._real[number] = RealNode(_identify(number), self._profile)
        self._world.add(_host(number), node)
        self._deliver(number, io.JoinCluster((_identify(seed).address,)))
        self._refresh(node)

    def _refresh(self, node: RealNode) -> None:
        node.refresh()
        self._world.at(self._world.now_s + SNAPSHOT_INTERVAL_S, lambda: self._refresh(node))

    def _deliver(self, number: int, event) -> None:
        host = _host(number)
        self._world.act(host, functools.partial(self._world.machine(host).command, event))

    def _replace_tasks(self, number: int, slots, revision: int) -> None:
        own = self._endpoints[number]
        for service, slot in slots:
            own[service][slot] = Endpoint(
                SlotKey(service.project, service.service, slot + 1),
                id_text(self._rng.randbytes(16)),
                Epoch(1, 1_000),
                f"10.{192 + number // 256}.{number % 256}.{self._rng.randrange(2, 255)}",
                ports=(EndpointPort(80, "tcp", ""),),
                networks=(f"{service.project}_default",),
            )
        values = {
            service_fact_name(service): encode_service_facts(
                ServiceFacts(revision, "10.224.0.1", endpoints=tuple(own[service].values()))
            )
            for service, _ in slots
        }
        if number in self._real:
            for name, value in values.items():
                self._deliver(number, io.PublishFact(name, value))
        else:
            reached = (n for n in self._real if self._rng.random() >= self._options.missed)
            self._zone.peers = [_identify(n).address for n in reached]
            self._responders[number].publish(values)


def _host(number: int) -> str:
    return f"127.1.{number // 250}.{number % 250 + 1}"


@functools.cache
def _identify(number: int) -> NodeIdentity:
    name = f"n{number}"
    return NodeIdentity(
        CLUSTER_ID, node_id_of(name), name, io.GossipAddress(_host(number), PORT), 1
    )


def main() -> None:
    """Measure, and print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=500)
    parser.add_argument("--real", type=int, default=50, help="how many nodes run the gossip core")
    parser.add_argument(
        "--missed",
        type=float,
        default=0.5,
        help="share of the other nodes' updates that a real node misses",
    )
    parser.add_argument("--profile", help="write a cProfile of the real nodes to this file")
    options = parser.parse_args()
    gc.disable()  # a collection would examine the objects of all nodes
    profile = cProfile.Profile() if options.profile else None
    cluster = Fleet(options, profile)
    scenarios = ("start", "deploy", "rest", "rollout", "join")
    figures = {scenario: cluster.measure(scenario) for scenario in scenarios}
    if profile:
        profile.dump_stats(options.profile)
    print(json.dumps({**about("fleet.gossip_cost"), "scenarios": figures}, indent=2))


if __name__ == "__main__":
    main()
