"""Measures a cluster of three zones, two of them behind port-translating NAT.

`python -m benchmarks.node.zones_behind_nat [--repeats 3] [--idle-minutes 60]` (as root, with the
package vde2) has two managers in a cloud, two workers at home and one in an office. Each site's
uplink adds 80 ms to a round trip and loses 1 % each way. A stream of datagrams between containers
shows how long each fault interrupts traffic. Prints JSON; returns 1 if a node is taken for dead, a
container is replaced, or plain text is on the wire.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from benchmarks.support.provenance import about
from tests.e2e.hosts import TOKEN, Machines, machines
from tests.e2e.traffic_capture import capture, deploy_from, gaps, reaches
from tests.lab import Host, Lab
from tests.lab.sites import Router
from tests.lab.wait import wait_for

OBSERVED_S: Final = 12.0  # after each fault
ROUTER_AWAY_S: Final = 5.0
BLOCK: Final = """
table ip block {{ chain in {{ type filter hook prerouting priority -400; {match} drop; }}; }}
"""


def form_cluster(cluster: Machines) -> None:
    """Join all hosts without naming an address, and run a container on each."""
    first, *others = cluster.lab.hosts
    worker, manager = TOKEN.findall(cluster.dray(first, "init", "--advertise", first.address))
    cluster.join(others[0], manager, is_manager=True)
    for host in others[1:]:
        cluster.dray(host, "join", first.address, DRAY_TOKEN=worker)
    for host, zone in zip(
        cluster.lab.hosts, ("cloud",) * 2 + ("home",) * 2 + ("office",), strict=True
    ):
        cluster.dray(first, "node", "label", host.name, f"zone={zone}")
    deploy_from(cluster, first)


def observe(source: Host, target: Host, fault: Callable[[], object]) -> dict[str, float]:
    """Return what a fault does to a stream."""
    with gaps(source, target) as counts:
        time.sleep(1.0)
        fault()
        time.sleep(OBSERVED_S)
    print(time.strftime("%T"), fault.__name__, counts, file=sys.stderr)
    return counts


def measure_faults(cluster: Machines, routers: list[Router], repeats: int) -> dict[str, Any]:
    """Return the longest interruption by each fault, in seconds."""
    cloud, other, home, neighbour, office = cluster.lab.hosts
    blocked: list[Host] = []

    def block(host: Host, match: str) -> None:
        host.exec(["nft", "-f", "-"], stdin_text=BLOCK.format(match=match))
        blocked.append(host)

    def unblock() -> None:
        while blocked:
            blocked.pop().exec(["nft", "delete", "table", "ip", "block"])

    def direct_path_breaks() -> None:
        block(home, f"ip saddr {neighbour.address}")

    def direct_path_returns() -> None:
        unblock()

    def relay_stops_forwarding() -> None:
        endpoints = office.exec(["wg", "show", "all", "endpoints"]).stdout
        block(cloud if "\t244.0.0.2:" in endpoints else other, "ip daddr 244.0.0.0/6")

    def public_address_changes() -> None:
        unblock()
        routers[1].restart(changes_address=True)

    def own_address_changes() -> None:
        routers[1].attach(office, int(office.address.rpartition(".")[2]) + 1)

    def router_restarts() -> None:
        routers[1].restart(ROUTER_AWAY_S)

    def keys_rotate() -> None:
        cluster.dray(cloud, "cluster", "network", "rotate-key")

    turns: dict[str, list[dict[str, float]]] = {}
    for _ in range(repeats):
        for target, fault in (
            (neighbour, direct_path_breaks),
            (neighbour, direct_path_returns),
            (neighbour, keys_rotate),
            (office, relay_stops_forwarding),
            (office, public_address_changes),
            (office, own_address_changes),
            (office, router_restarts),
        ):
            turns.setdefault(fault.__name__, []).append(observe(home, target, fault))
    return {
        name: {
            "gap_median_s": statistics.median(turn["gap_s"] for turn in counts),
            "gap_max_s": max(turn["gap_s"] for turn in counts),
            "round_trip_after_ms": statistics.median(turn["round_trip_ms"] for turn in counts),
        }
        for name, counts in turns.items()
    }


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--idle-minutes", type=float, default=60.0)
    args = parser.parse_args()
    result = about("zones_behind_nat")
    with Lab.up(5) as lab, machines(lab) as cluster:
        first, sites = lab.hosts[0], (lab.hosts[2:4], lab.hosts[4:])
        routers = [
            Router(lab, number, hosts, delay_ms=40, loss_percent=1.0)
            for number, hosts in enumerate(sites)
        ]
        form_cluster(cluster)

        def list_containers() -> list[str]:
            return [
                found.id for host in lab.hosts for found in host.containers("dray.project=wire")
            ]

        before, began_s = list_containers(), time.time()
        with capture(first) as wire:
            for pair in itertools.permutations(lab.hosts, 2):
                wait_for(lambda pair=pair: reaches(*pair), f"{pair} is connected")
            result["faults"] = measure_faults(cluster, routers, args.repeats)
        result |= {"router_away_s": ROUTER_AWAY_S, "wire": wire, "idle_minutes": args.idle_minutes}
        print(json.dumps(result), file=sys.stderr)
        time.sleep(60 * args.idle_minutes)
        result["paths"] = {
            node["name"]: node["paths"] for node in cluster.json(first, "node", "ls")
        }
        events = cluster.dray(first, "events", "--since", f"{time.time() - began_s:.0f}s")
        print(events, file=sys.stderr)
        result["deaths"] = events.count(" is down") + events.count(" is cut off")
        result["containers_replaced"] = len({*before} - {*list_containers()})
    print(json.dumps(result, indent=2))
    return int(bool(result["deaths"] or result["containers_replaced"] or wire["plain"]))


if __name__ == "__main__":
    sys.exit(main())
