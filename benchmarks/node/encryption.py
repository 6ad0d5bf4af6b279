"""Measures encrypted traffic beside plain VXLAN and a hand-made tunnel, and changes under load.

`python -m benchmarks.node.encryption [--repeats 5] [--seconds 2] [--requests 100000]` (as root)
starts two managers and a worker. The speed is that between two containers: with dray's encryption
off and on by turns, and through a WireGuard tunnel made by hand between the same containers' hosts.
Then keys change and daemons restart until the requests have been made. Prints JSON; returns 1 if a
request fails or plain text is on the wire.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.node.network import Place
from benchmarks.support.provenance import about
from benchmarks.support.summaries import beside
from tests.e2e.cluster import Cluster, cluster_on
from tests.e2e.traffic_capture import capture, deploy, find_container, reaches, traffic
from tests.lab import Lab
from tests.lab.etcd import EtcdCluster

# As WireGuard's quick start does it, with a namespace in the place of a container.
HAND_MADE: Final = """
ip link add hand type wireguard 2>/dev/null || wireguard-go hand >/dev/null 2>&1
echo {private} | wg set hand listen-port 51820 private-key /dev/stdin \
  peer {public} endpoint {address}:51820 allowed-ips 172.29.{other}.0/24
ip link set hand mtu 1420 up
ip route add 172.29.{other}.0/24 dev hand
ip link add hand-out mtu 1420 type veth peer name hand-in mtu 1420 netns {pid}
ip address add 172.29.{own}.1/24 dev hand-out
ip link set hand-out up
nsenter -n -t {pid} sh -ec 'ip address add 172.29.{own}.2/24 dev hand-in; ip link set hand-in up
  ip route add 172.29.{other}.0/24 via 172.29.{own}.1'
iptables -I FORWARD -i hand+ -j ACCEPT
"""


def make_tunnel_by_hand(hosts) -> str:
    """Connect the containers of two hosts; return the second one's address."""
    private = [host.exec(["wg", "genkey"]).stdout.strip() for host in hosts]
    for own, other in ((0, 1), (1, 0)):
        script = HAND_MADE.format(
            own=own,
            other=other,
            private=private[own],
            public=hosts[own].exec(["wg", "pubkey"], stdin_text=private[other]).stdout.strip(),
            address=hosts[other].address,
            pid=find_container(hosts[own])[0],
        )
        hosts[own].exec(["sh", "-ec", script])
    return "172.29.1.2"


def measure_speed(cluster: Cluster, repeats: int, seconds: float) -> dict[str, Any]:
    """Measure the three ways by turns."""
    first, second = cluster.lab.hosts[:2]
    client, (pid, address) = Place(first, find_container(first)[0]), find_container(second)
    by_hand = make_tunnel_by_hand((first, second))
    plain, hand_made, encrypted = [], [], []
    with Place(second, pid).serving():
        for _ in range(repeats):
            plain.append(client.measure(address, seconds))
            cluster.dray("cluster", "network", "encrypt")
            hand_made.append(client.measure(by_hand, seconds))
            encrypted.append(client.measure(address, seconds))
            cluster.dray("cluster", "network", "encrypt", "--off")
    is_kernel = "wireguard" in first.exec(["ip", "-d", "link", "show", "hand"]).stdout
    return {
        "wireguard": "kernel" if is_kernel else "wireguard-go",
        "beside_hand_made": beside({"hand_made": hand_made, "encrypted": encrypted}),
        "beside_plain": beside({"plain": plain, "encrypted": encrypted}),
    }


def measure_changes(cluster: Cluster, requests: int) -> dict[str, Any]:
    """Switch on, then rotate keys and restart daemons under traffic, until enough was sent."""
    first, second, third = cluster.lab.hosts
    totals: dict[str, int] = dict.fromkeys(("requests", "plain", "rotations"), 0)
    change_s = []

    def change(*words: str) -> None:
        began_s = time.monotonic()
        print(time.strftime("%T"), *words, file=sys.stderr)
        cluster.dray("cluster", "network", *words, on=third)
        change_s.append(time.monotonic() - began_s)

    hosts = itertools.cycle((first, second))
    while totals["requests"] < requests:
        with traffic(first, second, pause_s=0.0) as counts:
            change("encrypt")
            with capture(first) as wire:
                for host in itertools.islice(hosts, 2):
                    print(time.strftime("%T"), "restart", host.name, file=sys.stderr)
                    cluster.start_node(host)  # kills the one that runs
                    cluster.start_scheduler(host)
                    cluster.wait_ready(3)
                    change("rotate-key")
                    totals["rotations"] += 1
            change("encrypt", "--off")
        for name, count in (*counts.items(), *wire.items()):
            totals[name] = totals.get(name, 0) + count
    return {**totals, "change_median_s": round(sorted(change_s)[len(change_s) // 2], 1)}


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--requests", type=int, default=100_000, help="0: only the speed")
    args = parser.parse_args()
    result = about("encryption")
    with (
        Lab.up(3) as lab,
        tempfile.TemporaryDirectory() as directory,
        EtcdCluster(1, Path(directory), hosts=lab.hosts[2:]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:2], lab.hosts) as cluster,
    ):
        deploy(cluster)
        cluster.wait(lambda: reaches(*lab.hosts[:2]), "the containers reach each other")
        result["speed"] = measure_speed(cluster, args.repeats, args.seconds)
        changes = measure_changes(cluster, args.requests) if args.requests else {}
        result["changes"] = changes
    print(json.dumps(result, indent=2))
    return int(bool(changes.get("plain")) or any(name.endswith("_failed") for name in changes))


if __name__ == "__main__":
    sys.exit(main())
