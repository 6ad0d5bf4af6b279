"""Measures what continuous replication costs two pools: bytes, flushes, transactions and CPU time.

Each scenario runs once without and once with replication, on the nodes' own code without a leader.

- `site`: one order a second, which is a row in PostgreSQL and a small file in a second volume.
- `site_many_files`: the same with ten times as many files in that volume.
- `quiet`: volumes that each get one flushed line a second.

The counters are those of the pools' loop devices and the CPU time is that of this process and its
helpers, so other load hardly changes them. They lack the outer file system's journal, the kernel's
threads and the leader's checks.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.storage.pool_commit_rate import (
    create_database,
    read_disk_counters,
    run_postgres_tool,
    serve,
)
from benchmarks.storage.pool_layouts import run
from benchmarks.support.provenance import about
from dray.cluster.replication import ReplicaAction, StandingGrant
from dray.data.replication import DEFAULT_INTERVAL_S
from dray.node.volumes.pool import btrfs
from tests.integration.runtime.pool_node import DB, MIB, Node, a_volume, find_device, open_node
from tests.integration.runtime.pool_pair import a_grant, replicate

UPLOADS: Final = a_volume("uploads")
POOL_BYTES: Final = 4096 * MIB
WARM_UP_S: Final = 16  # the first rounds are larger, and their interval has not settled
FILE_BYTES: Final = 3000
Write = Callable[[], None]


def read_counters(nodes: Sequence[Node]) -> dict[str, float]:
    """Return the totals of some pools, and the CPU time so far."""
    disks = [read_disk_counters(node.pool.root) for node in nodes]
    supers = [run("btrfs", "inspect-internal", "dump-super", find_device(n.pool)) for n in nodes]
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return {
        "bytes": sum(sectors * 512 for sectors, _ in disks),
        "flushes": sum(flushes for _, flushes in disks),
        "transactions": sum(int(re.findall(r"\ngeneration\s+(\d+)", text)[0]) for text in supers),
        "cpu_s": sum(usage.ru_utime + usage.ru_stime for usage in usages),
    }


async def write_for(writes: Sequence[Write], duration_s: int) -> None:
    """Call each function once a second, at evenly spread times."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    for number in range(duration_s * len(writes)):
        await asyncio.to_thread(writes[number % len(writes)])
        await asyncio.sleep(began_s + (number + 1) / len(writes) - loop.time())


async def count(nodes: Sequence[Node], writes: Sequence[Write], seconds: int) -> dict[str, float]:
    """Return by how much the counters rise while the functions write."""
    before = await asyncio.to_thread(read_counters, nodes)
    await write_for(writes, seconds)
    after = await asyncio.to_thread(read_counters, nodes)
    return {key: after[key] - before[key] for key in after}


def describe_rates(counts: dict[str, float], seconds: int) -> dict[str, float]:
    """Return counts in the units of the manual."""
    return {
        "gb_per_day": round(counts["bytes"] / seconds * 86_400 / 1e9, 1),
        "flushes_per_s": round(counts["flushes"] / seconds, 1),
        "cpu_percent": round(counts["cpu_s"] / seconds * 100, 1),
    }


async def compare(
    nodes: tuple[Node, Node], grants: Sequence[StandingGrant], writes: Sequence[Write], seconds: int
) -> dict[str, Any]:
    """Return the cost of some writes without and with replication, and that of one round."""
    await asyncio.to_thread(btrfs.sync, nodes[0].pool.root)
    alone = await count(nodes, writes, seconds)
    grants = [replace(grant, interval_s=DEFAULT_INTERVAL_S) for grant in grants]
    async with replicate(*nodes, grants) as (sender, receiver):
        await write_for(writes, WARM_UP_S)
        began_s = nodes[0].clock.monotonic_s()
        replicated = await count(nodes, writes, seconds)
    taken_s = {c.snapshot_id: at_s for at_s, c in sender.list_executed(ReplicaAction.SNAPSHOT)}
    replica_s: dict[str, float] = {}
    losses_s = []
    for stored_s, command in receiver.list_executed(ReplicaAction.RECEIVE):
        name = command.volumes[0].spec.name
        if stored_s >= began_s:
            losses_s.append(stored_s - replica_s[name])
        replica_s[name] = taken_s[command.snapshot_id]
    each = {key: (replicated[key] - alone[key]) / len(losses_s) for key in alone}
    return {
        "pool_alone": describe_rates(alone, seconds),
        "replicated": describe_rates(replicated, seconds),
        "rounds": len(losses_s),
        "round": {
            "kib": round(each["bytes"] / 1024),
            "flushes": round(each["flushes"], 1),
            "transactions": round(each["transactions"], 1),
            "cpu_ms": round(each["cpu_s"] * 1000),
        },
        "worst_loss_s": round(max(losses_s), 1),
    }


