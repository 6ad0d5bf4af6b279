"""Measures what the visitors of a plain site get: page times, pauses and lost orders. Prints JSON.

`python -m benchmarks.cluster.visitor [--events EVENT…] [--repeats N]` (as root, with `mmdebstrap`
and `micromamba`) runs nginx, gunicorn, Redis and PostgreSQL on three managers, with encryption and
`dray cluster protect`. All events use one cluster, and each is printed to stderr when it ends.

`pause_s` is the longest time without an acknowledged order. `lost` counts the acknowledged orders
that are gone, and `lost_s` is their time span. The project is split if `nodes_used` is above 1.
Logs and orders are kept in .dev/clustered/visitor.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from benchmarks.cluster.clustered import images
from benchmarks.cluster.clustered.cluster import start_cluster
from benchmarks.cluster.visitor.deployment import Site
from benchmarks.cluster.visitor.events import NODE_EVENTS, measure_compose_restart, measure_event
from benchmarks.support.provenance import about
from benchmarks.support.summaries import shown, summary
from tests.e2e.cluster import Failed
from tests.lab.errors import LabError

# They run in this order, because the last one changes the cluster's failover delay.
EVENTS: Final = ("compose-restart", "update", *NODE_EVENTS)
PAGES_AFTER: Final = ("update", "drain", "power", "power-no-delay")
Rows = Iterator[tuple[str, dict[str, float]]]


def log(*parts: object) -> None:
    """Print progress."""
    print(time.strftime("%T"), *parts, file=sys.stderr, flush=True)


def run_event(site: Site, event: str, nodes: str) -> Rows:
    """Run an event once, on each of the chosen nodes."""
    if event == "compose-restart":
        yield event, measure_compose_restart(site)
        return
    if event == "update":
        site.deploy()
        return
    if event == "power-no-delay":
        site.cluster.retry("cluster", "failover-delay", "--delay", "0s")
    own, *others = site.list_hosts()
    for host in {"project": [own], "others": others, "each": [*others, own]}[nodes]:
        log(f"{event} of {host.name}; hosts before: {site.locate_services()}")
        figures, orders = measure_event(site, event, host)
        errors = Counter(f"{order.address} {order.error}" for order in orders if order.error)
        log(f"hosts after: {site.locate_services()}; errors: {dict(errors)}")
        yield event if host is own else f"{event} of another node", figures


def measure(site: Site, args: argparse.Namespace) -> Rows:
    """Deploy the site, and yield each measurement when it is done."""
    site.cluster.dray("cluster", "protect", "--copies", "2", "--volume-loss", "1m", "--yes")
    site.deploy()
    site.wait_until_protected()
    if args.pages:
        yield "page after deployment", site.time_pages(args.pages)
    for event in sorted(args.events, key=EVENTS.index):
        for _ in range(args.repeats):
            yield from run_event(site, event, args.nodes)
        if args.pages and event in PAGES_AFTER:
            yield f"page after {event}", site.time_pages(args.pages)


def main() -> None:
    """Measure and print; exit with 1 if the run could not be completed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--events", nargs="*", choices=EVENTS, default=list(EVENTS))
    parser.add_argument("--repeats", type=int, default=1, help="of each event")
    parser.add_argument("--nodes", choices=("project", "others", "each"), default="project")
    parser.add_argument("--pages", type=int, default=300, help="samples of a page time; 0 for none")
    args = parser.parse_args()
    origin, error = about("visitor"), None
    runs: dict[str, list[dict[str, float]]] = {}
    with start_cluster("visitor", [images.SITE], is_encrypted=True, is_observed=False) as cluster:
        log("the cluster is up")
        try:
            for name, figures in measure(Site(cluster), args):
                figures["load"] = os.getloadavg()[0]
                log(f"{name}:", json.dumps(shown(figures)))
                runs.setdefault(name, []).append(figures)
        except (Failed, LabError) as failure:
            error = f"the run is incomplete: {failure}"
    rows = {name: summary(figures, with_all=True) for name, figures in runs.items()}
    print(json.dumps({**origin, "error": error, "rows": rows}, indent=2))
    sys.exit(error)


if __name__ == "__main__":
    main()
