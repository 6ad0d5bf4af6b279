"""Counts failed requests while a cluster evens itself out after a node has returned. Prints JSON.

`python -m benchmarks.cluster.rebalancing [--returns N]` (as root) brings up three hosts of the lab
with a service of 10 replicas, and turns on rebalancing (`dray cluster rebalance --automatic on`).
Then a host loses power, and comes back when all replicas run elsewhere. From that moment the
clients of `benchmarks.cluster.rolling_update` never pause, until each node has its part again, and
for a minute at least:

- evened_s: from the moment the node is ready until then; 10 s of it the cluster waits for calm.
- left: moves that a second look would still find.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.rolling_update import COMPOSE, REPLICAS, clients
from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster, running
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster

HOSTS: Final = 3
LIMIT_S: Final = 240.0
ASKED_S: Final = 60.0


class PatientCluster(Cluster):
    """A cluster whose leader stays in office on a machine that does much else."""

    def scheduler_flags(self, host: Host) -> tuple[str, ...]:
        """Return what the scheduler of a host is told."""
        return (*super().scheduler_flags(host), "--lease-ttl-s", "30s")


def places(cluster: Cluster) -> Counter[str]:
    """Return how many replicas run on each node."""
    tasks = cluster.tasks("roll", "web")
    return Counter(task["node"] for task in tasks if task["state"] == "running")


def is_even(cluster: Cluster) -> bool:
    """Return whether every node has its part, and nothing is on the move."""
    found = places(cluster)
    is_whole = len(found) == HOSTS and found.total() == REPLICAS
    return is_whole and max(found.values()) - min(found.values()) <= 1


def one_return(cluster: Cluster, victim: Host) -> dict[str, Any]:
    """Lose a node, let it return under requests, and return what was counted."""
    victim.power_off()
    cluster.wait(
        lambda: places(cluster)[victim.name] == 0 and places(cluster).total() == REPLICAS,
        "all run elsewhere",
        deadline_s=LIMIT_S,
    )
    time.sleep(2.0)
    with clients(cluster) as found:
        victim.boot()
        cluster.start_node(victim)
        cluster.wait_ready(HOSTS)
        began_s = time.monotonic()
        cluster.wait(lambda: is_even(cluster), "the nodes are even", deadline_s=LIMIT_S, poll_s=0.1)
        evened_s = time.monotonic() - began_s
        time.sleep(max(8.0, ASKED_S - evened_s))  # the last containers end
    left = len(cluster.json("cluster", "rebalance")["actions"])
    return {"evened_s": round(evened_s, 1), "left": left, "replicas": places(cluster), **found}


def run(cluster: Cluster, lab: Lab, returns: int, limit_s: float) -> list[dict[str, Any]]:
    """Deploy the service, and lose the last node so many times, as long as there is time."""
    ends_at_s = time.monotonic() + limit_s
    rows: list[dict[str, Any]] = []
    with running(cluster, lab.hosts[:1], lab.hosts):
        cluster.dray("cluster", "rebalance", "--automatic", "on")
        cluster.up(COMPOSE, "--timeout", "120s", limit_s=130.0)
        time.sleep(12.0)  # the leader has noted the nodes that were there
        while len(rows) < returns and time.monotonic() < ends_at_s:
            rows.append(one_return(cluster, lab.hosts[-1]))
    return rows


def measure(returns: int, limit_s: float) -> dict[str, Any]:
    """Return the figures of each return, and all requests together."""
    with Lab.up(HOSTS) as lab, tempfile.TemporaryDirectory() as folder:
        first = lab.hosts[0]
        with EtcdCluster(1, Path(folder), hosts=[first]) as etcd:
            cluster = PatientCluster(lab, etcd)
            cluster.init(first)
            rows = run(cluster, lab, returns, limit_s)
    kinds = ("names", "vip", "held")
    return {
        "asked": sum(row[kind]["asked"] for row in rows for kind in kinds),
        "failed": sum(row[kind]["failed"] for row in rows for kind in kinds),
        "evened_s": [row["evened_s"] for row in rows],
        "returns": rows,
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--returns", type=int, default=3)
    parser.add_argument("--limit-s", type=float, default=240.0, help="begin none after this time")
    given = parser.parse_args()
    print(
        json.dumps(
            {**about("rebalancing"), "figures": measure(given.returns, given.limit_s)}, indent=2
        )
    )


if __name__ == "__main__":
    main()
