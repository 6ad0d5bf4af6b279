"""Measures commands on a very large project, and on very many. Prints JSON.

    python -m benchmarks.scheduler.large_projects [--services 2000] [--projects 500]
        [--environment-bytes 100000]

One etcd with its default quota, one `dray scheduler run`, and nodes that speak node.proto and run
nothing (`tests.support.fakes.node`), on one machine. First one project of so many services with so
much environment each is applied, listed, explained, changed and removed; then so many projects of
eight services, each with ten times the usual 2 kB of environment, by the same calls as `dray`
makes. Memory is the scheduler's resident set, the largest that was seen.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import psutil

from benchmarks.scheduler.planning import a_node_info, all_ready
from benchmarks.support.provenance import about, etcd_version
from dray.client import Client, ClientLimits
from dray.model import EnvVar, ProjectSpec, ServiceSpec
from tests.lab.etcd import EtcdCluster
from tests.support.builders import a_service
from tests.support.fakes.node import SimNode, running_nodes
from tests.support.servers.scheduler import SchedulerProcess, Schedulers, init_cluster

NODES: Final = 10
SERVICES_PER_PROJECT: Final = 8
USUAL_BYTES: Final = 20_000  # ten times the environment of a usual service
VARIABLE_BYTES: Final = 1_000
DEADLINE_S: Final = 900.0
POLL_S: Final = 0.1
LOOK_S: Final = 0.2


@dataclass
class Cluster:
    """What is measured: a scheduler, and what its nodes run."""

    client: Client
    scheduler: SchedulerProcess
    sims: list[SimNode]
    rss_bytes_max: int = 0
    times_s: dict[str, float] = field(default_factory=dict)

    async def timed(self, name: str, call: Awaitable[Any]) -> Any:
        """Wait for a call, and note the seconds."""
        start_s = time.monotonic()
        reply = await call
        self.times_s[name] = round(time.monotonic() - start_s, 2)
        print(f"{name}: {self.times_s[name]} s", file=sys.stderr)
        return reply

    async def wait_until_running(self, tasks: int) -> None:
        """Wait until nodes run so many tasks."""
        async with asyncio.timeout(DEADLINE_S):
            while sum(len(sim.tasks) for sim in self.sims) != tasks:
                await asyncio.sleep(POLL_S)

    async def until_gone(self, *projects: str) -> None:
        """Wait until projects are removed for good."""
        async with asyncio.timeout(DEADLINE_S):
            while {each.name for each in (await self.client.list_projects()).projects} & {
                *projects
            }:
                await asyncio.sleep(POLL_S)

    async def look_at_memory(self) -> None:
        """Remember the scheduler's largest resident set."""
        process = psutil.Process(self.scheduler.running().pid)
        while True:
            self.rss_bytes_max = max(self.rss_bytes_max, process.memory_info().rss)
            await asyncio.sleep(LOOK_S)


