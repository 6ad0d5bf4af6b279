"""Measures the time from a git push to the start of its rollout, with the default settings.

`python -m benchmarks.cluster.git_sync [--pushes 10]` (as root) starts one lab host and a local
repository. Pushes are spread evenly over the polling interval. Prints JSON with the seconds until
the new revision is stored and until its container starts; returns 1 if a revision took more than 10
s.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path
from typing import Final

from benchmarks.support.provenance import about
from benchmarks.support.summaries import summary
from dray.views import SyncSpec
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import Lab
from tests.lab.etcd import EtcdCluster
from tests.support.servers.git import GitRemote

TARGET_S: Final = 10.0
COMPOSE: Final = """
services:
  web:
    image: dray-test/busybox:1
    command: [sleep, "1000"]
    labels: [push={number}]
    stop_grace_period: 0s
    deploy: {{update_config: {{monitor: 1s}}}}
"""


def measure_push(
    cluster: Cluster, remote: GitRemote, number: int, phase: float
) -> dict[str, float]:
    """Move the branch at a fraction of the interval after a poll, and time the rollout."""
    host = cluster.lab.hosts[0]
    cluster.dray("sync", "run", "shop")  # waits for the last rollout
    cluster.dray("sync", "run", "shop")  # restarts the interval
    time.sleep(phase * SyncSpec("").interval_s)
    pushed_unix_s = time.time()
    commit = remote.commit({"compose.yaml": COMPOSE.format(number=number)})
    listing = ["docker", "ps", "-q", "--filter", f"label=push={number}"]
    cluster.wait(lambda: bool(host.exec(listing).stdout), "the new container runs")
    container = host.exec(listing).stdout.strip()
    started = host.exec(["docker", "inspect", "-f", "{{.State.StartedAt}}", container]).stdout
    revision = cluster.json("history", "shop/web")[0]
    assert revision["git_commit"] == commit
    times = {"revision_stored_s": revision["created"], "container_started_s": started.strip()}
    return {
        name: datetime.fromisoformat(text).timestamp() - pushed_unix_s
        for name, text in times.items()
    }


def main() -> int:
    """Measure and print; fail if the target is missed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--pushes", type=int, default=10)
    pushes = parser.parse_args().pushes
    environment = about("git_sync")
    with (
        Lab.up(1) as lab,
        tempfile.TemporaryDirectory() as directory,
        EtcdCluster(1, Path(directory), hosts=lab.hosts) as etcd,
        cluster_on(lab, etcd, lab.hosts, lab.hosts) as cluster,
    ):
        remote = GitRemote(Path(directory, "shop"))
        remote.commit({"compose.yaml": COMPOSE.format(number="first")})
        cluster.dray("sync", "add", str(remote.directory))
        runs = [measure_push(cluster, remote, number, number / pushes) for number in range(pushes)]
    print(json.dumps({**environment, **summary(runs, with_all=True)}, indent=2))
    return int(any(run["revision_stored_s"] > TARGET_S for run in runs))


if __name__ == "__main__":
    sys.exit(main())
