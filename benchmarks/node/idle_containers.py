"""Measures the CPU time of an idle node with 50 containers. Prints JSON.

`python -m benchmarks.node.idle_containers` (as root) runs two clusters of one host side by side:
one of this checkout, and one of an earlier commit. Each container is a service's only replica, and
has written 200 files in 10 directories outside its mounts. Of every five, one has a named volume,
one an empty anonymous volume, one a written anonymous volume, and one a database outside any mount.
Exits with 1 if a ratio is above 1.1.
"""

from __future__ import annotations

import argparse
import json
import sys
from typing import Final

from benchmarks.node.idle_volumes import RATIO_MAX, measure
from benchmarks.support.provenance import about
from tests.compatibility.mixed_cluster import MixedCluster
from tests.lab import Host

CONTAINERS: Final = 50
DIGITS: Final = "0 1 2 3 4 5 6 7 8 9"
WRITE_FILES: Final = (
    f"mkdir /app; cd /app; mkdir {DIGITS}; "
    f"for d in *; do for f in {DIGITS}; do echo x >$$d/a$$f; echo x >$$d/b$$f; done; done"
)


def deploy(cluster: MixedCluster, _: Host) -> None:
    """Start the services."""
    services = {}
    for number in range(CONTAINERS):
        mounts, script = (
            ([f"v{number}:/data"], "echo x >/data/file"),
            (["/data"], "true"),
            (["/data"], "echo x >/data/file"),
            ([], "printf 'SQLite format 3\\0' >shop.db"),
            ([], "true"),
        )[number % 5]
        services[f"s{number}"] = {
            "image": "dray-test/busybox:1",
            "pull_policy": "never",
            "command": ["sh", "-ec", f"{WRITE_FILES}; {script}; exec sleep 1d"],
            "volumes": mounts,
        }
    volumes = {f"v{number}": {} for number in range(0, CONTAINERS, 5)}
    compose = json.dumps({"name": "shop", "services": services, "volumes": volumes})
    cluster.up(compose, "--timeout", "300s", limit_s=330.0)


def main() -> int:
    """Measure, and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--baseline", default="70e288b2", metavar="COMMIT")
    parser.add_argument("--minutes", type=int, default=5)
    args = parser.parse_args()
    result = about("node.idle_containers")
    baseline, current = measure(args.baseline, args.minutes * 60, deploy)
    ratios = {name: round(current[name] / baseline[name], 2) for name in ("node", "total")}
    result |= {
        "containers": CONTAINERS,
        "minutes": args.minutes,
        "cpu_s": {args.baseline: baseline, "current": current},
        "ratios": ratios,
    }
    print(json.dumps(result, indent=2))
    return int(max(ratios.values()) > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
