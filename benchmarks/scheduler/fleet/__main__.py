"""Measures real managers with real and simulated nodes, at 50 and at 500 nodes. Needs root.

    python -m benchmarks.scheduler.fleet [--nodes 50,500] [--real 50] [--only leader,zone]
        [--into FILE]
    python -m benchmarks.scheduler.fleet --nodes 500 --real 5 --gossip
    python -m benchmarks.scheduler.fleet --real 5 --replicas 0 --only leader --leader-changes 5
    python -m benchmarks.scheduler.fleet --table FILE

Three managers run etcd and a scheduler as `dray init` sets them up. A real node is the production
daemon with a fake container runtime, in its own network namespace. A simulated node has the
daemon's session and certificate renewal, but no DNS or network. It takes part in gossip only with
`--gossip`; every real node then handles all tasks' endpoints, so two cores hold few of them.

Every node gets 40 tasks: those of one large service, and the rest from services of 20 replicas.
With `--replicas 0` there is no large service, so a node runs as many services at every size.
Each size runs in private network and process namespaces.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.scheduler.fleet.cluster import ZONES, Cluster
from benchmarks.scheduler.fleet.hosts import Cgroup, set_up_router
from benchmarks.scheduler.fleet.results_table import TITLES, render_table
from benchmarks.scheduler.fleet.scenarios import (
    REPLICAS_PER_SERVICE,
    ROLLOUT_REPLICAS,
    TASKS_PER_NODE,
    Run,
)
from benchmarks.support.provenance import about, etcd_version

ALWAYS = ("join", "start", "deploy")  # the other scenarios need these
WEIGHT = 4  # against each other session on the machine
UNSHARE = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")


def parse_arguments() -> argparse.Namespace:
    """Return the options."""
    parser = argparse.ArgumentParser(
        prog="benchmarks.scheduler.fleet", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--nodes", default="50,500", help="sizes of the cluster")
    parser.add_argument("--real", type=int, default=50, help="how many nodes are real daemons")
    parser.add_argument("--gossip", action="store_true", help="simulated nodes gossip too")
    parser.add_argument("--replicas", type=int, default=ROLLOUT_REPLICAS, help="in the rollout")
    parser.add_argument("--tasks", type=int, default=TASKS_PER_NODE, help="of each node")
    parser.add_argument("--leader-changes", type=int, default=1, help="the median is reported")
    parser.add_argument("--only", default=",".join(TITLES), help="scenarios (default: %(default)s)")
    parser.add_argument("--timeout-s", type=float, default=600.0, help="of each scenario")
    parser.add_argument("--into", type=Path, help="add each result to this file as it comes")
    parser.add_argument("--logs", type=Path, help="keep the daemons' logs in this directory")
    parser.add_argument("--table", type=Path, help="only print a result file as Markdown")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.sizes = [int(size) for size in options.nodes.split(",")]
    if unknown := set(options.only.split(",")) - TITLES.keys():
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    if not ZONES <= options.real <= min(250, *options.sizes):
        parser.error(f"--real must be from {ZONES} to 250, and at most --nodes")
    if options.replicas < 0 or options.replicas % REPLICAS_PER_SERVICE:
        parser.error(f"--replicas must be a multiple of {REPLICAS_PER_SERVICE}")
    if not options.replicas and "rollout" in options.only:
        parser.error("--replicas 0 leaves nothing to update: choose scenarios with --only")
    if options.leader_changes < 1:
        parser.error("--leader-changes must be positive")
    return options


async def run_scenarios(options, size: int, disk: str, memory: str, group: str) -> None:
    """Run one cluster, and print a line of JSON after each scenario."""
    assert os.getpid() == 1, "this changes the routes of its network namespace"
    set_up_router()
    cluster = Cluster(
        options.real,
        size,
        Path(disk),
        Path(memory),
        Cgroup(Path(group)),
        has_full_gossip=options.gossip,
    )
    await cluster.create()
    run = Run(cluster, options.timeout_s, options.replicas, options.tasks)
    async with cluster.client:
        for scenario in TITLES:
            if scenario in (*ALWAYS, *options.only.split(",")):
                count = options.leader_changes if scenario == "leader" else 1
                figures = await run.measure_median(scenario, count)
                print(json.dumps({scenario: figures}), flush=True)
                if not figures["finished"]:
                    sys.exit(f"{scenario} did not finish in {options.timeout_s:g} s")


def measure_size(options, size: int):
    """Run one cluster in private namespaces, and yield each scenario's figures."""
    group = Cgroup.get_root().create_child(f"dray-fleet-{os.getpid()}", WEIGHT)
    with (
        tempfile.TemporaryDirectory(prefix="dray-fleet-") as disk,
        tempfile.TemporaryDirectory(prefix="dray-fleet-", dir="/dev/shm") as memory,
    ):
        inside = json.dumps([size, disk, memory, str(group.path)])
        command = [
            sys.executable,
            "-m",
            "benchmarks.scheduler.fleet",
            *sys.argv[1:],
            "--inside",
            inside,
        ]
        process = subprocess.Popen([*UNSHARE, *command], stdout=subprocess.PIPE)
        try:
            yield from map(json.loads, process.stdout)
            if process.wait():
                sys.exit(f"the run with {size} nodes failed")
        finally:
            process.kill()
            process.wait()
            group.remove()
            if options.logs:
                (options.logs / str(size)).mkdir(parents=True, exist_ok=True)
                for log in Path(memory).glob("*/*.log"):
                    shutil.copy(log, options.logs / str(size) / f"{log.parent.name}-{log.name}")


def name_run(options, size: int) -> str:
    """Return the name of a run in the results."""
    name = f"{size} nodes, {options.real} of them real"
    if not options.replicas:
        name += ", only small services"
    elif options.replicas != ROLLOUT_REPLICAS:
        name += f", {options.replicas} replicas in the rollout"
    if options.tasks != TASKS_PER_NODE:
        name += f", {options.tasks} tasks each"
    return f"{name}, all in gossip" if options.gossip else name


def main() -> None:
    """Measure, and print the results as JSON."""
    options = parse_arguments()
    if options.table:
        print(render_table(json.loads(options.table.read_text())))
        return
    if options.inside:
        asyncio.run(run_scenarios(options, *json.loads(options.inside)))
        return
    has_earlier = options.into and options.into.exists()
    results = json.loads(options.into.read_text()) if has_earlier else {"runs": {}}
    origin = {**about("fleet"), "etcd": etcd_version()}
    for size in options.sizes:
        scenarios = {}
        results["runs"][name_run(options, size)] = {**origin, "scenarios": scenarios}
        for figures in measure_size(options, size):
            print(size, json.dumps(figures), file=sys.stderr, flush=True)
            scenarios |= figures
            if options.into:
                options.into.write_text(json.dumps(results, indent=2) + "\n")
    print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
