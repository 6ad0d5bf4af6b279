"""Runs clustered software through updates, drains and power cuts, and checks what it loses.

`python -m benchmarks.cluster.clustered [CASE ...]` (as root; `kafka` needs Maven) deploys each case
on three new nodes; cases joined by `+` share them. The case `example` is examples/patroni: `example
--steps update failover:20 restore` cuts the power of its primary's node 20 times.

Prints JSON, and keeps logs in .dev/clustered. Returns 1 if a command fails, a planned step stops
two members of a set at once, the software is not whole after a step, or an acknowledged write is
lost. Sentinel may lose writes, because Redis replicates asynchronously.

A client on each node writes about three times a second. A power cut keeps the page cache, so it
tests replication and failover, not `fsync`. The Redis Cluster has no replicas and RabbitMQ has two
brokers, so both stop while a member is away; `drain --wait` warns only of the second.
"""

from __future__ import annotations

import argparse
import functools
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from benchmarks.cluster.clustered import images
from benchmarks.cluster.clustered.case_runner import CASES, Trial
from benchmarks.cluster.clustered.cluster import Cluster, start_cluster
from benchmarks.support.provenance import about
from benchmarks.support.summaries import summary
from tests.e2e.cluster import Failed
from tests.lab import Host, LabError

PLANNED: Final = ("update", "restart", "drain")
DEFAULT_STEPS: Final = (*PLANNED, "cut-one", "cut-all")
STEPS: Final = (*DEFAULT_STEPS, "failover", "restore")
OFF_S: Final = 45.0  # longer than any case needs to fail over


def run_each(trials: list[Trial], action: Callable[[Trial], None]) -> None:
    """Run an action on all trials at once."""
    with ThreadPoolExecutor(len(trials)) as pool:
        list(pool.map(action, trials))


def disturb(cluster: Cluster, trials: list[Trial], step: str) -> None:
    """Do one step. It hits the node of the first case's primary, or else of one of its members."""
    host = cluster.lab.host(trials[0].choose_victim())
    match step:
        case "update":
            run_each(trials, Trial.update)
        case "restart":
            run_each(trials, Trial.restart)
        case "drain":
            drain_and_reboot(cluster, trials, host)
        case "cut-one":
            host.power_off()
            time.sleep(OFF_S)
            cluster.boot(host)
        case "cut-all":
            with ThreadPoolExecutor() as pool:
                list(pool.map(Host.power_off, cluster.lab.hosts))
            cluster.boot(*cluster.lab.hosts)
        case "failover":
            assert trials[0].primary, "the case has no primary"
            cut_s = time.monotonic()
            host.power_off()
            try:
                trials[0].facts["resumed_s"] = round(trials[0].wait_for_write() - cut_s, 1)
            finally:
                cluster.boot(host)
        case "restore":
            restore_example(cluster, trials[0])


def drain_and_reboot(cluster: Cluster, trials: list[Trial], host: Host) -> None:
    """Reboot even if the drain calls that unsafe: the gap shows whether it was right."""
    try:
        cluster.dray("node", "drain", "--wait", host.name)
    except Failed as error:
        named = [trial for trial in trials if f"{host.name}, {trial.case.project}:" in str(error)]
        if not named:
            raise
        for trial in named:
            trial.facts["called_unsafe"] = True
    finally:
        cluster.reboot(host)
        cluster.retry("node", "activate", host.name)


def restore_example(cluster: Cluster, trial: Trial) -> None:
    """Back up under writes, drop the table, and restore as the example's README says."""
    backup_s = time.monotonic()
    first, *others = (f"patroni/patroni_pg-{slot}" for slot in (1, 2, 3))
    cluster.dray("volume", "backup", first)
    url = "postgres://postgres:lab-only@db"
    cluster.dray("exec", "-T", "patroni/pg", "psql", url, "-c", "drop table writes")
    cluster.dray("stop", "patroni/pg")
    trial.excuse_writes(backup_s)
    cluster.dray("volume", "restore", first, "--at", "latest", "--yes")
    for volume in others:
        cluster.dray("volume", "rm", volume, "--yes")
    cluster.dray("exec", "-T", "patroni/etcd", "etcdctl", "del", "--prefix", "/service/main/")
    cluster.dray("scale", "patroni/pg=1")
    cluster.dray("scale", "patroni/pg=3")


def run_group(group: str, steps: list[str]) -> dict[str, list[dict[str, Any]]]:
    """Take cases through the steps on one new cluster."""
    names = group.split("+")
    with start_cluster(group, {images.CLIENT, *(CASES[name].image for name in names)}) as cluster:
        if "example" in names:
            passphrase = cluster.lab.directory / "passphrase"
            passphrase.write_text("correct horse battery")
            target = (f"{cluster.lab.directory}/backups", "--passphrase-file", str(passphrase))
            cluster.dray("backup-target", "add", "offsite", *target)
        trials = [Trial(cluster, name) for name in names]
        run_each(trials, Trial.deploy)
        for step in steps:
            run_each(trials, Trial.begin)
            try:
                disturb(cluster, trials, step)
            except (Failed, LabError) as error:
                trials[0].facts["error"] = str(error)
            run_each(trials, functools.partial(Trial.finish, step=step))
    return {trial.name: trial.steps for trial in trials}


def has_failed(name: str, row: dict[str, Any]) -> bool:
    """Return whether a step broke a promise."""
    return bool(
        "error" in row
        or not (row["whole"] and row["spread"])
        or (row["lost"] and name != "sentinel")
        or (row["step"] in PLANNED and row["stopped_max"] > 1)
        or (row["step"] == "update" and row["kept"])
        or ((name, row["step"]) == ("example", "update") and not row.get("primary_last"))
    )


def parse_step(text: str) -> list[str]:
    """Expand STEP[:TIMES]."""
    step, _, times = text.partition(":")
    if step not in STEPS:
        raise ValueError(step)
    return [step] * int(times or 1)


def main() -> int:
    """Run the cases, and print their figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument(
        "--steps", nargs="+", type=parse_step, default=[DEFAULT_STEPS], help=", ".join(STEPS)
    )
    arguments = parser.parse_args()
    if unknown := set("+".join(arguments.cases).split("+")) - CASES.keys():
        parser.error(f"unknown cases: {', '.join(unknown)}")
    report, cases = about("clustered"), {}
    for group in arguments.cases:
        cases |= run_group(group, [step for steps in arguments.steps for step in steps])
    rows = [(name, row) for name in cases for row in cases[name]]
    if cuts := [{"resumed_s": row["resumed_s"]} for _, row in rows if "resumed_s" in row]:
        report |= summary(cuts, digits=1)
    print(json.dumps({**report, "cases": cases}, indent=2))
    return int(any(has_failed(name, row) for name, row in rows))


if __name__ == "__main__":
    sys.exit(main())
