"""Lets a job run by the clock on real engines while the leader is killed again and again.

`python -m benchmarks.cluster.jobs_during_failover [--ticks 200] [--every 4] [--kill 12]` (as root)
brings up three hosts of the lab, two of them with a scheduler. Every few seconds the leading
scheduler is killed, and started again. Each container of the job writes its tick, its run and the
time to a file of its host, and ticks are counted from these files, whatever the cluster says.
Prints JSON; returns 1 if a tick was missed or ran twice.

A tick that comes while the run before it is under way is skipped: the cluster tells the last such
one, and what nobody saw in time counts as missed. So give runs the time to end (`--every 10 --kill
30`). Of several ticks between the death of a leader and the first plan of the next one the last one
runs.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster, Failed, cluster_on
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster

HOSTS: Final = 3
LOOK_S: Final = 1.0
AWAY_MAX_S: Final = 15.0  # how long the election of a leader may take on a busy machine
FILE: Final = "/var/lib/beats/runs"
COMPOSE: Final = """
name: shop
services:
  beat:
    image: dray-test/busybox:1
    command: ["sh", "-c", "echo $$DRAY_TICK $$RUN $$(date +%s) >> /beats/runs"]
    environment: {{RUN: "{{{{.Service.Name}}}}"}}
    volumes: ["/var/lib/beats:/beats"]
    stop_grace_period: 0s
    x-dray: {{schedule: "@every {every_s}s"}}
"""


class Ticks:
    """What the cluster says of the ticks of the job."""

    def __init__(self, cluster: Cluster) -> None:
        """Begin without any."""
        self._cluster = cluster
        self.made: dict[float, float] = {}  # when the run of a tick was made
        self.failed: set[int] = set()
        self.skipped: dict[float, str] = {}

    def look(self) -> None:
        """Take over what is kept of the last runs."""
        try:
            (job,) = self._cluster.json("jobs", "shop/beat")
        except Failed:
            return  # nobody leads, or the scheduler that was asked was killed
        if job["skipped"]:
            self.skipped[_unix_s(job["skipped"])] = job["skipped_reason"]
        for run in job["runs"]:
            self.made[_unix_s(run["due"])] = _unix_s(run["created"])
            if run["exit_code"]:
                self.failed.add(run["run"])


def _unix_s(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def written(hosts: Sequence[Host]) -> dict[float, list[float]]:
    """Return when the containers of each tick began, by what they have written themselves."""
    found: dict[float, list[float]] = {}
    for host in hosts:
        for line in host.exec(["cat", FILE], check=False).stdout.splitlines():
            tick, _, began_unix_s = line.split()
            found.setdefault(_unix_s(tick), []).append(float(began_unix_s))
    return found


def kill_leaders(cluster: Cluster, every_s: float, is_over: threading.Event) -> list[float]:
    """Kill the leading scheduler while there is another one, and start it anew; return when."""
    killed = []
    while not is_over.wait(every_s):
        try:
            status: dict[str, Any] = cluster.json("status")
        except Failed:
            continue
        for host in cluster.lab.hosts:
            leader = status["leader"] if len(status["schedulers"]) > 1 else None
            if leader and leader["address"].startswith(f"{host.address}:"):
                killed.append(time.time())
                cluster.schedulers[host.index].kill()
                cluster.start_scheduler(host)
    return killed


def measure(cluster: Cluster, ticks_max: int, every_s: int, kill_every_s: float) -> dict[str, Any]:
    """Let the job run, and return what became of its ticks."""
    cluster.up(COMPOSE.format(every_s=every_s))
    ticks, is_over = Ticks(cluster), threading.Event()
    killed: list[float] = []
    killer = threading.Thread(
        target=lambda: killed.extend(kill_leaders(cluster, kill_every_s, is_over))
    )
    killer.start()
    try:
        while len(ticks.made) + len(ticks.skipped.keys() - ticks.made) < ticks_max:
            time.sleep(LOOK_S)
            ticks.look()
    finally:
        is_over.set()
        killer.join()
    cluster.wait(lambda: _is_at_rest(cluster), "no run is under way")
    ticks.look()
    ran = written(cluster.lab.hosts)
    seen = ran.keys() | ticks.skipped.keys()
    due = range(int(min(seen)), int(max(seen)) + 1, every_s)
    unseen = [tick for tick in due if float(tick) not in seen]
    led = [tick for tick in unseen if not _is_excused(tick, ticks.made, killed)]
    return {
        "ticks": len(due),
        "ran_once": sum(len(began) == 1 for began in ran.values()),
        "ran_twice": [tick for tick, began in ran.items() if len(began) > 1],
        "missed": led,
        "nobody_led": len(unseen) - len(led),
        "skipped": Counter(ticks.skipped[each] for each in ticks.skipped.keys() - ran),
        "failed": len(ticks.failed),
        "latest_s": max(began[0] - tick for tick, began in ran.items()),
        "leaders_killed": len(killed),
    }


def _is_excused(tick: float, made: Mapping[float, float], killed: Sequence[float]) -> bool:
    """Return whether a leader died before a tick, and the next one planned after a later one."""
    later = min((made[each] for each in made if each > tick), default=tick)
    return any(tick - AWAY_MAX_S < each < later for each in killed)


def _is_at_rest(cluster: Cluster) -> bool:
    """Return whether the last run was seen to its end; the job itself goes on."""
    (job,) = cluster.json("jobs", "shop/beat")
    return all(run["exit_code"] is not None for run in job["runs"])


def main() -> int:
    """Measure, print, and fail when a tick was missed or ran twice."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--ticks", type=int, default=200)
    parser.add_argument("--every", type=int, default=4, metavar="S", help="between two ticks")
    parser.add_argument("--kill", type=float, default=12.0, metavar="S", help="between two kills")
    given = parser.parse_args()
    told = about("jobs")
    with (
        Lab.up(HOSTS) as lab,
        tempfile.TemporaryDirectory() as folder,
        EtcdCluster(1, Path(folder), hosts=lab.hosts[2:]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:2], lab.hosts) as cluster,
    ):
        seen = measure(cluster, given.ticks, given.every, given.kill)
    print(json.dumps({**told, **seen}, indent=2))
    return 1 if seen["missed"] or seen["ran_twice"] else 0


if __name__ == "__main__":
    sys.exit(main())
