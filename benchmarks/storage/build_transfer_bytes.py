"""Measures the bytes that `dray up --build` moves. Prints JSON.

`python -m benchmarks.storage.build_transfer_bytes [--stores S S S]` (as root) starts three nodes
and a client host. It builds an image of 191 MB under three service names, deploys it, changes one
line in its top layer of 5 MB and deploys again. The content is random, so it does not compress.

Bytes are counted at the hosts' network interfaces from the start of the command to its end, and so
include packet headers, API calls and gossip. Ratios are to the size of the new layers. The peer is
`docker save | ssh NODE docker load`: one archive with the three names for each node.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster

MB: Final = 1_000_000
BASE_BYTES: Final = 184 * MB  # busybox adds 2 MB
APP_BYTES: Final = 5 * MB
TIMEOUT_S: Final = 600.0
SERVICES: Final = ("web", "worker", "mailer")
STORES: Final[dict[str, tuple[str, dict[str, object]]]] = {  # the lab release and engine settings
    "classic": ("", {}),
    "classic28": ("sid", {}),
    "containerd": ("sid", {"features": {"containerd-snapshotter": True}}),
}
DOCKERFILE: Final = """\
FROM dray-test/busybox:1
COPY base /base
COPY app /app
CMD ["sh", "-c", "trap exit TERM; while :; do sleep 1; done"]
"""
COMPOSE: Final = """\
name: shop
x-service: &service
  build: .
  deploy: {mode: global, update_config: {parallelism: 0, monitor: 0s}}
services: {web: *service, worker: *service, mailer: *service}
"""


def write_project(directory: Path) -> None:
    """Write the Compose file and the build context."""
    rng = random.Random(1)
    (directory / "app").mkdir(parents=True)
    (directory / "base").write_bytes(rng.randbytes(BASE_BYTES))
    (directory / "app/assets").write_bytes(rng.randbytes(APP_BYTES))
    (directory / "Dockerfile").write_text(DOCKERFILE)
    (directory / "compose.yaml").write_text(COMPOSE)


def read_counters(host: Host) -> tuple[int, int]:
    """Return the bytes that a host has received and sent."""
    table = Path(f"/proc/{host.init_pid}/net/dev").read_text()
    fields = table.partition("eth0:")[2].split()
    return int(fields[0]), int(fields[8])


def deploy(cluster: Cluster, directory: Path, line: str) -> dict[str, Any]:
    """Deploy the project with a line in its top layer; check that every node runs it."""
    *nodes, client = hosts = cluster.lab.hosts
    (directory / "app/version").write_text(line)
    before, started_s = [read_counters(host) for host in hosts], time.monotonic()
    arguments = ("up", "--build", "-f", str(directory / "compose.yaml"))
    cluster.dray(*arguments, on=client, limit_s=TIMEOUT_S)
    took_s, after = time.monotonic() - started_s, [read_counters(host) for host in hosts]
    for node in nodes:
        lines = [container.exec_run("cat /app/version").output for container in node.containers()]
        assert lines == [line.encode()] * len(SERVICES), (node, lines)
    return {
        "took_s": round(took_s, 1),
        "client_sent_bytes": after[-1][1] - before[-1][1],
        "node_received_bytes": [after[index][0] - before[index][0] for index in range(len(nodes))],
    }


def add_ratios(figures: dict[str, Any], layers_bytes: int) -> dict[str, Any]:
    """Return the figures with their ratios to the size of the new layers."""
    return figures | {
        "new_layers_bytes": layers_bytes,
        "client_ratio": round(figures["client_sent_bytes"] / layers_bytes, 3),
        "node_ratios": [round(size / layers_bytes, 3) for size in figures["node_received_bytes"]],
    }


def measure(stores: Sequence[str], changes: int) -> dict[str, Any]:
    """Return the figures of a first deployment, and the medians of several changes."""
    stores = (*stores, "classic")  # only this machine's own system has the docker command
    releases, engines = zip(*(STORES[store] for store in stores), strict=True)
    with (
        Lab.up(4, releases=releases, engines=engines) as lab,
        tempfile.TemporaryDirectory() as name,
    ):
        (*nodes, client), directory = lab.hosts, Path(name) / "shop"
        write_project(directory)
        with (
            EtcdCluster(1, Path(name), hosts=nodes[:1]) as etcd,
            cluster_on(lab, etcd, nodes[:1], nodes) as cluster,
        ):
            first = deploy(cluster, directory, "version 0")
            runs = [deploy(cluster, directory, f"version {n}") for n in range(1, changes + 1)]
        names = " ".join(f"shop-{service}" for service in SERVICES)
        archive_bytes = int(client.exec(["sh", "-c", f"docker save {names} | wc -c"]).stdout)
        versions = [host.docker.version()["Version"] for host in lab.hosts]
    received = zip(*(run["node_received_bytes"] for run in runs), strict=True)
    change = {
        "took_s": statistics.median(run["took_s"] for run in runs),
        "client_sent_bytes": statistics.median(run["client_sent_bytes"] for run in runs),
        "node_received_bytes": [statistics.median(sizes) for sizes in received],
    }
    return {
        "engines": [f"{version} {store}" for version, store in zip(versions, stores, strict=True)],
        "first_deployment": add_ratios(first, BASE_BYTES + APP_BYTES),  # the nodes have busybox
        "one_line_change": add_ratios(change, APP_BYTES),
        "docker_save": {
            "client_sent_bytes": archive_bytes * len(nodes),
            "node_received_bytes": archive_bytes,
        },
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--stores",
        nargs=3,
        choices=STORES,
        default=("classic", "containerd", "classic28"),
        help="the image stores of the three nodes, of which the first leads",
    )
    parser.add_argument("--changes", type=int, default=3, help="how many changes are deployed")
    options = parser.parse_args()
    origin = about("build_transfer_bytes")
    print(json.dumps({**origin, "figures": measure(options.stores, options.changes)}, indent=2))


if __name__ == "__main__":
    main()
