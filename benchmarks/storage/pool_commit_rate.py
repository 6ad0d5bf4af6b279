"""Measures PostgreSQL's commits per second in a storage pool, beside the pool's outer file system.

Both servers run on this host with default settings. Their runs alternate, and the pool's volume
gets a snapshot at the start of each run and every 15 s.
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
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from benchmarks.support.summaries import beside
from dray.daemon.log import get_logger
from dray.node.volumes.capture.mounts import find_mount, read_mounts
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.pool import Pool

SNAPSHOT_INTERVAL_S: Final = 15.0
USER: Final = "nobody"  # PostgreSQL refuses root


def run_postgres_tool(name: str, *arguments: object) -> str:
    """Run a program of the newest installed PostgreSQL, and return its output."""
    program = max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    command = [str(program), *map(str, arguments)]
    return subprocess.run(
        command, user=USER, cwd="/", check=True, stdout=subprocess.PIPE, text=True
    ).stdout


@contextlib.contextmanager
def serve(data: Path, scale: int) -> Iterator[None]:
    """Run a server with pgbench's tables; its socket is in its data directory."""
    data.mkdir()
    shutil.chown(data, USER)
    run_postgres_tool("initdb", "--no-sync", "--auth=trust", data)
    options = f"-k {data} -c listen_addresses="
    run_postgres_tool("pg_ctl", "start", "-D", data, "-l", data / "log", "-o", options)
    try:
        run_postgres_tool("pgbench", "-h", data, "-i", "-q", "-s", scale, "postgres")
        yield
    finally:
        run_postgres_tool("pg_ctl", "stop", "-D", data, "-m", "immediate")


def measure_commits(data: Path, clients: int, duration_s: int) -> float:
    """Return the transactions per second of pgbench's default workload."""
    output = run_postgres_tool("pgbench", "-h", data, "-c", clients, "-T", duration_s, "postgres")
    return float(re.findall(r"tps = ([\d.]+)", output)[0])


async def take_snapshots(pool: Pool, durations_s: list[float]) -> None:
    """Take snapshots and keep the newest two, until cancelled."""
    clock, snapshots = asyncio.get_running_loop().time, pool.root / "snapshots"
    for number in itertools.count(len(durations_s)):
        started_s = clock()
        source, target = pool.get_subvolume("db"), snapshots / str(number)
        durations_s.append(0.0)
        await asyncio.to_thread(btrfs.create_snapshot, source, target, is_read_only=True)
        durations_s[number] = clock() - started_s
        with contextlib.suppress(FileNotFoundError):
            await asyncio.to_thread(btrfs.delete_subvolume, snapshots / str(number - 2))
        await asyncio.sleep(started_s + SNAPSHOT_INTERVAL_S - clock())


async def compare(directory: Path, args: argparse.Namespace) -> dict[str, Any]:
    """Run both ways in turn, and return the figures."""
    pool = Pool(directory / "pool", None, None, get_logger("pool"))
    runs: dict[str, list[dict[str, float]]] = {"plain": [], "pool": []}
    snapshot_durations_s: list[float] = []
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(pool.close)
        await pool.create()
        stack.push_async_callback(cancel, asyncio.create_task(pool.run()))
        btrfs.create_subvolume(pool.get_subvolume("db"))
        for path in (directory, pool.directory, pool.root / "volumes"):
            path.chmod(0o755)
        data = {"plain": directory / "plain", "pool": pool.get_data_directory("db")}
        for path in data.values():
            await asyncio.to_thread(stack.enter_context, serve(path, args.scale))
        for _ in range(args.runs):
            for figures in runs.values():
                figures.append({})
            for clients, way in itertools.product(args.clients, runs):
                btrfs.sync(pool.root)
                btrfs.sync(directory)
                async with contextlib.AsyncExitStack() as snapshots:
                    if way == "pool":
                        task = asyncio.create_task(take_snapshots(pool, snapshot_durations_s))
                        snapshots.push_async_callback(cancel, task)
                    rate = await asyncio.to_thread(
                        measure_commits, data[way], clients, args.seconds
                    )
                runs[way][-1][f"commits_per_s_{clients}_clients"] = round(rate)
    mount = find_mount(read_mounts(), str(directory))
    return {
        "file_system": mount.fs_type if mount else "",
        **beside(runs),
        "snapshot_s": round(statistics.median(filter(None, snapshot_durations_s)), 3),
        "load": round(os.getloadavg()[0], 1),
        "runs": runs,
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
    parser.add_argument("--seconds", type=int, default=30, help="of each run")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--scale", type=int, default=10, help="of pgbench: 15 MB each")
    parser.add_argument("--directory", help="on the disk to measure (default: the temporary one)")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="dray-pool-", dir=args.directory) as directory,
        contextlib.redirect_stdout(sys.stderr),  # the pool's log
    ):
        figures = about("pool_commit_rate") | asyncio.run(compare(Path(directory), args))
    print(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
