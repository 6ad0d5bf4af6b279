"""Cuts nodes with singletons off, again and again, and looks whether one ever ran twice.

`python -m benchmarks.cluster.singletons_during_partitions [--partitions N] [--singletons N]
[--leaders N]` (as root) brings up a cluster on hosts of the lab: three with etcd and schedulers,
three that run singletons. Each of these writes the time into a file of its host ten times a second,
and all hosts have one clock. The node with most of them is cut off from everybody or from the
schedulers alone, in both directions or one, by turns, until its singletons run elsewhere. Prints
JSON:

- *overlap_s*: how long two tasks of one singleton wrote at the same time, in all;
- *replaced_s*: from the cut to the first line of the next task.

Before that the leading scheduler is killed `--leaders` times: *ended* counts the singletons that
this ended, and *silent_s* is the longest time in which one wrote nothing.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from benchmarks.support.summaries import shown, summary
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.wait import wait_for

CONTROL_HOSTS: Final = 3
WORKERS: Final = 3
FOLDER: Final = "/var/lib/beats"
POLL_S: Final = 0.25  # seldom: the engines have containers to start
LIMIT_S: Final = 300.0  # also on a busy machine
WATCH_S: Final = 12.0  # after a leader's death: longer than any grant
# The whole machine is mounted, since that holds a service on no node.
SERVICE: Final = """
  one{number}:
    image: dray-test/busybox:1
    volumes: ["/:/host"]
    x-dray: {{singleton: true}}
    deploy: {{placement: {{constraints: [node.role == worker]}}}}
    command:
      - sh
      - -c
      - |
        trap 'exit 0' TERM
        mkdir -p /host{folder}
        file=/host{folder}/$$DRAY_SERVICE.$$DRAY_FENCE
        while read now _ </proc/uptime; do echo $$now >>$$file; sleep 0.1; done
