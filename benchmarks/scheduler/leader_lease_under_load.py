"""Does a leader keep its lease while people ask it for the heaviest things? Prints JSON.

    python -m benchmarks.scheduler.leader_lease_under_load [--tasks 100000] [--seconds 120]
[--callers 2]

One etcd, one `dray scheduler run`, and nodes that speak node.proto and run nothing
(`tests.support.fakes.node`), on one machine. When all tasks run, every kind of call is made at
once, again and again, by a process of its own: a project of 200 MB is applied, a service is scaled
to what only an empty cluster could hold, all tasks are listed, services are explained, changes are
previewed, and everything is watched. Another process looks how often etcd has renewed the lease,
which is lost when no renewal comes within its time. `longest_gap_s` is the longest time between
two; it is exact to `longest_look_s`, the longest time between two looks. Ends with 1 if the leader
has changed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import re
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import psutil

from benchmarks.scheduler.large_projects import project
from benchmarks.scheduler.planning import (
    TASKS_PER_NODE_MAX,
    a_node_info,
    all_ready,
    apply_all,
    projects,
)
from benchmarks.support.provenance import about, etcd_version
from dray.addresses import HostPort
from dray.client import Client, ClientLimits, Write
from dray.errors import DrayError
from dray.model import ProjectSpec
from dray.scheduler.commands.core.rules.checks import REPLICAS_MAX
from dray.views import WatchKind
from tests.lab.etcd import EtcdCluster
from tests.support.fakes.node import running_nodes
from tests.support.servers.scheduler import SchedulerProcess, Schedulers, init_cluster

TASKS_PER_SERVICE: Final = 100
LOOK_S: Final = 0.2
DEADLINE_S: Final = 3_600.0
LARGE: Final = "large"
WATCHED: Final = (WatchKind.SERVICE, WatchKind.TASK, WatchKind.NODE)
RENEWED: Final = re.compile(rb"^etcd_debugging_lease_renewed_total (\S+)$", re.MULTILINE)
Call = Callable[[Client], Awaitable[object]]


# ---- the lease, seen from etcd


def watch_lease(endpoint: str, pipe: Connection) -> None:
    """Note when etcd has renewed a lease, until something comes through the pipe.

    Only the leader's lease is ever renewed. The answer is the times, that of the end, and the
    longest time between two looks.
    """
    seen, times_s = -1.0, list[float]()
    looked_s, longest_s = time.monotonic(), 0.0
    while not pipe.poll(LOOK_S):
        with urllib.request.urlopen(f"http://{endpoint}/metrics", timeout=60.0) as answer:
            found = RENEWED.search(answer.read())
        assert found is not None, "etcd does not count renewals"
        now_s = time.monotonic()
        looked_s, longest_s = now_s, max(longest_s, now_s - looked_s)
        if float(found[1]) != seen:
            seen = float(found[1])
            times_s.append(now_s)
    pipe.send(([*times_s, time.monotonic()], longest_s))


# ---- the calls


def running_projects(tasks: int) -> list[ProjectSpec]:
    """Return what runs before."""
    return projects(tasks, max(1, tasks // TASKS_PER_SERVICE))


def heavy_calls(asked: Sequence[ProjectSpec], services: int, tasks: int) -> dict[str, Call]:
    """Return one call of each kind; `asked` is what runs already, so many tasks."""
    first = asked[0].services[0]
    most = min(node_count(tasks) * TASKS_PER_NODE_MAX, REPLICAS_MAX)
    numbers = iter(range(1, 1_000_000))
    grown = replace(first, mode=replace(first.mode, replicas=most))
    preview = replace(asked[0], services=(grown, *asked[0].services[1:]))

    async def up(client: Client) -> None:
        """Apply a large project, with another image each time."""
        await client.apply_project(project(LARGE, services, 100_000, f"web:{next(numbers)}"))

    async def scale(client: Client) -> None:
        """Ask for far more than there is room for, and take it back."""
        for replicas in (most, first.mode.replicas):
            await client.scale_services(asked[0].name, {first.name: replicas})

    async def explain(client: Client) -> None:
        await client.explain_service(asked[0].name, first.name)

    async def watch(client: Client) -> None:
        """Read everything that there is, once."""
        async for reply in client.watch(WATCHED):
            if reply.is_complete:
                return

    return {
        "up": up,
        "scale": scale,
        "ps, all tasks": lambda client: client.list_tasks(),
        "explain": explain,
        "preview": lambda client: client.apply_project(preview, Write(dry_run=True)),
        "watch": watch,
        "status": lambda client: client.get_status(),
    }


async def call_for(
    hosts: Sequence[HostPort], call: Call, callers: int, seconds: float
) -> dict[str, Any]:
    """Have so many callers make a call again and again; return what came of it."""
    times_s: list[float] = []
    refused: Counter[str] = Counter()
    end_s = time.monotonic() + seconds

    async def caller() -> None:
        limits = ClientLimits(call_s=600.0, attempt_s=300.0)
        async with Client(hosts, limits=limits) as client:
            while (start_s := time.monotonic()) < end_s:
                try:
                    await call(client)
                except DrayError as error:
                    refused[f"{type(error).__name__}: {error.message[:100]}"] += 1
                    await asyncio.sleep(LOOK_S)
                else:
                    times_s.append(time.monotonic() - start_s)

    async with asyncio.TaskGroup() as group:
        for _ in range(callers):
            group.create_task(caller())
    return {
        "answered": len(times_s),
        "longest_s": round(max(times_s, default=0.0), 2),
        "refused": dict(refused),
    }


def make_calls(
    name: str, hosts: Sequence[HostPort], given: argparse.Namespace, pipe: Connection
) -> None:
    """Make one kind of call in this process, and send what came of it."""
    call = heavy_calls(running_projects(given.tasks), given.services, given.tasks)[name]
    pipe.send(asyncio.run(call_for(hosts, call, given.callers, given.seconds)))


# ---- the run


def node_count(tasks: int) -> int:
    """Return how many nodes hold so many tasks, with a little room."""
    return tasks // (TASKS_PER_NODE_MAX - 8) + 2


async def measure(given: argparse.Namespace) -> dict[str, Any]:
    """Fill a cluster, make the calls, and return the figures."""
    nodes = node_count(given.tasks)
    asked = running_projects(given.tasks)
    with (
        tempfile.TemporaryDirectory(prefix="dray-lease-") as folder,
        EtcdCluster(1, Path(folder)) as etcd,
    ):
        init_cluster(etcd, "--range", "10.0.0.0/9")
        with Schedulers(etcd, Path(folder), 1, lease_ttl_s=given.lease_ttl_s) as schedulers:
            scheduler = schedulers.leader(deadline_s=120.0)
            infos = [a_node_info(number) for number in range(1, nodes + 1)]
            async with running_nodes(infos, schedulers.addresses, channels_each=8) as sims:
                async with Client(schedulers.addresses) as client:
                    await all_ready(client, nodes)
                    await apply_all(client, asked)
                async with asyncio.timeout(DEADLINE_S):
                    while sum(len(sim.tasks) for sim in sims) < given.tasks:
                        await asyncio.sleep(LOOK_S)
                print(f"{given.tasks} tasks run on {nodes} nodes", file=sys.stderr)
                kept_before = len(scheduler.told("lease kept while the scheduler is busy"))
                kinds = list(heavy_calls(asked, given.services, given.tasks))
                called, seen = await asyncio.to_thread(
                    _called, kinds, etcd.members[0].endpoint, schedulers.addresses, given
                )
                return {
                    "nodes": nodes,
                    **_lease(*seen),
                    "kept_by_its_thread": len(
                        scheduler.told("lease kept while the scheduler is busy")
                    )
                    - kept_before,
                    "calls": called,
                    **_scheduler(scheduler),
                }


def _called(
    kinds: Sequence[str], endpoint: str, hosts: Sequence[HostPort], given: argparse.Namespace
) -> tuple[dict[str, Any], tuple[list[float], float]]:
    """Watch the lease while other processes make the calls; return what they say."""
    context = multiprocessing.get_context("spawn")
    processes = []

    def begin(target: Callable[..., None], *arguments: object) -> Connection:
        ours, theirs = context.Pipe()
        processes.append(context.Process(target=target, args=(*arguments, theirs)))
        processes[-1].start()
        theirs.close()  # or one that dies is waited for for ever
        return ours

    try:
        watcher = begin(watch_lease, endpoint)
        pipes = {name: begin(make_calls, name, hosts, given) for name in kinds}
        called = {name: pipe.recv() for name, pipe in pipes.items()}
        watcher.send(None)
        return called, watcher.recv()
    finally:
        for process in processes:
            process.terminate()
            process.join()


def _lease(times_s: list[float], longest_look_s: float) -> dict[str, Any]:
    gaps_s = sorted(after - before for before, after in pairwise(times_s))
    return {
        "renewals": len(times_s) - 2,
        "median_gap_s": round(gaps_s[len(gaps_s) // 2], 2),
        "longest_gap_s": round(gaps_s[-1], 2),
        "longest_look_s": round(longest_look_s, 2),
    }


def _scheduler(scheduler: SchedulerProcess) -> dict[str, Any]:
    rounds = scheduler.told("round")
    return {
        "longest_round_s": max((line["duration_ms"] for line in rounds), default=0) / 1000,
        "terms": len(scheduler.told("leading")),
        "rss_bytes": psutil.Process(scheduler.running().pid).memory_info().rss,
    }


def main() -> int:
    """Measure, and print the figures as JSON."""
    parser = argparse.ArgumentParser(prog="benchmarks.scheduler.leader_lease_under_load")
    parser.add_argument("--tasks", type=int, default=100_000, help="that run before")
    parser.add_argument("--seconds", type=float, default=120.0, help="of calls")
    parser.add_argument("--callers", type=int, default=2, help="of each kind of call")
    parser.add_argument(
        "--services", type=int, default=2_000, help="of the applied project, 100 kB each"
    )
    parser.add_argument("--lease-ttl-s", type=int, default=5, help="as schedulers have it")
    given = parser.parse_args()
    told = about("leader_lease")
    figures = asyncio.run(measure(given))
    shown = {
        **told,
        "etcd": etcd_version(),
        "tasks": given.tasks,
        "services_applied": given.services,
        "lease_ttl_s": given.lease_ttl_s,
        **figures,
        "load_after": round(os.getloadavg()[0], 2),
    }
    print(json.dumps(shown, indent=2))
    return int(figures["terms"] != 1)


if __name__ == "__main__":
    sys.exit(main())
