"""Measures log search beside `zstd -dc | grep`, rotation, and what archiving costs a rollout.

`python -m benchmarks.cluster.log_search_and_archiving [--nodes 3] [--search-mb 1000] [--write-mb
10000] [--runs 3]` (as root) starts a lab. The searched archives are written with the node's own
code, not through Docker; `--search-mb` is their text on each node. Prints JSON; returns 1 if a
search takes more than twice as long as the pipeline, or a log exceeds its limit.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from benchmarks.support.summaries import beside
from dray.model import SlotKey
from dray.node.agent.logs.blocks import append_block
from dray.node.agent.logs.core import ArchivedLog
from dray.node.runtime.interface import LogChunk, LogStream
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster
from tests.support.builders import task_id

ARCHIVE: Final = "/var/lib/dray/node/logs"
FILE_MB: Final = 25  # of text: about what a rotated log holds
LIMIT_MB: Final = 51  # five files of 10 MB; each may exceed that by a line
PATTERNS: Final = {
    "text": "connection refused",
    "class": "status=5[0-9][0-9]",
    "alternatives": "panic|refused|timed out",
}
LINE: Final = "INFO request id=%016x method=GET path=/api/orders/%d status=%d duration_ms=%d %s"
COMPOSE: Final = """
name: {project}
services:
  web:
    image: dray-test/busybox:1
    command: [sh, -c, "{script}; echo; echo done; sleep 1d"]
    stop_grace_period: 0s
    deploy:
      placement: {{constraints: [node.hostname == {node}]}}
      update_config: {{monitor: 0s}}
