"""Measures what `dray cluster protect` costs on an ordinary day, in containers. Prints JSON.

`python -m benchmarks.cluster.protection_cost` (as root, with `mmdebstrap` and `micromamba`) runs
three managers with the default interval of replication, and measures each part before and after.

- `site`: the site of `cluster.visitor` takes one order a second, which is a row and a small file.
  It is measured again with ten times as many files in its volume.
- `commits`: pgbench runs in that site's database, in turns with the same file under Compose.
- `quiet`: 20 projects each flush one line a second.

The bytes and the CPU time are those of the whole machine, so nothing else may run on it. Exits with
1 if a figure misses its target.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import psutil

from benchmarks.cluster.clustered import images
from benchmarks.cluster.clustered.cluster import Cluster, start_cluster
from benchmarks.cluster.visitor.deployment import CLIENT, FILE, Site, get_address
from benchmarks.storage.pool_commit_rate import read_disk_counters
from benchmarks.support.provenance import about
from tests.e2e.cluster import Failed
from tests.lab import Host
from tests.lab.wait import wait_for

PARTS: Final = ("site", "commits", "quiet")
SETTLE_S: Final = 20.0  # the first rounds are larger, and their interval has not settled
PROTECT: Final = ("cluster", "protect", "--copies", "2", "--volume-loss", "1m", "--yes")
PGBENCH: Final = ("exec", "-T", "db", "pgbench", "-h", "127.0.0.1")
QUIET_PROJECTS: Final = 20
TARGETS: Final = {
    ("site", "gb_per_day"): 50,
    ("site", "two_daemons_cpu_percent"): 8,
    ("quiet", "gb_per_day"): 150,
    ("quiet", "cpu_percent"): 60,
}
CREATE_FILES: Final = """
import os, sys
for number in range(*map(int, sys.argv[1:])):
    os.makedirs(f"/data/d{number % 100}", exist_ok=True)
    with open(f"/data/d{number % 100}/{number}", "wb") as file:
        file.write(os.urandom(3000))
"""
FLUSH: Final = "dd if=/dev/null of=/data/log conv=notrunc,fsync 2>/dev/null"
QUIET_SERVICE: Final = {
    "image": images.SITE,
    "init": True,
    "volumes": ["data:/data"],
    "command": ["sh", "-c", f"while sleep 1; do echo >>/data/log; {FLUSH} || exit; done"],
}


def read_daemon_cpu_s(host: Host) -> float:
    """Return the CPU time of a host's node daemon, with that of the programs that it has run."""
    for pid in host.lab.cgroups.processes(host.name, "user"):
        with contextlib.suppress(psutil.NoSuchProcess):
            if (process := psutil.Process(pid)).cmdline()[3:6] == ["dray.cli", "node", "run"]:
                return sum(process.cpu_times()[:4])
    raise Failed(f"{host.name} has no node daemon")


def measure_load(cluster: Cluster, seconds: int, each_second: Callable[[], None]) -> dict:
    """Return what the machine writes and computes while a function is called once a second."""

    def read_counters() -> list[float]:
        cpu = psutil.cpu_times()
        return [
            time.monotonic(),
            *read_disk_counters(cluster.lab.directory),
            cpu.user + cpu.nice + cpu.system + cpu.irq + cpu.softirq,
            *map(read_daemon_cpu_s, cluster.lab.hosts),
        ]

    os.sync()
    time.sleep(SETTLE_S)
    os.sync()
    before = read_counters()
    for second in range(1, seconds + 1):
        each_second()
        time.sleep(max(0, before[0] + second - time.monotonic()))
    os.sync()
    elapsed_s, sectors, flushes, cpu_s, *daemons_s = (
        end - start for start, end in zip(before, read_counters(), strict=True)
    )
    return {
        "gb_per_day": round(sectors * 512 / elapsed_s * 86_400 / 1e9, 1),
        "flushes_per_s": round(flushes / elapsed_s, 1),
        "cpu_percent": round(100 * cpu_s / elapsed_s, 1),
        "two_daemons_cpu_percent": round(100 * sum(sorted(daemons_s)[1:]) / elapsed_s, 1),
    }


def measure_orders(site: Site, seconds: int) -> dict:
    """Return the cost of one order a second."""
    address = get_address(site.lab.host(1))

    def order() -> None:
        site.lab.switch_exec([*CLIENT, "get", address, f"/order/{time.time_ns()}"])

    site.fetch(address, "/page")
    return measure_load(site.cluster, seconds, order)


