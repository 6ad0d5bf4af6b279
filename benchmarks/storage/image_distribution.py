"""Measures who sends the bytes when a built image goes to many nodes. Prints JSON.

`python -m benchmarks.storage.image_distribution [--nodes 16] [--zones 2] [--mb 200]` (as root)
starts the nodes, a host with only the leader and etcd, and a client host. `dray up --build` sends
them an image of random bytes, which every node must then have with the client's layers.

Bytes are counted at the hosts' network interfaces, and so include packet headers, API calls and
gossip. A copy is the size of the new layer. The client's upload passes the leader, which accounts
for one copy there. The baseline is `docker save` to each node: one host sends all copies.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.node.containers.daemon_overhead import cpu_s
from benchmarks.storage.build_transfer_bytes import MB, read_counters
from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster, running
from tests.lab import BUSYBOX, Lab
from tests.lab.etcd import EtcdCluster

TIMEOUT_S: Final = 900.0
BOOTS_MAX: Final = 4  # at a time: an engine gives up on a containerd that starts slowly
DOCKERFILE: Final = f'FROM {BUSYBOX.reference}\nCOPY data /data\nCMD ["sleep", "100000"]\n'
COMPOSE: Final = "name: shop\nservices: {web: {build: ., stop_signal: SIGKILL}}\n"


def deploy(cluster: Cluster, directory: Path, zones: dict[str, str]) -> dict[str, Any]:
    """Deploy the project; return who sent how many copies of its layer."""
    leader, client, *nodes = hosts = cluster.lab.hosts
    layer_bytes, leader_pid = (directory / "data").stat().st_size, cluster.schedulers[1].pid
    before = [read_counters(host)[1] for host in hosts]
    started_s, started_cpu_s = time.monotonic(), cpu_s(leader_pid)
    command = (*cluster.program(), "up", "--build", "-d", "-f", str(directory / "compose.yaml"))
    result = client.exec(command, environment=cluster.access, timeout_s=TIMEOUT_S)
    took_s, leader_cpu_s = time.monotonic() - started_s, cpu_s(leader_pid) - started_cpu_s
    sent = {host: read_counters(host)[1] - old for host, old in zip(hosts, before, strict=True)}
    layers = client.docker.images.get("shop-web").attrs["RootFS"]
    for node in nodes:
        assert layers in [image.attrs["RootFS"] for image in node.docker.images.list()], result
    routes = re.findall(r"copied from (\S+) to (\S+)", result.stderr)
    return {
        "layer_bytes": layer_bytes,
        "client_copies": round(sent[client] / layer_bytes, 2),
        "leader_copies": round(sent[leader] / layer_bytes, 2),
        "leader_sent_bytes": sent[leader],
        "leader_cpu_s": round(leader_cpu_s, 1),
        "node_copies": sorted((round(sent[node] / layer_bytes, 2) for node in nodes), reverse=True),
        "copies_between_zones": sum(zones[source] != zones[node] for source, node in routes),
        "took_s": round(took_s, 1),
        "docker_save_copies": len(nodes),
    }


def measure(node_count: int, zone_count: int, size_bytes: int) -> dict[str, Any]:
    """Return the figures of one deployment to a new cluster."""
    with Lab.up(2, images=(BUSYBOX,)) as lab, tempfile.TemporaryDirectory() as name:
        for first in range(0, node_count, BOOTS_MAX):
            lab.add_hosts(min(BOOTS_MAX, node_count - first))
        (leader, _, *nodes), directory = lab.hosts, Path(name) / "shop"
        directory.mkdir()
        (directory / "data").write_bytes(random.Random(1).randbytes(size_bytes))
        (directory / "Dockerfile").write_text(DOCKERFILE)
        (directory / "compose.yaml").write_text(COMPOSE)
        zones = {node.name: f"z{index % zone_count}" for index, node in enumerate(nodes)}
        with EtcdCluster(1, Path(name), hosts=[leader]) as etcd:
            cluster = Cluster(lab, etcd)
            cluster.init(leader)
            with running(cluster, [leader], []):
                for node in nodes:
                    cluster.start_node(node, f"zone={zones[node.name]}")
                cluster.wait(
                    lambda: list(cluster.conditions().values()).count("ready") == node_count,
                    "all nodes are ready",
                    deadline_s=TIMEOUT_S,
                    poll_s=2.0,
                )
                return deploy(cluster, directory, zones)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=16, help="how many nodes get the image")
    parser.add_argument("--zones", type=int, default=2, help="how many zones they are in")
    parser.add_argument("--mb", type=int, default=200, help="the size of the image's new layer")
    options = parser.parse_args()
    origin, figures = (
        about("image_distribution"),
        measure(options.nodes, options.zones, options.mb * MB),
    )
    print(json.dumps({**origin, "figures": figures}, indent=2))


if __name__ == "__main__":
    main()