"""


@dataclass(frozen=True, slots=True)
class Life:
    """One task, by its file: its fencing token, and when it wrote first and last."""

    path: Path
    fence: str
    first_s: float
    last_s: float

    def silent_s(self, since_s: float, until_s: float) -> float:
        """Return the longest time in which it wrote nothing, within these bounds."""
        beats = [float(line) for line in self.path.read_text().splitlines()]
        times = (*(each for each in beats if each > since_s), until_s)
        return max((b - a for a, b in itertools.pairwise((since_s, *times))), default=0.0)


def now_s() -> float:
    """Return the time that containers write."""
    return float(Path("/proc/uptime").read_text().split()[0])


def lives(hosts: Sequence[Host]) -> dict[str, list[Life]]:
    """Return the tasks of each singleton, in the order in which they began."""
    found: dict[str, list[Life]] = {}
    for host in hosts:
        for path in host.outside_path(FOLDER).glob("*"):
            with path.open("rb") as file:
                first = file.readline()
                file.seek(max(0, path.stat().st_size - 64))
                last = file.read().split(b"\n")[-2:-1] or [b""]
            if last[0]:
                service, _, fence = path.name.partition(".")
                life = Life(path, fence, float(first), float(last[0]))
                found.setdefault(service, []).append(life)
    return {key: sorted(each, key=lambda life: life.first_s) for key, each in found.items()}


def overlap_s(tasks: Sequence[Life]) -> float:
    """Return how long two tasks of one singleton wrote at the same time."""
    return sum(
        max(0.0, min(one.last_s, other.last_s) - other.first_s)
        for one, other in itertools.combinations(tasks, 2)
    )


def cut_off(cluster: Cluster, host: Host, turn: int) -> str:
    """Cut a host off in one of several ways; return in which."""
    control = cluster.lab.hosts[:CONTROL_HOSTS]
    ways = (("both", None), ("both", control), ("in", None), ("out", None), ("out", control))
    direction, peers = ways[turn % len(ways)]
    host.cut(direction, peers)
    return f"{direction}, {'everybody' if peers is None else 'the schedulers'}"


def running_on(host: Host) -> set[str]:
    """Return the singletons that run on a host."""
    since_s = now_s() - 1.0
    return {key for key, tasks in lives([host]).items() if tasks[-1].last_s > since_s}


def wait_all_run(cluster: Cluster, singletons: int) -> None:
    """Wait until every singleton runs, and every scheduler and node is there."""
    workers = cluster.lab.hosts[CONTROL_HOSTS:]
    wait_for(
        lambda: sum(len(running_on(host)) for host in workers) >= singletons,
        "all singletons run",
        deadline_s=LIMIT_S,
        poll_s=POLL_S,
    )
    cluster.wait(
        lambda: len(cluster.json("status")["schedulers"]) == CONTROL_HOSTS, "all schedulers are up"
    )
    cluster.wait_ready(WORKERS)


def one_partition(cluster: Cluster, turn: int) -> Iterator[dict[str, Any]]:
    """Cut a node off until its singletons run elsewhere; yield a row for each of them."""
    workers = cluster.lab.hosts[CONTROL_HOSTS:]
    victim = max(workers, key=lambda host: len(running_on(host)))
    others, lost = [host for host in workers if host is not victim], running_on(victim)
    began_s = now_s()
    way = cut_off(cluster, victim, turn)

    def replaced() -> dict[str, float]:
        return {
            service: first
            for service, tasks in lives(others).items()
            if service in lost and (first := tasks[-1].first_s) > began_s
        }

    wait_for(
        lambda: replaced().keys() == lost, "all run elsewhere", deadline_s=LIMIT_S, poll_s=POLL_S
    )
    found = replaced()
    victim.heal()
    for service in sorted(lost):
        yield {"way": way, "replaced_s": found[service] - began_s}


def kill_leader(cluster: Cluster) -> dict[str, float]:
    """Kill the leading scheduler, and look how the singletons take it."""
    workers = cluster.lab.hosts[CONTROL_HOSTS:]
    leader = cluster.json("status")["leader"]["address"]
    host = next(each for each in cluster.lab.hosts if leader.startswith(f"{each.address}:"))
    before, began_s = {key: each[-1].fence for key, each in lives(workers).items()}, now_s()
    cluster.schedulers[host.index].kill()
    time.sleep(WATCH_S)
    ended_s = now_s()
    after = {key: each[-1] for key, each in lives(workers).items()}
    cluster.start_scheduler(host)
    ended = sum(after[key].fence != fence for key, fence in before.items())
    silent_s = max(life.silent_s(began_s, ended_s) for life in after.values())
    return {"ended": float(ended), "silent_s": silent_s}


@contextlib.contextmanager
def running(singletons: int) -> Iterator[Cluster]:
    """Give a cluster that runs so many singletons."""
    with Lab.up(CONTROL_HOSTS + WORKERS) as lab, tempfile.TemporaryDirectory() as folder:
        control, workers = lab.hosts[:CONTROL_HOSTS], lab.hosts[CONTROL_HOSTS:]
        with (
            EtcdCluster(len(control), Path(folder), hosts=control) as etcd,
            cluster_on(lab, etcd, control, workers) as cluster,
        ):
            services = (SERVICE.format(number=n, folder=FOLDER) for n in range(singletons))
            cluster.up(f"name: ones\nservices:{''.join(services)}", "--detach")
            yield cluster


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--partitions", type=int, default=25, help="cuts of a node")
    parser.add_argument("--singletons", type=int, default=8)
    parser.add_argument("--leaders", type=int, default=3, help="leaders that are killed")
    given = parser.parse_args()
    told = about("singletons_during_partitions")
    rows: list[dict[str, Any]] = []
    leaders: list[dict[str, float]] = []
    with running(given.singletons) as cluster:
        workers = cluster.lab.hosts[CONTROL_HOSTS:]
        with contextlib.suppress(KeyboardInterrupt):  # what was measured until then counts
            for _ in range(given.leaders):
                wait_all_run(cluster, given.singletons)
                leaders.append(kill_leader(cluster))
                print(json.dumps({"leader": shown(leaders[-1])}), file=sys.stderr, flush=True)
            for turn in range(given.partitions):
                wait_all_run(cluster, given.singletons)
                found = list(one_partition(cluster, turn))
                rows += found
                worst_s = max((row["replaced_s"] for row in found), default=0.0)
                print(turn, len(found), found and found[0]["way"], worst_s, file=sys.stderr)
        every = lives(workers)
    overlaps = {key: overlap_s(tasks) for key, tasks in every.items()}
    fences = [[life.fence for life in tasks] for tasks in every.values()]
    result = {
        **told,
        "partitions": given.partitions,
        "singletons_cut_off": len(rows),
        "overlap_s": round(sum(overlaps.values()), 2),
        "overlapping": [key for key, overlap in overlaps.items() if overlap > 0.0],
        "fences_grow": all(each == sorted(each) for each in fences),
        "ways": {
            way: summary([{"replaced_s": row["replaced_s"]} for row in rows if row["way"] == way])
            for way in sorted({row["way"] for row in rows})
        },
        "leaders": summary(leaders) if leaders else {},
    }
    print(json.dumps(result, indent=2, allow_nan=False))
    return 1 if result["overlapping"] or not result["fences_grow"] else 0


if __name__ == "__main__":
    sys.exit(main())