def service(number: int, environment_bytes: int, image: str = "web:1") -> ServiceSpec:
    """Return a service whose environment is like no other's."""
    count = max(1, environment_bytes // VARIABLE_BYTES)
    variables = tuple(
        EnvVar(f"VALUE_{index:04}", f"{number:08}".ljust(environment_bytes // count - 20, "x"))
        for index in range(count)
    )
    made = a_service(f"s{number:04}", image=image)
    container = replace(made.task.container, environment=variables)
    return replace(made, task=replace(made.task, container=container))


def project(name: str, services: int, environment_bytes: int, image: str = "web:1") -> ProjectSpec:
    """Return a project of such services."""
    made = (service(number, environment_bytes, image) for number in range(services))
    return ProjectSpec(name, tuple(made))


@asynccontextmanager
async def running_cluster() -> AsyncIterator[Cluster]:
    """Run etcd, a scheduler and the nodes."""
    with (
        tempfile.TemporaryDirectory(prefix="dray-sizes-") as folder,
        EtcdCluster(1, Path(folder)) as etcd,
    ):
        init_cluster(etcd)
        with Schedulers(etcd, Path(folder), 1) as schedulers:
            scheduler = schedulers.leader()
            infos = [a_node_info(number) for number in range(1, NODES + 1)]
            limits = ClientLimits(call_s=120.0, attempt_s=60.0)
            async with (
                running_nodes(infos, schedulers.addresses, channels_each=8) as sims,
                Client(schedulers.addresses, limits=limits) as client,
            ):
                await all_ready(client, NODES)
                cluster = Cluster(client, scheduler, sims)
                looking = asyncio.create_task(cluster.look_at_memory())
                try:
                    yield cluster
                finally:
                    looking.cancel()
                    with contextlib.suppress(asyncio.CancelledError):
                        await looking


async def commands(
    cluster: Cluster, names: list[str], made: Callable[[str, str], ProjectSpec]
) -> None:
    """Measure what people do to projects; `made` gives one by its name and image."""
    client = cluster.client
    tasks = sum(len(made(name, "web:1").services) for name in names)

    async def each(call: Callable[[str], Awaitable[Any]]) -> None:
        for name in names:
            await call(name)

    await cluster.timed("up", each(lambda name: client.apply_project(made(name, "web:1"))))
    await cluster.timed("up: all tasks told", cluster.wait_until_running(tasks))
    await cluster.timed("up, unchanged", client.apply_project(made(names[0], "web:1")))
    await cluster.timed("ps, one project", client.list_tasks(names[0]))
    await cluster.timed("ls", client.list_projects())
    await cluster.timed("explain", client.explain_service(names[0], "s0001"))
    await cluster.timed("scale, one service", client.scale_services(names[0], {"s0001": 2}))
    await cluster.timed("up, new image", client.apply_project(made(names[0], "web:2")))
    await cluster.timed("down, one project", client.remove_project(names[0]))
    await cluster.timed("down: it is gone", cluster.until_gone(names[0]))
    if len(names) > 1:
        await cluster.timed("down, all others", _down(cluster, names[1:]))


async def _down(cluster: Cluster, names: list[str]) -> None:
    for name in names:
        await cluster.client.remove_project(name)
    await cluster.until_gone(*names)


async def measure(names: list[str], made: Callable[[str, str], ProjectSpec]) -> dict[str, Any]:
    """Return the figures of one cluster."""
    async with running_cluster() as cluster:
        await commands(cluster, names, made)
        return {
            "seconds": cluster.times_s,
            "scheduler_rss_bytes_max": cluster.rss_bytes_max,
            "terms": len(cluster.scheduler.told("leading")),
        }


def main() -> None:
    """Measure, and print the figures as JSON."""
    parser = argparse.ArgumentParser(prog="benchmarks.scheduler.large_projects")
    parser.add_argument("--services", type=int, default=2_000, help="of the large project")
    parser.add_argument("--environment-bytes", type=int, default=100_000, help="of each of them")
    parser.add_argument(
        "--projects", type=int, default=500, help="of the many; 0: only the large one"
    )
    given = parser.parse_args()
    told = about("large_projects")
    large = asyncio.run(
        measure(
            ["large"],
            lambda name, image: project(name, given.services, given.environment_bytes, image),
        )
    )
    shown = {
        **told,
        "etcd": etcd_version(),
        "services": given.services,
        "environment_bytes": given.environment_bytes,
        "one project": large,
    }
    if given.projects:
        names = [f"p{number:03}" for number in range(given.projects)]
        shown["projects"] = given.projects
        shown["many projects"] = asyncio.run(
            measure(
                names, lambda name, image: project(name, SERVICES_PER_PROJECT, USUAL_BYTES, image)
            )
        )
    shown["load_after"] = round(os.getloadavg()[0], 2)
    print(json.dumps(shown, indent=2))


if __name__ == "__main__":
    main()
