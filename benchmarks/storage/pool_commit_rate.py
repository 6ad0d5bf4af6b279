"""Measures PostgreSQL's commits per second in a storage pool, beside the pool's outer file system.

All servers run on this host with default settings, and take short turns. A pool's volume gets a
snapshot at the start of each turn and every 15 s. `--profile` adds variants of the pool.

`--curve` instead runs the nodes' own replication to a second pool, with several least intervals
between two rounds, and compares each with rounds every 15 s. Continuous replication uses 4 s. The
holder's pool is in memory, because it stands for another node's disk, but it shares these cores.

The rates need idle cores: btrfs and the loop device pass each commit through kernel threads.
The flushes and bytes per commit do not, but they include what other programs write to the disk.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from unittest import mock

from benchmarks.storage.pool_layouts import LAYOUTS, mount_layout, run
from benchmarks.support.provenance import about
from dray.cluster.replication import ReplicaAction
from dray.daemon.log import get_logger
from dray.node.volumes import pacing
from dray.node.volumes.capture.mounts import find_mount, read_mounts
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.pool import Pool
from tests.integration.runtime.pool_node import DB, MIB, Node, open_node
from tests.integration.runtime.pool_pair import a_grant, replicate

SNAPSHOT_INTERVAL_S: Final = 15.0
USER: Final = "nobody"  # PostgreSQL refuses root
IDLE_SHARE_MIN: Final = 0.75  # of all cores, for a turn to start without waiting
IDLE_SAMPLE_S: Final = 0.2
MEMORY_DIRECTORY: Final = "/dev/shm"  # noqa: S108 - only the parent of a temporary directory


@dataclass(slots=True)
class Server:
    """A PostgreSQL server and its measurements.

    Attributes:
        data: Its data directory, which also has its socket.
        baseline: The server that it is compared with, and whose disk is counted.
        snapshots: The directory for snapshots of the subvolume around `data`; None: it gets none.
        turns: The figures of each turn, by the number of clients.
    """

    data: Path
    baseline: str = "plain"
    snapshots: Path | None = None
    turns: dict[int, list[dict[str, float]]] = field(default_factory=dict)


def run_postgres_tool(name: str, *arguments: object) -> str:
    """Run a program of the newest installed PostgreSQL, and return its output."""
    program = max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    command = [str(program), *map(str, arguments)]
    return subprocess.run(
        command, user=USER, cwd="/", check=True, stdout=subprocess.PIPE, text=True
    ).stdout


@contextlib.contextmanager
def serve(data: Path) -> Iterator[None]:
    """Run a server."""
    options = f"-k {data} -c listen_addresses="
    run_postgres_tool("pg_ctl", "start", "-D", data, "-l", data / "log", "-o", options)
    try:
        yield
    finally:
        run_postgres_tool("pg_ctl", "stop", "-D", data, "-m", "fast")


def create_database(data: Path, scale: int) -> None:
    """Create a data directory with pgbench's tables."""
    data.mkdir()
    shutil.chown(data, USER)
    run_postgres_tool("initdb", "--no-sync", "--auth=trust", data)
    with serve(data):
        run_postgres_tool("pgbench", "-h", data, "-i", "-q", "-s", scale, "postgres")


def read_disk_counters(path: Path) -> tuple[int, int]:
    """Return the sectors written to a path's block device, and its flushes."""
    mount = find_mount(read_mounts(), str(path))
    assert mount is not None
    device = path.stat().st_dev
    if mount.fs_type == "btrfs":  # its device numbers are virtual
        device = Path(run("findmnt", "-nvo", "SOURCE", "--target", path)).stat().st_rdev
    directory = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
    if (directory / "partition").exists():  # only whole disks count flushes
        directory = directory.parent
    counters = (directory / "stat").read_text().split()
    return int(counters[6]), int(counters[15])


def measure_commits(data: Path, disk: Path, clients: int, duration_s: int) -> dict[str, float]:
    """Run pgbench's default workload; return its rate, and what a commit costs a path's disk."""
    before = read_disk_counters(disk)
    arguments = ("--no-vacuum", "-h", data, "-c", clients, "-T", duration_s, "postgres")
    output = run_postgres_tool("pgbench", *arguments)
    after = read_disk_counters(disk)
    commits = int(re.findall(r"actually processed: (\d+)", output)[0])
    return {
        "commits_per_s": float(re.findall(r"tps = ([\d.]+)", output)[0]),
        "kib_per_commit": (after[0] - before[0]) / 2 / commits,
        "flushes_per_commit": (after[1] - before[1]) / commits,
    }


