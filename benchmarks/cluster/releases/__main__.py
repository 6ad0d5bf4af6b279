"""Counts the bad releases that replace a good one, and the good ones that are rolled back.

`python -m benchmarks.cluster.releases [--rounds N] [--only NAME…]` (as root, with `caddy` and
`mmdebstrap`) runs 25 projects side by side on one node, and prints JSON. Fifteen get one bad
release, and ten get a good one in each round. No web server has a health check or `deploy`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

from benchmarks.cluster.releases.sites import (
    DATABASE,
    PATIENCE_S,
    REQUESTS_PER_S,
    Sites,
    build_service,
    run_sites,
)
from benchmarks.support.provenance import about
from tests.lab import Lab
from tests.lab.wait import wait_for

MISSED_MAX: Final = 1
_STAGGER_S: Final = 3.0  # between the starts of two projects
_SETTLE_S: Final = 3.0
_CHECKED_PAGES: Final = 4


@dataclass(frozen=True, slots=True)
class Scenario:
    """A server, the environment that its new releases add, and that of all its releases."""

    server: str
    change: Mapping[str, object] = field(default_factory=dict)
    common: Mapping[str, object] = field(default_factory=dict)
    has_visitors: bool = True
    replicas: int = 1
    requests_per_s: float = REQUESTS_PER_S
    patience_s: float = PATIENCE_S
    published_port: int = 0  # in place of a route
    has_volume: bool = False  # it stops first and is not rolled back, so only the exit code counts


BAD: Final = {
    "late-crash": Scenario("gunicorn", {"LOAD_S": 25, "CRASH": 1}, has_visitors=False),
    "hangs-while-loading": Scenario("gunicorn", {"LOAD_S": 100_000}, has_visitors=False),
    "hangs-on-requests": Scenario("node", {"HANG": 1}),
    "hangs-patient-clients": Scenario("node", {"HANG": 1}, patience_s=60),
    "hangs-no-timeout": Scenario("node", {"HANG": 1}, requests_per_s=1, patience_s=3_600),
    "hangs-without-route": Scenario("gunicorn", {"WORK_S": 100_000}, published_port=8081),
    "hangs-with-volume": Scenario(
        "gunicorn", {"WORK_S": 100_000}, published_port=8083, has_volume=True
    ),
    "quiet-site-fails": Scenario("node", {"ERROR_PERCENT": 100}, requests_per_s=0.25),
    "wrong-password": Scenario(
        "gunicorn", {"PASSWORD": "wrong"}, {"PASSWORD": "secret", "QUERY": "select 1"}
    ),
    "fatal-error": Scenario("php", {"CRASH": 1}),
    "half-fail": Scenario("node", {"ERROR_PERCENT": 50}, {"ERROR_PERCENT": 5}),
    "wrong-upstream": Scenario("nginx", {"ACTION": "proxy_pass http://127.0.0.1:9"}, replicas=2),
    "wrong-directive": Scenario("nginx", {"ACTION": "retrun 200"}),
    "wrong-port": Scenario("node", {"PORT": 8001}, has_visitors=False),
    "crash-after-serving": Scenario("node", {"EXIT_AFTER_S": 3}),
}
GOOD: Final = {
    "gunicorn": Scenario("gunicorn"),
    "slow-load": Scenario("gunicorn", {"LOAD_S": 20}, published_port=8082),
    "slow-listen": Scenario("node", {"LOAD_S": 20}, has_visitors=False),
    "warm-up": Scenario("gunicorn", {"WARM_UP_S": 10}),
    "busy-worker": Scenario("gunicorn", {"LOAD_S": 8}, {"WORK_S": 0.22}),
    "some-errors": Scenario("php", common={"ERROR_PERCENT": 5}),
    "some-errors-replicas": Scenario("node", common={"ERROR_PERCENT": 5}, replicas=2),
    "both-fail": Scenario("php", common={"ERROR_PERCENT": 60}),
    "deferred-accept": Scenario("nginx", has_visitors=False),
    "no-visitors": Scenario("gunicorn", has_visitors=False),
}


def deploy_release(sites: Sites, name: str, release: int) -> tuple[int, str]:
    """Deploy a scenario's first release, which is 0, or a changed one."""
    scenario = (BAD | GOOD)[name]
    environment = {"RELEASE": release, **scenario.common, **(scenario.change if release else {})}
    if scenario.published_port:
        sites.port_by_project[name] = scenario.published_port
    web = {**build_service(scenario.server, environment), "scale": scenario.replicas}
    if scenario.has_volume:
        web["volumes"] = ["data:/data"]
    return sites.deploy(name, web, **({"db": DATABASE} if "PASSWORD" in environment else {}))


def run_scenario(sites: Sites, rounds: int, name: str) -> list[dict[str, Any]]:
    """Return the result of each of a scenario's updates."""
    status, messages = deploy_release(sites, name, 0)
    assert not status, messages
    wait_for(lambda: sites.fetch(name) == "release 0", f"{name} serves", deadline_s=120, poll_s=1)
    results, is_bad, scenario = [], name in BAD, (BAD | GOOD)[name]
    visitors = sites.visit(name, scenario.requests_per_s, scenario.patience_s)
    with visitors if scenario.has_visitors else contextlib.nullcontext():
        time.sleep(_SETTLE_S)
        for release in range(1, 2 if is_bad else rounds + 1):
            started_s = time.monotonic()
            status, messages = deploy_release(sites, name, release)
            took_s = round(time.monotonic() - started_s, 1)
            time.sleep(_SETTLE_S)
            pages = {sites.fetch(name) for _ in range(_CHECKED_PAGES)}
            is_served = pages == {f"release {0 if is_bad else release}"}
            is_right = bool(status) == is_bad and (is_served or scenario.has_volume)
            results.append({"is_right": is_right, "status": status, "took_s": took_s})
            print(name, results[-1], pages, messages if status else "", file=sys.stderr)
    return results


def main() -> None:
    """Measure and print; exit with 1 if a good release has failed, or two bad ones have passed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5, help="good releases of each project")
    names = [*BAD, *GOOD]
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME")
    args = parser.parse_args()
    origin = about("releases")
    with Lab.up(1) as lab, run_sites(lab) as sites, ThreadPoolExecutor(len(names)) as pool:
        runs = {}
        for name in args.only:
            runs[name] = pool.submit(run_scenario, sites, args.rounds, name)
            time.sleep(_STAGGER_S)
        updates = {name: run.result() for name, run in runs.items()}
    bad = [update["is_right"] for name in BAD for update in updates.get(name, ())]
    good = [update["is_right"] for name in GOOD for update in updates.get(name, ())]
    figures = {
        "bad": len(bad),
        "bad_stopped": sum(bad),
        "good": len(good),
        "good_failed": good.count(False),
    }
    print(json.dumps({**origin, "figures": figures, "updates": updates}, indent=2))
    sys.exit(0 if all(good) and bad.count(False) <= MISSED_MAX else 1)


if __name__ == "__main__":
    main()