def create_files(site: Site, first: int, end: int) -> None:
    """Add small uploads to the site."""
    program = ("python3", "-c", CREATE_FILES, str(first), str(end))
    site.cluster.dray("exec", "-f", FILE, "-T", "web", *program)


def wait_until_replicated(cluster: Cluster) -> None:
    """Wait until the replicas have all that was written so far."""
    began_s = time.monotonic()

    def is_replicated() -> bool:
        ages_s = re.findall(r'"age_s": ([\d.]+)', cluster.dray("volume", "ls", "--format", "json"))
        return max(map(float, ages_s)) < time.monotonic() - began_s

    wait_for(is_replicated, "the replicas have caught up", deadline_s=300, poll_s=2)


def measure_commits(site: Site, turns: int) -> dict:
    """Return the median commit rates of the site's database and of its copy under Compose."""
    tools = {
        "dray": lambda *words: site.cluster.dray("-f", FILE, *words),
        "compose": site.compose,
    }

    def run_pgbench(name: str, clients: int) -> float:
        output = tools[name](*PGBENCH, "-N", "-T", "6", "-c", str(clients), "postgres")
        return float(re.findall(r"tps = ([\d.]+)", output)[0])

    rows = {}
    with site.run_under_compose():
        for run in tools.values():
            run(*PGBENCH, "-i", "-s", "10", "postgres")
        for clients in (1, 8):
            rates = [[run_pgbench(name, clients) for name in tools] for _ in range(turns)]
            medians = (round(statistics.median(column)) for column in zip(*rates, strict=True))
            rows[f"{clients}_clients"] = dict(zip(tools, medians, strict=True))
    return rows


def measure_site(site: Site, args: argparse.Namespace) -> dict[str, Any]:
    """Run the chosen parts that need the site, and remove it."""
    result: dict[str, Any] = {}
    site.deploy()
    if "site" in args.parts:
        create_files(site, 0, args.files)
        result["site"] = {"plain": measure_orders(site, args.seconds // 2)}
    site.cluster.dray(*PROTECT, "-p", "site")
    site.wait_until_protected()
    if "site" in args.parts:
        result["site"]["protected"] = measure_orders(site, args.seconds)
        create_files(site, args.files, 10 * args.files)
        wait_until_replicated(site.cluster)
        result["site"]["more_files"] = measure_orders(site, args.seconds)
    if "commits" in args.parts:
        result["commits"] = measure_commits(site, args.turns)
    site.cluster.dray("down", "-f", FILE, "--volumes")
    return result


def measure_quiet(cluster: Cluster, seconds: int) -> dict:
    """Return the cost of many projects that hardly write."""
    path = cluster.logs.absolute() / "quiet.yaml"
    path.write_text(json.dumps({"services": {"app": QUIET_SERVICE}, "volumes": {"data": {}}}))
    for number in range(QUIET_PROJECTS):
        is_last = number == QUIET_PROJECTS - 1
        cluster.dray("up", "-f", str(path), "-p", f"quiet{number}", *["--detach"] * (not is_last))
    plain = measure_load(cluster, seconds // 2, lambda: None)
    cluster.dray(*PROTECT)
    wait_for(
        lambda: cluster.dray("volume", "ls").count("failover ready") == QUIET_PROJECTS,
        "all volumes can fail over",
        deadline_s=300,
        poll_s=2,
    )
    return {"plain": plain, "protected": measure_load(cluster, seconds, lambda: None)}


def main() -> int:
    """Measure, and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--seconds", type=int, default=40, help="of each protected measurement")
    parser.add_argument("--files", type=int, default=5000, help="of the site, at first")
    parser.add_argument("--turns", type=int, default=3, help="of pgbench")
    args = parser.parse_args()
    result = about("cluster.protection_cost")
    with start_cluster("protection", [images.SITE], is_encrypted=True, is_observed=False) as made:
        if {"site", "commits"} & set(args.parts):
            result |= measure_site(Site(made), args)
            print(json.dumps(result), file=sys.stderr)
        if "quiet" in args.parts:
            result["quiet"] = measure_quiet(made, args.seconds)
    result["missed_targets"] = [
        f"{part}: {key} is above {limit}"
        for (part, key), limit in TARGETS.items()
        if part in result and result[part]["protected"][key] > limit
    ]
    print(json.dumps(result, indent=2))
    return int(bool(result["missed_targets"]))


if __name__ == "__main__":
    sys.exit(main())