"""


def deploy(cluster: Cluster, project: str, script: str) -> float:
    """Run a script on the first host; return how long `dray up` took."""
    began_s = time.monotonic()
    cluster.up(COMPOSE.format(project=project, script=script, node=cluster.lab.hosts[0].name))
    return time.monotonic() - began_s


def is_done(cluster: Cluster, project: str) -> bool:
    """Return whether the script has ended."""
    (container,) = cluster.lab.hosts[0].containers(f"dray.project={project}")
    return container.logs(tail=1) == b"done\n"


def write_sample(path: Path, start_ns: int) -> int:
    """Write an archived log in which one line of 50,000 matches; return its number of lines."""
    rng, count, size_bytes = random.Random(1), 0, 0
    while size_bytes < FILE_MB * 10**6:
        chunks = []
        for number in range(count, count + 2_500):
            status, end = (200, "ok") if number % 50_000 else (502, "connection refused")
            fields = (rng.getrandbits(64), rng.randrange(10**6), status, rng.randrange(500), end)
            chunks.append(LogChunk(LogStream.STDOUT, start_ns + number, (LINE % fields).encode()))
        append_block(path, chunks)
        count, size_bytes = count + len(chunks), size_bytes + sum(len(c.data) + 1 for c in chunks)
    return count


def fill_archives(cluster: Cluster, sample: Path, size_mb: int) -> None:
    """Give each node logs of removed containers, and restart its daemon."""
    deploy(cluster, "search", "true")
    start_ns = time.time_ns()
    end_ns = start_ns + write_sample(sample, start_ns)
    for host in cluster.lab.hosts:
        host.exec(["mkdir", "-p", ARCHIVE])
        for attempt in range(1, max(1, size_mb // FILE_MB) + 1):
            slot, task = SlotKey("search", "web", 1), task_id(host.index)
            log = ArchivedLog(slot, attempt, task, 1, False, start_ns, end_ns)
            host.exec(["cp", sample, f"{ARCHIVE}/{log.file_name}"])
        cluster.start_node(host)
    query = ("logs", "--grep", "refused", "--tail", "1", "search/web")
    count = len(cluster.lab.hosts)
    cluster.wait(lambda: len(cluster.dray(*query).splitlines()) == count, "all nodes respond")


def measure_search(cluster: Cluster, runs: int) -> dict[str, Any]:
    """Search all nodes at once in both ways, by turns, and compare the results."""
    ways: dict[str, list[dict[str, float]]] = {"zstd_grep_s": [], "dray_s": []}
    for _ in range(runs):
        for figures in ways.values():
            figures.append({})
        for name, pattern in PATTERNS.items():

            def search(host: Host, pattern: str = pattern) -> str:
                script = f'zstd -dc {ARCHIVE}/search~*.zst | LC_ALL=C grep -E "$0"'
                return host.exec(["sh", "-c", script, pattern], timeout_s=300).stdout

            began_s = time.monotonic()
            with ThreadPoolExecutor(len(cluster.lab.hosts)) as pool:
                expected = "".join(pool.map(search, cluster.lab.hosts))
            between_s = time.monotonic()
            flags = ("--no-log-prefix", "--grep", pattern)
            out = cluster.dray("logs", *flags, "search/web", limit_s=300)
            ways["dray_s"][-1][name] = time.monotonic() - between_s
            ways["zstd_grep_s"][-1][name] = between_s - began_s
            assert sorted(out.splitlines()) == sorted(expected.splitlines()) != []
    return beside(ways)


def measure_rotation(cluster: Cluster, size_mb: int) -> dict[str, float]:
    """Return the largest size of the log files of a container that writes without pause."""
    host, began_s = cluster.lab.hosts[0], time.monotonic()
    deploy(cluster, "flood", f"yes {'x' * 3_999} | head -c {size_mb * 10**6}")
    (container,) = host.containers("dray.project=flood")
    usage = ["sh", "-c", 'stat -c %s "$0"* 2>/dev/null; true', container.attrs["LogPath"]]
    sizes = []

    def has_ended() -> bool:
        sizes.append(sum(map(int, host.exec(usage).stdout.split())))
        return container.logs(tail=1) == b"done\n"

    cluster.wait(has_ended, "it has written all", deadline_s=3_600, poll_s=0.5)
    took_s = round(time.monotonic() - began_s)
    return {"written_mb": size_mb, "took_s": took_s, "on_disk_max_mb": round(max(sizes) / 1e6, 1)}


def measure_rollouts(cluster: Cluster, runs: int) -> dict[str, Any]:
    """Replace a container with an empty log and one with a full log, by turns."""
    host, text = cluster.lab.hosts[0], "x" * 90
    ways: dict[str, list[dict[str, float]]] = {"empty_log_s": [], "full_log_s": []}
    deploy(cluster, "roll", "true")
    for _ in range(runs):
        # Each script replaces the other one's container.
        for figures, script in zip(
            ways.values(), (f"seq 400000 | sed s/^/{text}/", "true"), strict=True
        ):
            began_s = time.monotonic()
            up_s = deploy(cluster, "roll", script)
            cluster.wait(
                lambda: len(host.containers("dray.project=roll", with_ended=True)) == 1,
                "it is gone",
            )
            removed_s = time.monotonic() - began_s
            cluster.wait(lambda: is_done(cluster, "roll"), "it has written all")
            figures.append({"up": up_s, "old_container_removed": removed_s})
    assert cluster.dray("logs", "--previous", "-n", "3", "roll/web").count(f"{text}400000") == 1
    return beside(ways)


def main() -> int:
    """Measure and print; fail if a target is missed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--search-mb", type=int, default=1_000)
    parser.add_argument("--write-mb", type=int, default=10_000)
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    result = {**about("logs"), "nodes": args.nodes, "searched_mb_per_node": args.search_mb}
    with (
        Lab.up(args.nodes) as lab,
        tempfile.TemporaryDirectory() as directory,
        EtcdCluster(1, Path(directory), hosts=lab.hosts[:1]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:1], lab.hosts) as cluster,
    ):
        fill_archives(cluster, Path(directory, "sample"), args.search_mb)
        result["search"] = measure_search(cluster, args.runs)
        result["rollout"] = measure_rollouts(cluster, args.runs)
        result["rotation"] = measure_rotation(cluster, args.write_mb)
    print(json.dumps(result, indent=2))
    is_slow = any(figure["ratio"] > 2 for figure in result["search"].values())
    return int(is_slow or result["rotation"]["on_disk_max_mb"] > LIMIT_MB)


if __name__ == "__main__":
    sys.exit(main())
