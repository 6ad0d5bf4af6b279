"""Runs the leader's side of the node streams beside a simulated gossip cluster.

Reports, pings and their responses go by TCP: what is lost is sent again after 0.2, 0.6, 1.4 s. A
stream that is cut closes after gRPC's keepalive timeout, and reopens when the link is back.
"""

from __future__ import annotations

import heapq
import itertools
import random
from dataclasses import replace

from dray.cluster.node_messages import EvidenceReport, Hello, NodeConfig, Ping, Pong, Up, Welcome
from dray.model import ClusterRecord
from dray.names import NodeId, SchedulerId
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.core.sessions import (
    TICK_INTERVAL_S,
    ConditionsChanged,
    MessageReceived,
    SendMessage,
    Sessions,
    StreamClosed,
    StreamOpened,
    TimerTicked,
)
from dray.scheduler.planning.reconcile.inputs.observed import ConditionChange
from tests.simulation.gossip.cluster import GossipCluster, node_id_of
from tests.support.builders import CLUSTER_ID, a_node, an_id, an_info

RETRANSMIT_S = 0.2  # doubles each time
KEEPALIVE_TIMEOUT_S = 7.0


class Leader:
    """Judges the nodes of a cluster from `host`; by default from outside of it."""

    def __init__(self, cluster: GossipCluster, rng: random.Random, host: str = "") -> None:
        self.zones: dict[NodeId, str] = {}
        self.prompt_streams: set[str] = set()  # nodes of which a pause stops only gossip
        self._cluster = cluster
        self._rng = rng
        self._host = host
        self._ids = {name: node_id_of(name) for name in cluster.names}
        self._streams = {name: number for number, name in enumerate(cluster.names, 1)}
        self._reported: dict[str, object] = {}
        self._in_flight: list[tuple[float, int, str, Up]] = []
        self._last_arrival_s: dict[str, float] = {}
        self._order = itertools.count()
        self._reachable_at_s: dict[str, float] = {}  # of the open streams
        self.observations = Observations(cluster.world.now_s, self._ids.values())
        self.sessions = Sessions(self.observations, cluster.world.now_s)

    def run(self, duration_s: float) -> list[ConditionChange]:
        """Let time pass; return the changes of conditions."""
        ticks = round(duration_s / TICK_INTERVAL_S)
        return [change for _ in range(ticks) for change in self.tick()]

    def tick(self) -> list[ConditionChange]:
        """Let one tick pass; return the changes of conditions."""
        world = self._cluster.world
        world.run_for(TICK_INTERVAL_S)
        now_s = world.now_s
        reachable = [
            name
            for name in sorted({*self._cluster.running(), *self.prompt_streams})
            if world.passes(self._cluster.host(name), self._host)
        ]
        self._update_streams(reachable, now_s)
        for name in reachable:
            evidence = self._cluster.core(name).evidence(now_s)
            summary = [(entry.target, entry.reach, entry.cut_off) for entry in evidence]
            if summary != self._reported.get(name):
                self._reported[name] = summary
                self._send(name, EvidenceReport(True, evidence), trips=1)
        unsent = []
        while self._in_flight and self._in_flight[0][0] <= now_s:
            _, _, name, message = entry = heapq.heappop(self._in_flight)
            if name in reachable:
                self.sessions.handle(MessageReceived(self._streams[name], message, now_s), now_s)
            elif name in self._reachable_at_s and world.passes(
                self._cluster.host(name), self._host
            ):
                unsent.append(entry)  # its daemon is paused, and sends when it resumes
            elif name in self._reachable_at_s:
                self._send(name, message, trips=1, after_s=RETRANSMIT_S)
        for entry in unsent:
            heapq.heappush(self._in_flight, entry)
        changes: list[ConditionChange] = []
        tick = TimerTicked(frozenset(self._ids.values()), now_s, self.zones)
        for effect in self.sessions.handle(tick, now_s):
            match effect:
                case SendMessage(stream, Ping(sequence)):
                    self._send(self._cluster.names[stream - 1], Pong(sequence), trips=2)
                case ConditionsChanged():
                    changes += effect.changes
        return changes

    def _update_streams(self, reachable: list[str], now_s: float) -> None:
        for name in reachable:
            if name not in self._reachable_at_s:
                stream, config = self._streams[name], NodeConfig(a_node(1))
                info = an_info(stream, life=self._cluster.life(name))
                hello = Hello(replace(info, node_id=self._ids[name]))
                welcome = Welcome(ClusterRecord(CLUSTER_ID), config, SchedulerId(an_id(1)))
                self.sessions.handle(StreamOpened(stream, hello, welcome, None), now_s)
                self._reported.pop(name, None)
            self._reachable_at_s[name] = now_s
        for name, at_s in list(self._reachable_at_s.items()):
            if now_s - at_s > KEEPALIVE_TIMEOUT_S:
                del self._reachable_at_s[name]
                self.sessions.handle(StreamClosed(self._streams[name]), now_s)

    def _send(self, name: str, message: Up, trips: int, after_s: float = 0.0) -> None:
        link = self._cluster.world.link(self._cluster.host(name), self._host)
        at_s = self._cluster.world.now_s + after_s + trips * link.delay_min_s
        for _ in range(trips):
            retry_s = RETRANSMIT_S + 2 * link.delay_min_s
            while self._rng.random() < link.loss:
                at_s, retry_s = at_s + retry_s, 2 * retry_s
        at_s = self._last_arrival_s[name] = max(at_s, self._last_arrival_s.get(name, 0.0))
        heapq.heappush(self._in_flight, (at_s, next(self._order), name, message))
