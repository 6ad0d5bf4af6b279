"""How often a leader takes a living node for dead while packets are lost, and how soon a dead one.

The gossip of all nodes and the leader's side of their streams are the product's own, in virtual
time.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterable
from typing import Final

from dray.model import NodeCondition
from dray.scheduler.nodes.core.sessions import TICK_INTERVAL_S
from tests.simulation.gossip.cluster import node_id_of
from tests.simulation.gossip.large_cluster import large_cluster
from tests.simulation.gossip.leader import Leader
from tests.simulation.gossip.simulated_network import LinkQuality

__all__ = ["judged"]

SETTLE_S: Final = 5.0
RUN_S: Final = 100.0
LIMIT_S: Final = 60.0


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
        leader = Leader(cluster, random.Random(seed))
        leader.run(SETTLE_S)
        false_deaths += sum(change.after is NodeCondition.DOWN for change in leader.run(RUN_S))
        victim = cluster.names[seed % size]
        cluster.world.crash(cluster.host(victim))
        begin_s = cluster.world.now_s
        dead = node_id_of(victim)
        for _ in range(round(LIMIT_S / TICK_INTERVAL_S)):
            leader.tick()
            if leader.observations.condition_of(dead) is NodeCondition.DOWN:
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
