"""Measures the memory and CPU time of an idle manager, beside an earlier commit. Prints JSON.

`python -m benchmarks.cluster.idle_manager` (as root) runs two clusters of three managers side by
side, each with a small plain project. The figures are means of the three managers, and count dray's
processes and etcd, but not the Docker Engine. Exits with 1 if a ratio is above 1.05.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import psutil

from benchmarks.cluster.everyday.process_memory import alone_bytes
from benchmarks.support.provenance import about
from tests.compatibility.mixed_cluster import ROOT, unpack
from tests.e2e.cluster import DRAY
from tests.e2e.hosts import TOKEN, Machines
from tests.lab import Host, Lab

RATIO_MAX: Final = 1.05
MANAGERS: Final = 3
SETTLE_S: Final = 75.0  # new tasks are watched more closely for a minute
SAMPLES: Final = 9  # of the memory, whose median leaves out short-lived child processes
PROJECT: Final = """
name: shop
services:
  web: {image: "dray-test/web:1", ports: ["8080:80"], deploy: {replicas: 6}}
  db: {image: "dray-test/web:1", volumes: ["data:/data"]}
volumes: {data: {}}
"""


def start_cluster(machines: Machines, hosts: Sequence[Host]) -> None:
    """Make the hosts the managers of a cluster, and deploy the project."""
    first, *others = hosts
    for host in hosts:
        machines.run(host)
    output = machines.dray(first, "init", "--no-encryption", "--advertise", first.address)
    _, token = TOKEN.findall(output)
    for host in others:
        flags = ("--manager", "--advertise", host.address)
        machines.dray(host, "join", first.address, *flags, DRAY_TOKEN=token)
    first.exec(["tee", "/run/compose.yaml"], stdin_text=PROJECT)
    machines.dray(first, "up", "-f", "/run/compose.yaml")


def list_pids(host: Host) -> list[int]:
    """Return a host's processes outside Docker."""
    return list(host.lab.cgroups.processes(host.name, "user"))


def check_source(host: Host, tree: Path) -> None:
    """Exit unless the host's daemons import dray from a tree, so that a comparison is real."""
    program = "import dray.node; print(dray.node.__file__)"
    sources = set()
    for process in map(psutil.Process, list_pids(host)):
        with contextlib.suppress(psutil.NoSuchProcess):
            if "dray.cli" in process.cmdline():
                command = [process.cmdline()[0], "-P", "-c", program]
                sources.add(subprocess.check_output(command, env=process.environ(), text=True))
    if not sources or not all(Path(source).is_relative_to(tree) for source in sources):
        sys.exit(f"the daemons of {host.name} do not run the code in {tree}: {sorted(sources)}")


def read_cpu_s(hosts: Sequence[Host]) -> float:
    """Return the mean CPU time of the hosts, with that of the child processes that have exited."""
    cpu_s = 0.0
    for pid in (pid for host in hosts for pid in list_pids(host)):
        with contextlib.suppress(psutil.NoSuchProcess):
            cpu_s += sum(psutil.Process(pid).cpu_times()[:4])
    return cpu_s / len(hosts)


def measure(sides: Sequence[Sequence[Host]], duration_s: float) -> list[dict[str, float]]:
    """Return the figures of each cluster, over the same period."""
    before_s, began_s = [read_cpu_s(hosts) for hosts in sides], time.monotonic()
    samples: list[list[float]] = [[] for _ in sides]
    for _ in range(SAMPLES):
        time.sleep(duration_s / SAMPLES)
        for hosts, sizes in zip(sides, samples, strict=True):
            sizes.append(statistics.mean(alone_bytes(list_pids(host)) for host in hosts))
    elapsed_s = time.monotonic() - began_s
    return [
        {
            "memory_mib": round(statistics.median(sizes) / 2**20, 1),
            "cpu_percent": round(100 * (read_cpu_s(hosts) - start_s) / elapsed_s, 2),
        }
        for hosts, sizes, start_s in zip(sides, samples, before_s, strict=True)
    ]


def main() -> int:
    """Measure, and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--baseline", default="85678aa7", metavar="COMMIT")
    parser.add_argument("--minutes", type=int, default=3)
    args = parser.parse_args()
    result = about("cluster.idle_manager")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        earlier = unpack(args.baseline, directory)
        for tree in (earlier, ROOT):  # a daemon that compiles its modules keeps more memory
            for package in ("dray", "cli", "host", "node", "scheduler"):
                compileall.compile_dir(tree / package, quiet=2)
        lab = stack.enter_context(Lab.up(2 * MANAGERS))
        sides = (lab.hosts[:MANAGERS], lab.hosts[MANAGERS:])
        for hosts, program in zip(
            sides, (("env", f"PYTHONPATH={earlier}", *DRAY), DRAY), strict=True
        ):
            machines = Machines(lab)
            machines.program = program
            stack.callback(machines.kill)
            start_cluster(machines, hosts)
        for hosts, tree in zip(sides, (earlier, ROOT), strict=True):
            check_source(hosts[0], tree)
        time.sleep(SETTLE_S)
        baseline, current = measure(sides, args.minutes * 60)
    ratios = {name: round(current[name] / baseline[name], 3) for name in current}
    result |= {"minutes": args.minutes, "baseline": baseline, "current": current, "ratios": ratios}
    print(json.dumps(result, indent=2))
    return int(max(ratios.values()) > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
