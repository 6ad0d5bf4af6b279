"""Measures whether `dray cluster risks` is true, how fast it is, and whether it delays planning.

    python -m benchmarks.scheduler.risk_predictions accuracy [--clusters N] [--first-seed N]
    python -m benchmarks.scheduler.risk_predictions speed [--nodes N] [--tasks N] [--services N]
        [--full FRACTION]

`accuracy` cuts the power of each node and zone of simulated clusters. `speed` runs one etcd, one
scheduler and nodes that only speak the protocol, in three zones. It scales a service repeatedly,
with and without a running prediction, and times each change until a node has its task.

The simulation has no images, replicated volumes or host names. The rules for races after a
preemption came from misses on seeds 16, 243 and 453, so other seeds may show another such race.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path

from benchmarks.scheduler.planning import GIB, a_node_info, all_ready, an_etcd, apply_all, projects
from benchmarks.support.provenance import about
from dray.client import Client, ClientLimits
from dray.model import NodeCapacity, ProjectSpec
from tests.simulation.scheduler.risk_predictions import compare_losses
from tests.support.builders import a_service
from tests.support.fakes.node import running_nodes
from tests.support.servers.scheduler import Schedulers, init_cluster

REPEATS = 5


def measure_accuracy(seeds):
    """Return the counts of all clusters, and print each wrong prediction."""
    counts = Counter()
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        for result in pool.map(compare_losses, seeds):
            counts.update(result.counts)
            for error in result.errors:
                print(error, file=sys.stderr, flush=True)
    return dict(sorted(counts.items()))


async def measure_speed(given):
    """Start the cluster, and return its times."""
    cpu_millis = round(100 * given.tasks / given.nodes / given.full)
    capacity = NodeCapacity(cpu_millis, 512 * GIB, tasks_max=508)
    infos = [
        replace(a_node_info(n + 1), capacity=capacity, labels=(("zone", "abc"[n % 3]),))
        for n in range(given.nodes)
    ]
    with tempfile.TemporaryDirectory() as directory, an_etcd(Path(directory), None) as etcd:
        init_cluster(etcd, "--range", "10.0.0.0/9")
        with Schedulers(etcd, Path(directory), 1, lease_ttl_s=30) as schedulers:
            schedulers.leader()
            async with (
                running_nodes(infos, schedulers.addresses, channels_each=8) as nodes,
                Client(schedulers.addresses, limits=ClientLimits(120.0, 60.0)) as client,
            ):
                await all_ready(client, given.nodes)
                probe = ProjectSpec("probe", services=(a_service(replicas=10),))
                await apply_all(client, [*projects(given.tasks, given.services), probe])
                await _wait_for_tasks(nodes, given.tasks + 10)
                await asyncio.sleep(10)
                return await _time_predictions(client, nodes, given.tasks)


async def _wait_for_tasks(nodes, count):
    async with asyncio.timeout(300):
        while sum(len(node.tasks) for node in nodes) < count:
            await asyncio.sleep(0.002)


async def _time_call(call):
    start_s = time.monotonic()
    return await call, time.monotonic() - start_s


async def _time_predictions(client, nodes, tasks):
    replicas = itertools.count(11)

    async def scale():
        count = next(replicas)
        await client.scale_services("probe", {"web": count})
        await _wait_for_tasks(nodes, tasks + count)

    async def scale_during(call, name):
        running = asyncio.create_task(_time_call(call))
        while not (await asyncio.wait({running}, timeout=0.5))[0]:
            times_s[f"change_{name}"].append((await _time_call(scale()))[1])
            await asyncio.sleep(0.1)
            times_s[f"round_{name}"].append((await client.get_status()).last_round.duration_s)
        return running.result()

    times_s = defaultdict(list)
    for _ in range(REPEATS):
        await scale_during(asyncio.sleep(6), "alone")
        reply, duration_s = await scale_during(client.list_risks(), "during_risks")
        times_s["risks"].append(duration_s)
        times_s["status_line"].append((await _time_call(client.list_risks(is_quick=True)))[1])
    return {"rows": Counter(risk.severity for risk in reply.risks)} | {
        f"{name}_ms": {
            "count": len(values),
            "median": round(1000 * statistics.median(values)),
            "max": round(1000 * max(values)),
        }
        for name, values in sorted(times_s.items())
    }


def main():
    """Print the figures as JSON; exit with 1 if an outage was missed."""
    parser = argparse.ArgumentParser(prog="benchmarks.scheduler.risk_predictions")
    parser.add_argument("what", choices=("accuracy", "speed"))
    parser.add_argument("--clusters", type=int, default=1_000)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--nodes", type=int, default=500)
    parser.add_argument("--tasks", type=int, default=20_000)
    parser.add_argument("--services", type=int, default=1_000)
    parser.add_argument("--full", type=float, default=0.8, help="the reserved share of all CPUs")
    given, figures = parser.parse_args(), about("risk_predictions")
    if given.what == "speed":
        figures |= asyncio.run(measure_speed(given))
    else:
        figures |= measure_accuracy(range(given.first_seed, given.first_seed + given.clusters))
    print(json.dumps(figures, indent=2))
    sys.exit(any(map(figures.get, ("node missed outages", "zone missed outages", "broken runs"))))


if __name__ == "__main__":
    main()
