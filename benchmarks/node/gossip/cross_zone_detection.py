"""Counts false deaths between three zones, and times real ones; simulated.

Each zone has three nodes, and 1 % of the packets between zones are lost. A LAN is the baseline.
Behind NAT, the router of one zone also restarts once in each run.
"""

from __future__ import annotations

import statistics

from dray.model import NodeCondition
from tests.simulation.gossip.multi_zone_cluster import Sites

__all__ = ["measure_sites"]

RUN_S = 180.0
ROUTER_RESTART_S = 10.0
FAILOVER_CONDITIONS = (NodeCondition.DOWN, NodeCondition.ISOLATED)
CASES = (  # round trip, loss, zones behind NAT
    (0.002, 0.0, ""),
    (0.08, 0.01, ""),
    (0.3, 0.01, ""),
    (0.7, 0.01, ""),
    (0.08, 0.01, "bc"),
)


def measure_sites(runs: int) -> list[dict[str, object]]:
    """Return the figures of each case; 20 runs are an hour."""
    return [_measure_case(runs, *case) for case in CASES]


def _measure_case(runs: int, rtt_s: float, loss: float, behind_nat: str) -> dict[str, object]:
    suspicions, deaths, verdicts, times_s = 0, 0, 0, []
    for seed in range(runs):
        sites = Sites(seed, (3, 3, 3), rtt_s, loss, behind_nat)
        suspicions -= sites.count("suspicions")
        changes = []
        if behind_nat:
            sites.cut_off("b")
            changes += sites.leader.run(ROUTER_RESTART_S)
            sites.world.heal()
        changes += sites.leader.run(RUN_S)
        suspicions += sites.count("suspicions")
        deaths += sites.count("deaths") + sites.count("stalls")
        verdicts += sum(change.after in FAILOVER_CONDITIONS for change in changes)
        times_s.append(sites.time_power_cut(f"b{seed % 3 + 1}"))
    return {
        "rtt_ms": round(rtt_s * 1_000),
        "loss": loss,
        "behind_nat": bool(behind_nat),
        "hours": round(runs * RUN_S / 3_600, 2),
        "suspicions": suspicions,
        "false_deaths_in_gossip": deaths,
        "false_verdicts_of_the_leader": verdicts,
        "down_after_s": {
            "median": round(statistics.median(times_s), 2),
            "worst": round(max(times_s), 2),
        },
    }
