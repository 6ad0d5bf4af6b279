"""Measures what people feel every day: dray, Docker Swarm and the engines in turn.

`python -m benchmarks.cluster.everyday [--only ROW…] [--ways WAY…] [--turns N] [--into FILE]` (as
root) has five hosts of the lab, three of them managers, and runs only one way at a time on them;
with `--release sid` they have that Debian release's engine, etcd and Python. dray's cluster is made
by `dray init` and `dray join`; the way `encrypted` is that cluster with WireGuard, which is dray's
default. The Swarm is not encrypted, which is its default. Both get the same plain Compose file with
10 replicas and a single one. The Swarm's copy adds `endpoint_mode: dnsrr`, since VIPs need IP_VS.

- *deploy*: from the command to the start of the last of 1, 20 and 100 replicas, by the engines'
  records. The engines alone: `docker run`, eight at a time.
- *idle*: memory and processor time of the daemons of a manager and of a worker, means. dray's are
  the scheduler and the node daemon, with etcd and the engine apart; the Swarm is the engine.
- *crash*: the only container of a service is killed, until calls by its name are answered again.
  The engines alone: `docker run --restart always`.
- *update*: a changed variable replaces the 10 replicas with each orchestrator's defaults, while 100
  requests a second look the name up and connect anew. Until the start of the last new one;
  *told_s*: until the update is reported done. The engines alone: one is started at a time.
- *paced*: the same with one `update_config` for both, which replaces a replica every few seconds.
  *slow_…_ms*: where the slowest 1 % of the requests have waited, on average.
- *worker*, *leader*: a worker, or the leader's host, loses power, until its replicas run elsewhere,
  and until no other host's DNS names their addresses. See `benchmarks.cluster.node_failover`.

Memory counts each file that a host's processes use once, as on a machine of its own; PSS divides
those files among the hosts. The client has a higher priority than the hosts, so that it does not
count its own wait for a core; `client_wait_s` is the rest of that wait.

Prints JSON, and a table of the medians on standard error. `--into` adds to the turns that a file
has from the same commit, so that they may be measured in several sittings. `--plain` is for a
quick look: making a cluster with certificates takes a minute.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster import replica_start_time
from benchmarks.cluster.everyday.measurements import DEPLOYED, Run, deployed, rows
from benchmarks.cluster.everyday.orchestrators import MANAGERS, Dray, Engines, Swarm, Way
from benchmarks.cluster.everyday.results import Turn, merged, summarised, table
from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster
from tests.e2e.secure_cluster import formed_cluster
from tests.lab import Lab, LabError
from tests.lab.etcd import EtcdCluster
from tests.lab.releases import SUITES

HOSTS: Final = 5
ROWS: Final = ("deploy", "idle", "crash", "update", "paced", "worker", "leader")
WAYS: Final = ("dray", "encrypted", "swarm", "docker")


def plain_cluster(lab: Lab) -> Cluster:
    """Make a cluster without certificates, which takes less time; its daemons do not run."""
    managers = lab.hosts[:MANAGERS]
    cluster = Cluster(lab, EtcdCluster(MANAGERS, lab.directory / "etcd", hosts=managers))
    with cluster.etcd:
        cluster.init(managers[0])
    return cluster


@contextlib.contextmanager
def made(
    names: Collection[str], *, is_plain: bool, release: str = "", has_health_check: bool = False
) -> Iterator[dict[str, Way]]:
    """Give the ways by name; none of them runs."""
    # Swarm does not bear live-restore.
    with Lab.up(HOSTS, engine={"live-restore": False}, releases=[release] * HOSTS) as lab:
        replica_start_time.make_bridges(lab.hosts)
        found: dict[str, Way] = {}
        if "dray" in names or "encrypted" in names:
            cluster = plain_cluster(lab) if is_plain else formed_cluster(lab, MANAGERS)
            found["dray"] = Dray(cluster, lab.hosts, has_health_check=has_health_check)
            found["encrypted"] = Dray(
                cluster, lab.hosts, is_encrypted=True, has_health_check=has_health_check
            )
        found["swarm"] = Swarm(lab.hosts, lab.directory, has_health_check=has_health_check)
        found["docker"] = Engines(lab.hosts)
        yield {name: way for name, way in found.items() if name in names}


def measured(way: Way, only: Collection[str], counts: Sequence[int]) -> Iterator[tuple[str, Run]]:
    """Run one way, and yield its rows."""
    wanted = {name: row for name, row in rows(way).items() if name in only}
    if not wanted and "deploy" not in only:
        return
    with way.alone():
        if "deploy" in only:
            yield "deploy", deployed(way, counts)
        if wanted:
            way.serve()
            for name, row in wanted.items():
                yield name, row()
            way.clear()


def measure(
    ways: dict[str, Way], only: Collection[str], counts: Sequence[int], turns: int, commit: str
) -> Iterator[Turn]:
    """Yield what each turn gives; the order of the ways changes."""
    names = list(ways)
    for number in range(turns):
        first = number % len(names)
        for name in [*names[first:], *names[:first]]:
            load = round(os.getloadavg()[0], 1)
            for row, figures in measured(ways[name], only, counts):
                yield Turn(row, name, commit, load, figures)


def keeper(path: Path | None, told: dict[str, object]) -> Callable[[Sequence[Turn]], str]:
    """Return what writes all turns to a file of results, if there is one, and returns them."""
    before: list[Turn] = []
    if path is not None and path.exists():
        before = [Turn.from_json(each) for each in json.loads(path.read_text())["each"]]

    def keep(new: Sequence[Turn]) -> str:
        turns = merged(before, new)
        summaries = summarised(turns)
        each = [turn.as_json() for turn in turns]
        result: dict[str, Any] = {**told, "hosts": HOSTS, "rows": summaries, "each": each}
        text = json.dumps(result, indent=2, allow_nan=False) + "\n"
        if path is not None:
            path.write_text(text)
        print(table(summaries), file=sys.stderr, flush=True)
        return text

    return keep


def main() -> None:
    """Measure, keep and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS, metavar="ROW")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS, metavar="WAY")
    parser.add_argument("--deploy", type=int, nargs="+", default=DEPLOYED, metavar="REPLICAS")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--into", type=Path, metavar="FILE", help="results that turns are added to")
    parser.add_argument("--plain", action="store_true", help="dray without certificates")
    parser.add_argument("--release", choices=SUITES, default="", help="of Debian, for all hosts")
    parser.add_argument("--health-check", action="store_true", help="for the 10 replicas")
    given = parser.parse_args()
    told = about("everyday")
    keep = keeper(given.into, told)
    found: list[Turn] = []
    problem = None
    # What was measured until then counts.
    with (
        contextlib.suppress(KeyboardInterrupt),
        made(
            given.ways,
            is_plain=given.plain,
            release=given.release,
            has_health_check=given.health_check,
        ) as ways,
    ):
        told["engine"] = next(iter(ways.values())).hosts[0].docker.version()["Version"]
        try:
            for turn in measure(ways, given.only, given.deploy, given.turns, str(told["commit"])):
                found.append(turn)
                print(json.dumps(turn.as_json()), file=sys.stderr, flush=True)
                if given.into is not None:
                    keep(found)
        except LabError as error:
            problem = f"the turns are incomplete: {error}"
    print(keep(found), end="")
    sys.exit(problem)


if __name__ == "__main__":
    main()
