"""Replays measured memory usage through the real planner, and counts the time over memory.

    python -m benchmarks.scheduler.placement.memory_usage_replay TRACE [--nodes 7,6] [--orders 50]

TRACE is a CSV file, which may be gzipped, with the columns job, day, minute and memory, in per cent
of a machine and every five minutes. The jobs that have all samples are deployed at the start, in a
random order and before anything is measured, on nodes of 200 %. The first day is not counted.
Each job is a project, except with `--policy "dray, projects"`, where a project has two to six. The
share of projects on one node counts those whose peak fits on one.

A node counts as over its memory for a whole sample if it is when the sample begins, although dray
moves a task within that time. Nothing is killed, and a moved task uses as much as before.
Means over five minutes hide short peaks. With services that cannot move, a few unlucky orders
dominate the mean, so use many. Google's cluster-data of May 2011 is a suitable trace.
"""

from __future__ import annotations

import argparse
import csv
import gzip
import json
import random
import sys
from collections import defaultdict
from pathlib import Path
from statistics import fmean

from benchmarks.support.provenance import about
from dray.cluster.memory import GIB, free_memory_min
from dray.model import RebalanceMode, ResourceReservations, ServiceExtensions
from tests.support.builders import a_service
from tests.support.clusters.resource_usage import UsageCluster

NODE_BYTES = 16 * GIB
SAMPLE_S = 300
SAMPLES_PER_DAY = 86_400 // SAMPLE_S
SLACK = 0.46  # of limits set by hand, in Google's paper on Autopilot


def read_trace(path):
    """Return the bytes that each complete job uses in each sample."""
    jobs = defaultdict(dict)
    with (gzip.open if path.suffix == ".gz" else open)(path, "rt") as file:
        for row in csv.DictReader(file):
            size = int(float(row["memory"]) / 200 * NODE_BYTES)
            jobs[row["job"]][int(row["day"]), int(row["minute"])] = size
    length = max(map(len, jobs.values()))
    return [[job[at] for at in sorted(job)] for job in jobs.values() if len(job) == length]


def group_into_projects(jobs):
    """Return the numbers of the jobs of each project, which has two to six."""
    generator, left, projects = random.Random(jobs[0][0]), list(range(len(jobs))), []
    while left:
        size = generator.choice([n for n in range(2, 7) if len(left) - n != 1])
        projects.append(left[:size])
        del left[:size]
    return projects


def replay(jobs, node_count, fixed_count=0, projects=None):
    """Run dray without reservations; some of the services have `rebalance: off`."""
    cluster = UsageCluster(*[NODE_BYTES] * node_count)
    fixed = random.Random(jobs[0][0]).sample(range(len(jobs)), fixed_count)
    modes = [RebalanceMode.OFF if n in fixed else None for n in range(len(jobs))]
    specs = [a_service(f"s{n}", dray=ServiceExtensions(rebalance=m)) for n, m in enumerate(modes)]
    projects = projects or [[n] for n in range(len(jobs))]
    for number, members in enumerate(projects):
        cluster.deploy(*(specs[n] for n in members), project=f"p{number}")
    peaks = [max(map(sum, zip(*(jobs[n] for n in members), strict=True))) for members in projects]
    fitting = [members for members, peak in zip(projects, peaks, strict=True) if peak <= NODE_BYTES]
    over, together = [], []
    for sample in zip(*jobs, strict=True):
        cluster.used = {f"s{n}": size for n, size in enumerate(sample)}
        sizes = [cluster.measure(n + 1) for n in range(node_count)]
        over.append(fmean(size > NODE_BYTES for size in sizes))
        nodes = {t.slot.service: n for n in range(node_count) for t in cluster.list_tasks(n + 1)}
        together.append(fmean(len({nodes[f"s{n}"] for n in members}) == 1 for members in fitting))
        # Pressure takes two readings. Without any, one reading gives the same result sooner.
        is_calm = max(sizes) <= NODE_BYTES - free_memory_min(NODE_BYTES)
        cluster.run(SAMPLE_S, SAMPLE_S if is_calm else SAMPLE_S // 2)
    service_days = len(jobs) * len(over) / SAMPLES_PER_DAY
    return {
        "over_percent": 100 * fmean(over[SAMPLES_PER_DAY:]),
        "on_one_node_percent": 100 * fmean(together[SAMPLES_PER_DAY:]),
        "on_one_node_at_end_percent": 100 * together[-1],
        "moves_per_service_week": 7 * len(cluster.moves) / service_days,
        "writes_per_service_day": cluster.write_count / service_days,
    }


def place_by_reservations(jobs, node_count, reserve):
    """Let the planner pack reservations, with no measurements and no moves."""
    cluster = UsageCluster(*[NODE_BYTES] * node_count)
    sizes = [ResourceReservations(1, reserve(job)) for job in jobs]
    cluster.deploy(*(a_service(f"s{n}", reservations=size) for n, size in enumerate(sizes)))
    nodes = [cluster.list_tasks(number + 1) for number in range(node_count)]
    result = judge([[jobs[int(task.slot.service[1:])] for task in tasks] for tasks in nodes])
    return result | {"pending_services": len(jobs) - sum(map(len, nodes))}


def judge(nodes):
    """Return the result of a placement that never changes."""
    counted = [[job[SAMPLES_PER_DAY:] for job in jobs] for jobs in nodes if jobs]
    shares = (fmean(sum(at) > NODE_BYTES for at in zip(*jobs, strict=True)) for jobs in counted)
    return {"over_percent": 100 * sum(shares) / len(nodes)}


POLICIES = {
    "dray": replay,
    "dray, projects": lambda jobs, n: replay(jobs, n, projects=group_into_projects(jobs)),
    "dray, a third cannot move": lambda jobs, n: replay(jobs, n, round(len(jobs) / 3)),
    "tasks weigh nothing": lambda jobs, n: place_by_reservations(jobs, n, lambda _: 1),
    "spread by count": lambda jobs, n: judge([jobs[first::n] for first in range(n)]),
    "reserved with 46 % slack": lambda jobs, n: place_by_reservations(
        jobs, n, lambda job: int(fmean(job[:SAMPLES_PER_DAY]) / (1 - SLACK))
    ),
}


def main():
    """Print the mean result of each policy as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--nodes", default="7,6")
    parser.add_argument("--orders", type=int, default=50)
    parser.add_argument("--policy", action="append", choices=POLICIES, help="default: all")
    arguments = parser.parse_args()
    origin, jobs = about("placement.replay"), read_trace(arguments.trace)
    orders = [random.Random(seed).sample(jobs, len(jobs)) for seed in range(arguments.orders)]
    rows = []
    for node_count in map(int, arguments.nodes.split(",")):
        for name in arguments.policy or POLICIES:
            results = [POLICIES[name](order, node_count) for order in orders]
            means = {key: round(fmean(item[key] for item in results), 4) for key in results[0]}
            rows.append({"nodes": node_count, "policy": name, **means})
            print(rows[-1], file=sys.stderr)
    print(json.dumps({**origin, "jobs": len(jobs), "results": rows}, indent=1))


if __name__ == "__main__":
    main()
