"""Compresses a year of use into an hour, and checks that nothing grows without a limit.

`python -m benchmarks.cluster.year [--scale 0.2] [--logs DIRECTORY]` (as root) runs 25 periods on
three nodes with small disks. Each has 12 builds and deployments, 80 job runs, and 4 projects that
are created and removed; every fourth replaces a node. After each period the cluster rests and is
measured. PostgreSQL must keep its container and its rows throughout.

Prints JSON; see `verdict.py`. Returns 1 if a quantity grows, an operation failed, or no disk
came under pressure.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.year import sampling, verdict
from benchmarks.cluster.year.cluster import Cluster, create_cluster
from benchmarks.cluster.year.workload import PARTS, Team
from benchmarks.support.provenance import about
from tests.lab.errors import LabError
from tests.lab.wait import wait_for

PERIODS: Final = 25
REPLACEMENT_PERIODS: Final = range(2, PERIODS, 4)
REST_S: Final = 5.0  # for the nodes to remove what has exited
CHECKPOINTS: Final = "checkpoints.jsonl"


def log(message: str) -> None:
    """Print progress."""
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def identify_database(cluster: Cluster) -> list[tuple[str, str]]:
    """Return the id and start time of PostgreSQL's running containers."""
    return [
        (container.id, container.attrs["State"]["StartedAt"])
        for host in cluster.nodes.values()
        for container in host.containers("dray.service=db")
    ]


def replace_node(cluster: Cluster, period: int) -> None:
    """Replace the newest node; it leaves and loses power in turn."""
    if cluster.newest:
        cluster.remove_node(is_lost=REPLACEMENT_PERIODS.index(period) % 2 == 1)
    cluster.add_node()


def take_checkpoint(cluster: Cluster, team: Team, period: int) -> dict[str, Any]:
    """Write a row to the database, and measure the cluster at rest."""
    time.sleep(REST_S)
    observed = cluster.call_client("observe", cluster.manager.address, period)
    samples: dict[str, Any] = {"etcd": sampling.sample_etcd(cluster.manager)}
    for name, host in cluster.nodes.items():
        samples[name] = sampling.sample_node(host)
        samples[name]["gossip_members"] = observed["members"].get(host.name, 0)
    samples["leader"] = {"listed_tasks": observed["tasks"]}
    return {
        "period": period,
        "done": {**team.done, **sampling.count_cleanups(cluster.manager)},
        "failures": team.failures,
        "has_buildkit": team.has_buildkit,
        "has_all_rows": observed["rows"] == list(range(1, period + 1)),
        "database": identify_database(cluster),
        "samples": samples,
    }


def run_year(directory: Path, periods: int, parts: Collection[str]) -> None:
    """Run some periods, and append a checkpoint to a file after each."""
    with create_cluster(directory, len(REPLACEMENT_PERIODS)) as cluster:
        log(f"lab {cluster.lab.id} is up; checkpoints and logs go to {directory}")
        team = Team(cluster)
        team.install()
        cluster.add_node()
        (database,) = wait_for(lambda: identify_database(cluster), "PostgreSQL runs")
        began_s = time.monotonic()
        for period in range(1, periods + 1):
            known_failures = len(team.failures)
            if period in REPLACEMENT_PERIODS:
                team.attempt("node_replacements", replace_node, cluster, period)
            team.work(period, parts)
            checkpoint = take_checkpoint(cluster, team, period)
            checkpoint["has_same_container"] = checkpoint.pop("database") == [database]
            checkpoint["elapsed_s"] = round(time.monotonic() - began_s)
            with (directory / CHECKPOINTS).open("a") as file:
                print(json.dumps(checkpoint), file=file)
            for failure in team.failures[known_failures:]:
                log(f"failed: {failure}")
            log(f"period {period} of {periods}: {describe_progress(checkpoint)}")


def describe_progress(checkpoint: dict[str, Any]) -> str:
    """Return a line with the main figures of a checkpoint."""
    samples = checkpoint["samples"]
    disks = "/".join(str(s["disk_percent"]) for s in samples.values() if "disk_percent" in s)
    memory_mb = sum(v for k, v in samples["manager"].items() if k.startswith("heap_bytes/")) // 1e6
    keys = sum(count for name, count in samples["etcd"].items() if name.startswith("keys/"))
    return f"{checkpoint['done']}; disks {disks} %, manager {memory_mb:.0f} MB, {keys} keys"


def summarize(directory: Path) -> dict[str, Any]:
    """Return the result of the checkpoints in a directory."""
    checkpoints = list(map(json.loads, (directory / CHECKPOINTS).read_text().splitlines()))
    quantities = verdict.judge([checkpoint["samples"] for checkpoint in checkpoints])
    last = checkpoints[-1]
    checks = {
        "nothing_grows": all(quantity["verdict"] != "grows" for quantity in quantities.values()),
        "all_operations_succeeded": not last["failures"],
        "database_kept_its_container": all(c["has_same_container"] for c in checkpoints),
        "database_kept_its_rows": all(c["has_all_rows"] for c in checkpoints),
    }
    if "builds" in last["done"]:
        checks["old_builds_were_removed"] = last["done"]["images_removed"] > 0
        if last["has_buildkit"]:
            checks["build_cache_was_removed"] = last["done"]["build_cache_removals"] > 0
    return {
        **{key: last[key] for key in ("period", "elapsed_s", "done", "has_buildkit", "failures")},
        "checks": checks,
        **{
            kind: [name for name, quantity in quantities.items() if quantity["verdict"] == kind]
            for kind in ("grows", "cap_not_checked")
        },
        "quantities": quantities,
    }


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scale", type=float, default=1.0, help="the part of the year to run")
    parser.add_argument(
        "--only", nargs="+", choices=PARTS, default=PARTS, help="what the team does"
    )
    parser.add_argument("--logs", type=Path, help="a new directory for checkpoints and logs")
    parser.add_argument("--recheck", type=Path, help="only judge the checkpoints in a directory")
    options = parser.parse_args()
    directory = options.recheck or options.logs or Path(tempfile.mkdtemp(prefix="dray-year-"))
    origin, error = directory / "about.json", ""
    if not options.recheck:
        directory.mkdir(exist_ok=options.logs is None)
        origin.write_text(json.dumps(about("year")))
        try:
            run_year(directory, max(round(PERIODS * options.scale), 1), options.only)
        except LabError as caught:
            if not (directory / CHECKPOINTS).exists():
                raise
            error = str(caught)
    result = {**json.loads(origin.read_text()), **summarize(directory)}
    print(json.dumps(result | ({"error": error} if error else {}), indent=2))
    return int(bool(error) or not all(result["checks"].values()))


if __name__ == "__main__":
    sys.exit(main())
