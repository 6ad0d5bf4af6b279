"""Measures how long a client that uses one name and never retries is interrupted. Prints JSON.

`python -m benchmarks.cluster.one_name [--events EVENT…] [--repeats N]` (as root, with `keepalived`,
`caddy`, `named` and `unbound`) runs two replicas on three managers. The client opens 20 connections
a second to each target:

- `port`, `route` and `ipv6`: a published port and a route, on floating addresses.
- `dns`: the route, at the first address that a caching resolver returns.
- `keepalived`: plain keepalived with its defaults, before a web server on each of the same hosts.

A request is disturbed if it fails or takes a second. `down_s` is the longest time in which all
were, and `disturbed_s` lasts from the first to the last. A host gets all addresses before its power
is cut. The hosts have no systemd, so a script stands in for `systemctl reboot`.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Final

from benchmarks.cluster.clustered.cluster import start_cluster
from benchmarks.cluster.one_name.deployment import TTL_S, Site, summarize, wait_until
from benchmarks.support.provenance import about
from benchmarks.support.summaries import shown, summary
from tests.e2e.cluster import Failed
from tests.lab.errors import LabError
from tests.lab.name_servers import name_servers
from tests.lab.network import Direction

PARTITION_S: Final = 10.0
SYSTEMCTL: Final = '#!/bin/sh\n[ "$2" != reboot ] || touch /run/reboot\n'
Rows = Iterator[dict[str, float]]


def find_leader(site: Site) -> str:
    """Return the name of the leader's host."""
    leader = json.loads(site.cluster.dray("status", "--format", "json"))["leader"]["address"]
    return next(host.name for host in site.lab.hosts if leader.startswith(f"{host.address}:"))


def cut_power(site: Site) -> Rows:
    """Cut the power of each host, beginning with the leader."""
    leader = find_leader(site)
    for host in sorted(site.lab.hosts, key=lambda host: host.name != leader):
        site.move_addresses(host)
        roles = {
            "was_leader": int(find_leader(site) == host.name),
            "replicas_lost": len(host.containers("dray.project=shop")),
        }
        with site.run_peer(host), site.visit(has_peer=True) as path:
            host.power_off()
        yield roles | summarize(path)
        site.boot(host)
        site.wait_until_complete()


def reboot_cluster(site: Site) -> Rows:
    """Run `dray cluster reboot`, and reboot each host that asks for it."""
    script = "mkdir -p /run/systemd/system; cat >/run/systemctl; chmod +x /run/systemctl"
    for host in site.lab.hosts:
        host.exec(["sh", "-c", script], stdin_text=SYSTEMCTL)
    reboots = 0
    with site.visit() as path, ThreadPoolExecutor(1) as pool:
        command = pool.submit(site.cluster.dray, "cluster", "reboot", "--yes")
        while not command.done():
            time.sleep(0.5)
            for host in site.lab.hosts:
                if host.outside_path("/run/reboot").exists():
                    site.cluster.shut_down(host)
                    site.boot(host)
                    reboots += 1
        command.result()
    yield {"reboots": reboots} | summarize(path)


def partition(site: Site) -> Rows:
    """Cut the holder off in three ways; after each, the client must be served again."""
    for direction, reaches_client in (
        (Direction.BOTH, False),
        (Direction.BOTH, True),
        (Direction.OUT, True),
    ):
        (name,) = site.list_holders(site.addresses[0])
        holder, *others = sorted(site.lab.hosts, key=lambda host: host.name != name)
        with site.visit() as path:
            holder.cut(direction=direction, peers=others if reaches_client else None)
            time.sleep(PARTITION_S)
            holders_during = count_holders(site)
            holder.heal()
            healed_s = time.monotonic()
            wait_until(lambda: count_holders(site) == 1, "each address has one holder")
            figures = {"holders_during": holders_during, "settled_s": time.monotonic() - healed_s}
        yield figures | {"holders_after": count_holders(site)} | summarize(path)


def count_holders(site: Site) -> int:
    """Return the largest number of hosts that have the same address."""
    return max(len(site.list_holders(address)) for address in site.addresses)


EVENTS: Final = {"power": cut_power, "reboot": reboot_cluster, "partition": partition}


def main() -> None:
    """Measure and print; exit with 1 if the run could not be completed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--events", nargs="*", choices=EVENTS, default=list(EVENTS))
    parser.add_argument("--repeats", type=int, default=1, help="of each event")
    args = parser.parse_args()
    origin, error = about("one_name"), None
    runs: dict[str, list[dict[str, float]]] = {}
    with start_cluster("one_name", [], is_observed=False) as cluster:
        lab = cluster.lab
        outside = SimpleNamespace(address=lab.switch_address, popen=lab.switch_popen)
        with name_servers(outside, cluster.logs.resolve() / "dns") as servers:
            site = Site(cluster, servers)
            try:
                site.deploy()
                for event in args.events * args.repeats:
                    site.wait_until_complete()
                    for figures in EVENTS[event](site):
                        print(time.strftime("%T"), event, shown(figures), file=sys.stderr)
                        runs.setdefault(event, []).append(figures)
            except (Failed, LabError) as failure:
                error = f"the run is incomplete: {failure}"
    rows = {name: summary(figures, with_all=True) for name, figures in runs.items()}
    print(json.dumps({**origin, "error": error, "ttl_s": TTL_S, "rows": rows}, indent=2))
    sys.exit(error)


if __name__ == "__main__":
    main()