def create_uploads(directory: Path, file_count: int) -> None:
    """Fill a directory with small files."""
    for number in range(file_count):
        (parent := directory / f"d{number % 100}").mkdir(exist_ok=True)
        (parent / str(number)).write_bytes(os.urandom(FILE_BYTES))


def open_shop(stack: contextlib.AsyncExitStack, data: Path, uploads: Path) -> Write:
    """Start a database, and return the function that stores an order."""
    create_database(data, scale=1)
    stack.enter_context(serve(data))
    run_postgres_tool(
        "psql", "-h", data, "-c", "create table orders (id text primary key)", "postgres"
    )
    command = ["psql", "-qAt", "-U", "nobody", "-h", str(data), "postgres"]
    session = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    )

    def store_order() -> None:
        order_id = os.urandom(8).hex()
        (uploads / order_id).write_text(order_id)
        session.stdin.write(b"insert into orders values ('%s') returning 1;\n" % order_id.encode())
        session.stdout.readline()

    return store_order


def append_line(path: Path) -> None:
    """Write and flush a line, as a nearly idle database does."""
    with path.open("ab", buffering=0) as file:
        file.write(b"1\n")
        os.fsync(file.fileno())


async def measure(directory: Path, scenario: str, args: argparse.Namespace) -> dict[str, Any]:
    """Run one scenario in new pools."""
    async with contextlib.AsyncExitStack() as stack:
        source, holder = [
            await stack.enter_async_context(open_node(directory / name, size_bytes=POOL_BYTES))
            for name in ("source", "holder")
        ]
        await holder.pool.create()
        is_site = scenario != "quiet"
        volumes = [DB, UPLOADS] if is_site else [a_volume(f"v{n}") for n in range(args.volumes)]
        for volume in volumes:
            await source.create(volume)
        paths = [source.pool.get_data_directory(volume.spec.name) for volume in volumes]
        if is_site:
            for path in (directory, *source.pool.root.parents[:2], source.pool.root / "volumes"):
                path.chmod(0o755)
            file_count = args.files * (10 if scenario == "site_many_files" else 1)
            await source.pool.ensure_space(file_count * 2 * FILE_BYTES)
            await asyncio.to_thread(create_uploads, paths[1], file_count)
            writes = [await asyncio.to_thread(open_shop, stack, paths[0] / "postgres", paths[1])]
            grants = [a_grant(DB, (UPLOADS.spec.name,)), a_grant(UPLOADS)]
        else:
            writes = [partial(append_line, path / "log") for path in paths]
            grants = list(map(a_grant, volumes))
        return await compare((source, holder), grants, writes, args.seconds)


def main() -> None:
    """Print the figures as JSON."""
    scenarios = ["site", "site_many_files", "quiet"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scenarios", nargs="+", choices=scenarios, default=scenarios)
    parser.add_argument("--seconds", type=int, default=60, help="of each measurement")
    parser.add_argument("--files", type=int, default=20_000, help="of the site")
    parser.add_argument("--volumes", type=int, default=7, help="quiet ones: 20 on three nodes")
    args = parser.parse_args()
    results = {}
    for scenario in args.scenarios:
        with (
            tempfile.TemporaryDirectory(prefix="dray-pool-") as directory,
            contextlib.redirect_stdout(sys.stderr),  # the pool's log
        ):
            results[scenario] = asyncio.run(measure(Path(directory), scenario, args))
    print(json.dumps(about("replication_cost") | results, indent=1))


if __name__ == "__main__":
    main()