async def wait_for_idle_cores(deadline_s: float) -> float:
    """Return the share of time that the cores are idle, once it is high or the deadline passes."""

    def read_ticks() -> list[int]:
        return list(map(int, Path("/proc/stat").read_text().split()[1:9]))

    while True:
        before = read_ticks()
        await asyncio.sleep(IDLE_SAMPLE_S)
        after = read_ticks()
        share = (after[3] - before[3]) / (sum(after) - sum(before))
        if share >= IDLE_SHARE_MIN or time.monotonic() >= deadline_s:
            return share


async def take_snapshots(subvolume: Path, directory: Path) -> None:
    """Take snapshots and keep the newest two, until cancelled."""
    while True:
        numbers = sorted(map(int, await asyncio.to_thread(os.listdir, directory)))
        target = directory / str(max(numbers, default=0) + 1)
        await asyncio.to_thread(btrfs.create_snapshot, subvolume, target, is_read_only=True)
        for number in numbers[:-1]:
            await asyncio.to_thread(btrfs.delete_subvolume, directory / str(number))
        await asyncio.sleep(SNAPSHOT_INTERVAL_S)


async def open_pool(stack: contextlib.AsyncExitStack, directory: Path) -> Server:
    """Create a pool as a node does, with one volume."""
    pool = Pool(directory, None, None, get_logger("pool"))
    stack.push_async_callback(pool.close)
    await pool.create()
    stack.push_async_callback(cancel, asyncio.create_task(pool.run()))
    btrfs.create_subvolume(pool.get_subvolume("db"))
    for path in (pool.directory, pool.root / "volumes"):
        path.chmod(0o755)
    return Server(pool.get_data_directory("db"), snapshots=pool.root / "snapshots")


def open_layouts(
    stack: contextlib.AsyncExitStack, directory: Path, size_mib: int
) -> dict[str, Server]:
    """Mount the variants of the pool, with that much space for each database."""
    servers = {}
    for name, layout in LAYOUTS.items():
        root = directory / layout.inside / name
        databases = 1 + sum(other.inside == name for other in LAYOUTS.values())
        stack.enter_context(mount_layout(layout, root, databases * size_mib))
        (btrfs.create_subvolume if layout.is_btrfs else Path.mkdir)(root / "db")
        (root / "snapshots").mkdir()
        snapshots = root / "snapshots" if layout.has_snapshots else None
        servers[name] = Server(root / "db/data", layout.inside or "plain", snapshots)
    return servers


async def take_turn(server: Server, disk: Path, clients: int, duration_s: int) -> dict[str, float]:
    """Measure one server, and leave no write for the next turn."""
    async with contextlib.AsyncExitStack() as stack:
        if server.snapshots:
            task = asyncio.create_task(take_snapshots(server.data.parent, server.snapshots))
            stack.push_async_callback(cancel, task)
        figures = await asyncio.to_thread(measure_commits, server.data, disk, clients, duration_s)
    await asyncio.to_thread(btrfs.sync, server.data)
    return figures


def summarize(server: Server, baseline: Server, clients: int) -> dict[str, object]:
    """Return the medians of a server's turns, and the ratios of its rates to the baseline's."""
    turns = server.turns[clients]
    ratios = [
        turn["commits_per_s"] / other["commits_per_s"]
        for turn, other in zip(turns, baseline.turns[clients], strict=True)
    ]
    return {
        **{key: round(statistics.median(turn[key] for turn in turns), 2) for key in turns[0]},
        "baseline": server.baseline,
        "ratio": round(statistics.median(ratios), 2),
        "ratios": [round(ratio, 2) for ratio in ratios],
    }


async def compare(directory: Path, args: argparse.Namespace) -> dict[str, Any]:
    """Run all servers in turn, and return the figures."""
    await asyncio.to_thread(directory.chmod, 0o755)
    await asyncio.to_thread(create_database, directory / "template", args.scale)
    async with contextlib.AsyncExitStack() as stack:
        servers = {"plain": Server(directory / "plain")}
        servers["pool"] = await open_pool(stack, directory / "pool")
        if args.profile:
            duration_s = args.runs * len(args.clients) * args.seconds
            size_mib = 256 + 48 * args.scale + 16 * duration_s  # with the WAL and snapshots
            servers |= await asyncio.to_thread(open_layouts, stack, directory, size_mib)
        for server in servers.values():
            await asyncio.to_thread(run, "cp", "--archive", directory / "template", server.data)
            await asyncio.to_thread(stack.enter_context, serve(server.data))
            await asyncio.to_thread(btrfs.sync, server.data)
        deadline_s = time.monotonic() + args.wait_s
        for _, clients, server in itertools.product(
            range(args.runs), args.clients, servers.values()
        ):
            idle_share = await wait_for_idle_cores(deadline_s)
            figures = await take_turn(server, servers[server.baseline].data, clients, args.seconds)
            server.turns.setdefault(clients, []).append(figures | {"idle_before": idle_share})
    mount = find_mount(read_mounts(), str(directory))
    return {"file_system": mount.fs_type if mount else ""} | {
        f"{clients}_clients": {
            name: summarize(server, servers[server.baseline], clients)
            for name, server in servers.items()
        }
        for clients in args.clients
    }


