"""How often a leader takes a living node for dead while packets are lost, and how soon a dead one.

The gossip of all nodes and the leader's side of their streams are the product's own, in virtual
time. Reports, pings and their answers go by TCP: what is lost is sent again after 0.2, 0.6, 1.4 s.
"""

from __future__ import annotations

import heapq
import itertools
import random
import statistics
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import EvidenceReport, Hello, NodeConfig, Ping, Pong, Up, Welcome
from dray.model import ClusterRecord, NodeCondition
from dray.names import NodeId, SchedulerId
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.core.sessions import (
    TICK_INTERVAL_S,
    ConditionsChanged,
    MessageReceived,
    SendMessage,
    Sessions,
    StreamOpened,
    TimerTicked,
)
from tests.builders import CLUSTER_ID, a_node, an_id, an_info
from tests.simulation.gossip.cluster import GossipCluster, node_id_of
from tests.simulation.gossip.large import large_cluster
from tests.simulation.gossip.world import LinkQuality

__all__ = ["judged"]

RESENT_S: Final = 0.2  # the first time; then after twice as long each time
SETTLE_S: Final = 5.0
RUN_S: Final = 100.0
LIMIT_S: Final = 60.0


class _Leader:
    """The leader's side of the streams of all nodes."""

    def __init__(self, cluster: GossipCluster, loss: float, rng: random.Random) -> None:
        self._cluster = cluster
        self._loss = loss
        self._rng = rng
        self._ids = {name: node_id_of(name) for name in cluster.names}
        self._streams = {name: number for number, name in enumerate(cluster.names, 1)}
        self._said: dict[str, object] = {}
        self._under_way: list[tuple[float, int, str, Up]] = []
        self._order = itertools.count()
        now_s = cluster.world.now_s
        self.observations = Observations(now_s, self._ids.values())
        self.sessions = Sessions(self.observations, now_s)
        config = NodeConfig(a_node(1))
        welcome = Welcome(ClusterRecord(CLUSTER_ID), config, SchedulerId(an_id(1)), "0.1.0")
        for name, stream in self._streams.items():
            member = cluster.view(name).member(self._ids[name])
            assert member is not None, name
            info = replace(an_info(stream, life=member.life), node_id=self._ids[name])
            self.sessions.handle(StreamOpened(stream, Hello(info), welcome, None), now_s)

    def _way_s(self) -> float:
        """Return how long something is under way."""
        late_s, again_s = 0.0, RESENT_S
        while self._rng.random() < self._loss:
            late_s, again_s = late_s + again_s, 2 * again_s
        return late_s

    def _send(self, name: str, message: Up, after_s: float) -> None:
        at_s = self._cluster.world.now_s + after_s
        heapq.heappush(self._under_way, (at_s, next(self._order), name, message))

    def tick(self) -> set[NodeId]:
        """Let a tick pass; return the nodes that are down from now on."""
        self._cluster.world.run_for(TICK_INTERVAL_S)
        now_s, living = self._cluster.world.now_s, set(self._cluster.running())
        for name in sorted(living):
            found = self._cluster.core(name).evidence(now_s)
            told = [(each.target, each.reach, each.cut_off) for each in found]
            if told != self._said.get(name):
                self._said[name] = told
                self._send(name, EvidenceReport(True, found), self._way_s())
        while self._under_way and self._under_way[0][0] <= now_s:
            _, _, name, message = heapq.heappop(self._under_way)
            if name in living:
                self.sessions.handle(MessageReceived(self._streams[name], message, now_s), now_s)
        down: set[NodeId] = set()
        names = {stream: name for name, stream in self._streams.items()}
        for effect in self.sessions.handle(
            TimerTicked(frozenset(self._ids.values()), now_s), now_s
        ):
            match effect:
                case SendMessage(stream, Ping(sequence)):
                    self._send(names[stream], Pong(sequence), self._way_s() + self._way_s())
                case ConditionsChanged(changes):
                    down |= {each.node_id for each in changes if each.after is NodeCondition.DOWN}
        return down


def judged(sizes: Iterable[int], loss: float, runs: int) -> list[dict[str, object]]:
    """Return the figures for clusters of some sizes, with ICMP and without.

    Args:
        sizes: How many nodes; one of them loses power at the end of each run.
        loss: Share of all packets that is lost, 0 to 1.
        runs: Of `RUN_S` each.
    """
    return [
        _of_size(size, loss, runs, has_echoes=has_echoes)
        for size in sizes
        for has_echoes in (True, False)
    ]


def _of_size(size: int, loss: float, runs: int, *, has_echoes: bool) -> dict[str, object]:
    false_deaths, took_s = 0, list[float]()
    for seed in range(runs):
        cluster = large_cluster(size, seed, has_echoes=has_echoes)
        cluster.world.quality = LinkQuality(loss=loss)
        leader = _Leader(cluster, loss, random.Random(seed))
        for _ in range(round(SETTLE_S / TICK_INTERVAL_S)):
            leader.tick()
        false_deaths += sum(len(leader.tick()) for _ in range(round(RUN_S / TICK_INTERVAL_S)))
        victim = cluster.names[seed % size]
        cluster.world.crash(cluster.host(victim))
        begin_s = cluster.world.now_s
        dead = node_id_of(victim)
        for _ in range(round(LIMIT_S / TICK_INTERVAL_S)):
            if dead in leader.tick():
                break
        took_s.append(cluster.world.now_s - begin_s)
    return {
        "nodes": size,
        "loss": loss,
        "icmp": has_echoes,
        "hours": round(runs * RUN_S / 3600, 2),
        "false_deaths": false_deaths,
        "down_after_s": {
            "median": round(statistics.median(took_s), 2),
            "worst": round(max(took_s), 2),
        },
    }
