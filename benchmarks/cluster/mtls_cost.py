"""Measures what certificates cost: a cluster with them beside one without. Prints JSON.

`python -m benchmarks.cluster.mtls_cost [--turns N] [--idle-s N] [--replicas N]` (as root) measures
both kinds by turns, so that what else the machine does hits both:

- *plan*: 100,000 containers on 500 simulated nodes; see `benchmarks.scheduler.planning`;
- *node*, *scheduler*, *etcd*: memory (PSS) and processor time of each daemon with 20 replicas at
  rest, on two clusters of five hosts of the lab at once. One is in plain text; the other is made by
  `dray init` and `dray join`, so every link of it shows certificates. Both have three managers;
- *deploy*: `dray up` of many replicas on these clusters; see `benchmarks.cluster.deploy`;
- *lost*: a worker's power is cut; see `benchmarks.cluster.failover`.

Figures are medians over turns, or daemons. *ratio* is with certificates to without.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from benchmarks.cluster.deploy import by_dray
from benchmarks.cluster.failover import COMPOSE, next_worker, one_run
from benchmarks.development.lab import memory_bytes
from benchmarks.node.containers.daemon import cpu_s, tree
from benchmarks.scheduler import planning
from benchmarks.support.provenance import about
from benchmarks.support.summaries import beside, shown
from tests.e2e.cluster import Cluster, cluster_on
from tests.e2e.secure_cluster import joined_cluster_on
from tests.lab import Lab
from tests.lab.etcd import EtcdCluster
from tests.support.certificates import Authority

HOSTS: Final = 5
MANAGERS: Final = 3
REPLICAS: Final = 20
SETTLE_S: Final = 5.0
WITHOUT: Final = "without"
WITH: Final = "with"
PLANNED: Final = (500, 100_000, 100)  # nodes, containers and services
LIMIT_S: Final = 300.0
LEASE_TTL_S: Final = 5

Runs = dict[str, list[dict[str, float]]]
"""What was measured, by the kind of cluster."""


@contextlib.contextmanager
def clusters() -> Iterator[dict[str, Cluster]]:
    """Give a cluster of each kind, with a service that has replicas on every host."""
    with (
        Lab.up(HOSTS) as lab,
        EtcdCluster(MANAGERS, lab.directory / "etcd", hosts=lab.hosts[:MANAGERS]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:MANAGERS], lab.hosts) as plain,
        Lab.up(HOSTS) as other,
        joined_cluster_on(other, MANAGERS) as joined,
    ):
        found = {WITHOUT: plain, WITH: joined}
        for cluster in found.values():
            by_dray(cluster, HOSTS)  # what every first deployment does once: images, interfaces
            cluster.up(COMPOSE.format(replicas=REPLICAS), "--timeout", "120s", limit_s=130.0)
        yield found


def daemons(cluster: Cluster) -> dict[str, list[int]]:
    """Return the processes of a cluster by what they are."""
    members = [member.process for member in cluster.etcd.members]
    return {
        "node": [each.pid for each in cluster.nodes.values()],
        "scheduler": [each.pid for each in cluster.schedulers.values()],
        "etcd": [each.pid for each in members if each is not None],
    }


def at_rest(pair: Mapping[str, Cluster], duration_s: float) -> dict[str, Runs]:
    """Return what each daemon of both clusters uses while nothing happens, by what it is."""
    found = {kind: daemons(cluster) for kind, cluster in pair.items()}
    pids = [pid for parts in found.values() for each in parts.values() for pid in each]
    time.sleep(SETTLE_S)
    before, began_s = {pid: used_s(pid) for pid in pids}, time.perf_counter()
    time.sleep(duration_s)
    percent = 100 / (time.perf_counter() - began_s)
    figures = {
        pid: {
            "pss_mib": memory_bytes(tree(pid)) / 2**20,
            "cpu_percent": percent * (used_s(pid) - before[pid]),
        }
        for pid in pids
    }
    return {
        part: {kind: [figures[pid] for pid in parts[part]] for kind, parts in found.items()}
        for part in found[WITH]
    }


def used_s(pid: int) -> float:
    """Return the processor time of a daemon and all that it has started."""
    return sum(map(cpu_s, tree(pid)))


def plan(kind: str, folder: Path) -> dict[str, float]:
    """Plan very many containers."""
    files = Authority(folder).issue("all") if kind == WITH else None
    found = asyncio.run(planning.measure(*PLANNED, LIMIT_S, LEASE_TTL_S, files))
    return {
        "containers_per_s": found["containers_per_s"],
        "scheduler_cpu_us_each": found["cpu_us_per_task"],
        "scheduler_rss_mib": found["rss_bytes"] / 2**20,
    }


def by_turns(what: str, turns: int, run: Callable[[str, int], dict[str, float]]) -> Runs:
    """Measure something of both kinds again and again; neither is always the first."""
    order = [WITHOUT, WITH]
    found: Runs = {kind: [] for kind in order}
    for turn in range(turns):
        for kind in order:
            found[kind].append(run(kind, turn))
            print(json.dumps({what: kind, **shown(found[kind][-1])}), file=sys.stderr, flush=True)
        order.reverse()
    return found


def measure(turns: int, idle_s: float, replicas: int) -> dict[str, Runs]:
    """Return all that was measured."""
    with tempfile.TemporaryDirectory() as folder:
        found = {"plan": by_turns("plan", turns, lambda kind, _: plan(kind, Path(folder)))}
    with clusters() as pair:
        found |= at_rest(pair, idle_s)

        def deploy(kind: str, _turn: int) -> dict[str, float]:
            time.sleep(SETTLE_S)
            return by_dray(pair[kind], replicas)

        def lose(kind: str, turn: int) -> dict[str, float]:
            return one_run(pair[kind], next_worker(pair[kind], turn, REPLICAS), REPLICAS)

        found["deploy"] = by_turns("deploy", turns, deploy)
        found["lost"] = by_turns("lost", turns, lose)
    return found


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--idle-s", type=float, default=60.0)
    parser.add_argument("--replicas", type=int, default=100, help="of each deployment")
    given = parser.parse_args()
    told = about("mtls_cost")
    found = measure(given.turns, given.idle_s, given.replicas)
    each = {
        what: {kind: [shown(run) for run in kinds] for kind, kinds in runs.items()}
        for what, runs in found.items()
    }
    result = {**told, **{what: beside(runs) for what, runs in found.items()}, "each": each}
    print(json.dumps(result, indent=2, allow_nan=False))


if __name__ == "__main__":
    main()