async def take_replicated_turn(
    source: Node, holder: Node, clients: int, duration_s: int
) -> dict[str, float]:
    """Measure the source's server while it is replicated; the bytes are those of each pool."""
    data = source.pool.get_data_directory(DB.spec.name) / "postgres"
    # Every turn then pays alike for the full pages that follow a checkpoint.
    await asyncio.to_thread(run_postgres_tool, "psql", "-h", data, "-c", "checkpoint", "postgres")
    async with replicate(source, holder, [a_grant(DB)]) as (sender, receiver):
        sectors, _ = await asyncio.to_thread(read_disk_counters, holder.pool.root)
        replica_s = source.clock.monotonic_s()
        figures = await asyncio.to_thread(measure_commits, data, data, clients, duration_s)
        ended_s = source.clock.monotonic_s()
        sectors = (await asyncio.to_thread(read_disk_counters, holder.pool.root))[0] - sectors
    taken_s = {c.snapshot_id: at_s for at_s, c in sender.list_executed(ReplicaAction.SNAPSHOT)}
    losses_s = []
    for stored_s, command in receiver.list_executed(ReplicaAction.RECEIVE):
        losses_s.append(stored_s - replica_s)
        replica_s = taken_s[command.snapshot_id]
    return figures | {
        "source_mib_per_s": figures["kib_per_commit"] * figures["commits_per_s"] / 1024,
        "holder_mib_per_s": sectors * 512 / MIB / duration_s,
        "rounds": len(losses_s),
        "worst_loss_s": max([*losses_s, ended_s - replica_s]),
    }


async def measure_curve(directory: Path, args: argparse.Namespace) -> dict[str, Any]:
    """Replicate one server at each interval in turn, and return the figures."""
    size_bytes = (2048 + 64 * args.scale) * MIB
    async with contextlib.AsyncExitStack() as stack:
        memory = stack.enter_context(tempfile.TemporaryDirectory(dir=args.holder_directory))
        source = await stack.enter_async_context(open_node(directory, size_bytes=size_bytes))
        holder = await stack.enter_async_context(open_node(Path(memory), size_bytes=size_bytes))
        await source.create()
        data = source.pool.get_data_directory(DB.spec.name) / "postgres"
        for path in (directory, source.pool.directory, source.pool.root / "volumes"):
            path.chmod(0o755)
        await asyncio.to_thread(create_database, data, args.scale)
        await asyncio.to_thread(stack.enter_context, serve(data))
        baseline = f"every_{SNAPSHOT_INTERVAL_S:g}s"
        servers = {key: Server(data, baseline) for key in (SNAPSHOT_INTERVAL_S, *args.curve)}
        deadline_s = time.monotonic() + args.wait_s
        for _, clients, interval_s in itertools.product(range(args.runs), args.clients, servers):
            idle_share = await wait_for_idle_cores(deadline_s)
            with mock.patch.object(pacing, "ROUND_INTERVAL_MIN_S", interval_s):
                figures = await take_replicated_turn(source, holder, clients, args.seconds)
            turns = servers[interval_s].turns.setdefault(clients, [])
            turns.append(figures | {"idle_before": idle_share})
    return {"continuous": f"every_{pacing.ROUND_INTERVAL_MIN_S:g}s"} | {
        f"{clients}_clients": {
            f"every_{interval_s:g}s": summarize(server, servers[SNAPSHOT_INTERVAL_S], clients)
            for interval_s, server in servers.items()
        }
        for clients in args.clients
    }


async def cancel(task: asyncio.Task[None]) -> None:
    """End a task, and raise its error if it had one."""
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


def main() -> None:
    """Print the figures as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=10, help="of each turn")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--scale", type=int, default=10, help="of pgbench: 15 MB each")
    parser.add_argument("--directory", help="on the disk to measure (default: the temporary one)")
    parser.add_argument("--profile", action="store_true", help="also measure the pool's variants")
    parser.add_argument("--wait-s", type=int, default=0, help="for idle cores, at most, in all")
    parser.add_argument(
        "--curve", type=float, nargs="+", metavar="INTERVAL_S", help="use with --seconds 30"
    )
    parser.add_argument("--holder-directory", default=MEMORY_DIRECTORY, help="with --curve")
    args = parser.parse_args()
    measure = measure_curve if args.curve else compare
    with (
        tempfile.TemporaryDirectory(prefix="dray-pool-", dir=args.directory) as directory,
        contextlib.redirect_stdout(sys.stderr),  # the pool's log
    ):
        figures = about("pool_commit_rate") | asyncio.run(measure(Path(directory), args))
    print(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
