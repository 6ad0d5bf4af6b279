"""Measures the CPU time of an idle node with 500 volumes and a million files. Prints JSON.

`python -m benchmarks.node.idle_volumes` (as root) runs two clusters of one host side by side: one
of this checkout, and one of an earlier commit. Every volume has a database's files and is mounted
by a running task. A tenth are anonymous, and about half of the others existed before `dray up`.
Exits with 1 if a ratio is above 1.1.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from benchmarks.support.provenance import about
from tests.compatibility.mixed_cluster import MixedCluster, unpack
from tests.e2e.cluster import running
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster

RATIO_MAX: Final = 1.1
SERVICES: Final = 10
NAMED_PER_SERVICE: Final = 45
ANONYMOUS_PER_SERVICE: Final = 5
VOLUMES: Final = SERVICES * (NAMED_PER_SERVICE + ANONYMOUS_PER_SERVICE)
DIRECTORIES_PER_VOLUME: Final = 10
FILES_PER_DIRECTORY: Final = 200
SETTLE_S: Final = 30.0


def deploy(cluster: MixedCluster, host: Host) -> None:
    """Start the services that mount the volumes, and fill those."""
    services, volumes = {}, {}
    for number in range(SERVICES):
        keys = [f"v{number}-{index}" for index in range(NAMED_PER_SERVICE)]
        volumes |= {key: {} for key in keys}
        for key in keys[::2]:
            host.docker.api.create_volume(f"shop_{key}")
        anonymous = [f"/anonymous/{index}" for index in range(ANONYMOUS_PER_SERVICE)]
        services[f"s{number}"] = {
            "image": "dray-test/busybox:1",
            "pull_policy": "never",
            "command": ["sleep", "1d"],
            "volumes": [*(f"{key}:/named/{key}" for key in keys), *anonymous],
        }
    compose = json.dumps({"name": "shop", "services": services, "volumes": volumes})
    cluster.up(compose, "--timeout", "300s", limit_s=330.0)
    fill_volumes(host)


def fill_volumes(host: Host) -> None:
    """Write the files of a host's volumes, as hard links."""
    mounts = (mount for item in host.docker.api.containers() for mount in item["Mounts"])
    roots = {host.outside_path(mount["Source"]) for mount in mounts if mount["Type"] == "volume"}
    assert len(roots) == VOLUMES, len(roots)
    for root in roots:
        (marker := root / "PG_VERSION").write_text("17\n")
        for number in range(DIRECTORIES_PER_VOLUME):
            (directory := root / "base" / str(number)).mkdir(parents=True)
            for index in range(FILES_PER_DIRECTORY):
                os.link(marker, f"{directory}/{index}")


def read_cpu_s(cluster: MixedCluster, host: Host) -> dict[str, float]:
    """Return the CPU time of a host's daemons, with that of their child processes."""
    pids = {
        "node": cluster.nodes[host.index].pid,
        "scheduler": cluster.schedulers[host.index].pid,
        "engine": host.engine_pid(),
    }
    cpu_s = dict.fromkeys(pids, 0.0)
    for name, pid in pids.items():
        for process in (top := psutil.Process(pid), *top.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                cpu_s[name] += sum(process.cpu_times()[:4])
    return cpu_s | {"total": sum(cpu_s.values())}


def measure(
    baseline: str, duration_s: float, prepare: Callable[[MixedCluster, Host], None]
) -> list[dict[str, float]]:
    """Return the CPU times of the baseline and of this checkout, over the same period."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        programs = unpack(baseline, directory / "programs")
        lab, sides = stack.enter_context(Lab.up(2)), []
        for host in lab.hosts:
            etcd = stack.enter_context(EtcdCluster(1, directory / host.name, hosts=[host]))
            cluster = MixedCluster(lab, etcd, programs)
            cluster.programs = {} if sides else cluster.earlier
            cluster.init(host)
            stack.enter_context(running(cluster, [host], [host]))
            prepare(cluster, host)
            sides.append((cluster, host))
        time.sleep(SETTLE_S)
        before = [read_cpu_s(*side) for side in sides]
        time.sleep(duration_s)
        return [
            {name: round(cpu_s - start[name], 2) for name, cpu_s in read_cpu_s(*side).items()}
            for side, start in zip(sides, before, strict=True)
        ]


def main() -> int:
    """Measure, and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--baseline", default="8eed1854", metavar="COMMIT")
    parser.add_argument("--minutes", type=int, default=5, help="nodes check volumes every minute")
    args = parser.parse_args()
    result = about("node.idle_volumes")
    baseline, current = measure(args.baseline, args.minutes * 60, deploy)
    ratios = {name: round(current[name] / baseline[name], 2) for name in ("node", "total")}
    result |= {
        "volumes": VOLUMES,
        "files": VOLUMES * DIRECTORIES_PER_VOLUME * FILES_PER_DIRECTORY,
        "minutes": args.minutes,
        "cpu_s": {args.baseline: baseline, "current": current},
        "ratios": ratios,
    }
    print(json.dumps(result, indent=2))
    return int(max(ratios.values()) > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
