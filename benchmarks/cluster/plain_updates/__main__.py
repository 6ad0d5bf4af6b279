"""Counts failed requests while real servers in a plain Compose file are updated. Prints JSON.

`python -m benchmarks.cluster.plain_updates [--rounds N] [--ways WAY…]` (as root, with
`caddy`, `javac`, `mmdebstrap` and `micromamba`) deploys eight sites on two nodes: gunicorn with
Django, Node.js, a JVM that listens after 8 s, and PHP-FPM behind nginx, each with one replica and
with three. A round changes the environment of all of them, which counts as eight updates.

A third host calls the routes and published ports on both nodes, and a container calls the service
names. A request fails unless it gets the page within 30 s, and is slow if that takes over 3 s.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.plain_updates.deployers import CLIENT_LABEL, TIMEOUT_S, WAYS, Way
from benchmarks.cluster.plain_updates.images import PORTS, build_archive
from benchmarks.support.provenance import about
from tests.lab import Host, Lab
from tests.lab.process import Process
from tests.lab.wait import wait_for

NODES: Final = 2
PROBE_S: Final = 1.0
Counts = dict[str, dict[str, Any]]


def start_clients(way: Way, outside: Host, rate: float) -> Iterator[Process]:
    """Start a client in the project's idle container, and one outside the cluster."""
    addresses = [node.address for node in way.nodes]
    inner, outer = {}, {}
    for site in way.sites:
        host = f"{site.name}.test"
        inner[f"{site.name} name"] = ([site.name], PORTS[site.app], host)
        if site.published:
            outer[f"{site.name} port"] = (addresses, site.published, host)
        if site.has_route:
            outer[f"{site.name} route"] = (addresses, 80, host)
    [(node, pid)] = [
        (node, container.attrs["State"]["Pid"])
        for node in way.nodes
        for container in node.containers(CLIENT_LABEL)
    ]
    in_container = ["nsenter", "--net", "--mount", "--target", str(pid), "/usr/bin/python3"]
    script = Path(__file__).with_name("client.py").read_text()
    for place, python, targets in ((node, in_container, inner), (outside, [sys.executable], outer)):
        command = [*python, "-I", "-c", script, json.dumps([rate, targets])]
        client = place.popen(command, stdout=subprocess.PIPE)
        client.stdout.readline()
        yield client


@contextlib.contextmanager
def send_requests(way: Way, outside: Host, rate: float) -> Iterator[Counts]:
    """Call all sites during the block; the counts are filled in after it."""
    counts: Counts = {}
    clients = list(start_clients(way, outside, rate))
    try:
        yield counts
    finally:
        for client in clients:
            client.terminate()
            counts |= json.loads(client.communicate()[0])


def deploy_release(way: Way, outside: Host, release: int) -> float:
    """Deploy, and wait until every site serves the release; return the time until it was "done"."""

    def is_served() -> bool:
        with send_requests(way, outside, 2.0) as counts:
            time.sleep(PROBE_S)
        lagging = [
            label
            for label, count in counts.items()
            if count["failed"] or count["last_release"] != release
        ]
        print(time.strftime("%T"), f"release {release}:", lagging or "served", file=sys.stderr)
        return not lagging

    started_s = time.monotonic()
    way.apply(release)
    took_s = round(time.monotonic() - started_s, 1)
    wait_for(is_served, "all sites serve the release", deadline_s=TIMEOUT_S, poll_s=2.0)
    return took_s


def measure(name: str, rounds: int, rate: float) -> dict[str, Any]:
    """Return the figures of one orchestrator, from a lab of its own."""
    images = build_archive()
    with Lab.up(NODES + 1, engine={"live-restore": name != "swarm"}) as lab:
        *nodes, outside = lab.hosts
        with WAYS[name](lab, nodes, images) as way:
            deploy_release(way, outside, 0)
            with send_requests(way, outside, rate) as counts:
                rounds_s = [deploy_release(way, outside, number + 1) for number in range(rounds)]
    return {
        "updates": rounds * len(way.sites),
        "requests": sum(count["requests"] for count in counts.values()),
        "failed": sum(count["failed"] for count in counts.values()),
        "slow": sum(count["slow"] for count in counts.values()),
        "slowest_s": max(count["slowest_s"] for count in counts.values()),
        "rounds_s": rounds_s,
        "load": round(os.getloadavg()[1], 1),
        "targets": dict(sorted(counts.items())),
    }


def main() -> None:
    """Measure and print; exit with 1 if a request to dray has failed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS), metavar="WAY")
    parser.add_argument("--rounds", type=int, default=7, help="for dray")
    parser.add_argument("--peer-rounds", type=int, default=2, help="for Compose and Swarm")
    parser.add_argument("--rate", type=float, default=2.0, help="requests a second to each target")
    args = parser.parse_args()
    origin = about("plain_updates")
    figures = {
        name: measure(name, args.rounds if name == "dray" else args.peer_rounds, args.rate)
        for name in args.ways
    }
    print(json.dumps({**origin, "figures": figures}, indent=2))
    sys.exit(1 if figures.get("dray", {}).get("failed") else 0)


if __name__ == "__main__":
    main()
