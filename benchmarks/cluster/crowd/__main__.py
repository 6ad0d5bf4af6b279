"""Takes dray and Docker Swarm through the same steps on dozens of real hosts. Prints JSON.

`python -m benchmarks.cluster.crowd [--hosts 24] [--ways WAY…] [--until STEP]` (as root) gives each
way new hosts, three of them managers. `encrypted` is dray with its default, WireGuard.

- *join*: until all hosts are ready nodes.
- *deploy*: two replicas of `web` for each host, and an agent on each.
- *rest*: the CPU use while nothing happens. The *extra* CPU times of later steps exclude it.
- *update*: all replicas are replaced, new ones first. One worker, the *bystander*, runs none of
  them, so its CPU time is what a change elsewhere costs a node.
- *quarter*, *leader*: these hosts lose power, until their replicas run elsewhere; then they return.
- *image*: a built image with a layer of 5 MB runs on all hosts. Swarm needs a registry for that.

After each step, the agent of every host fetches a page from each replica. *docker* is the CPU time
of starting, stopping and removing as many containers with Docker's command, on Swarm's hosts before
they join.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, Final

from benchmarks.cluster.crowd.orchestrators import HOSTS_AT_ONCE, Dray, Swarm
from benchmarks.cluster.crowd.steps import Crowd, Figures, measure_plain_docker
from benchmarks.support.provenance import about
from tests.lab import Lab

WAYS: Final = ("encrypted", "dray", "swarm")
STEPS: Final = ("join", "deploy", "rest", "update", "quarter", "leader", "image")
HOSTS_MIN: Final = 6  # the managers, the bystander, and hosts to lose
REPLICAS_PER_HOST: Final = 2


def measure(way: str, host_count: int, last_step: str) -> Iterator[tuple[str, Figures]]:
    """Yield the figures of each step of one way."""
    replicas = REPLICAS_PER_HOST * host_count
    with ExitStack() as stack:
        engine = {"live-restore": way != "swarm"}  # Swarm refuses it
        lab = stack.enter_context(Lab.up(HOSTS_AT_ONCE, engine=engine))
        for count in range(HOSTS_AT_ONCE, host_count, HOSTS_AT_ONCE):
            lab.add_hosts(min(HOSTS_AT_ONCE, host_count - count))
        if way == "swarm":
            yield "docker", measure_plain_docker(lab, replicas)
            orchestrator: Dray | Swarm = Swarm(lab, stack)
        else:
            orchestrator = Dray(lab, stack, is_encrypted=way == "encrypted")
        for name, step in Crowd(lab, orchestrator, replicas).list_steps().items():
            yield name, step()
            if name == last_step:
                return


def round_figures(figures: Any) -> Any:
    """Return nested figures with two decimals."""
    if isinstance(figures, dict):
        return {name: round_figures(value) for name, value in figures.items()}
    return round(figures, 2) if isinstance(figures, float) else figures


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=24, help="two cores are too few for 48")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=("encrypted", "swarm"))
    parser.add_argument("--until", choices=STEPS, default=STEPS[-1], help="the last step")
    options = parser.parse_args()
    if options.hosts < HOSTS_MIN:
        parser.error(f"it needs at least {HOSTS_MIN} hosts")
    result = {**about("crowd"), "hosts": options.hosts}
    ways: dict[str, dict[str, Figures]] = {way: {} for way in options.ways}
    try:
        for way, steps in ways.items():
            for name, figures in measure(way, options.hosts, options.until):
                steps[name] = round_figures(figures)
                print(way, name, json.dumps(steps[name]), file=sys.stderr, flush=True)
    finally:  # the steps before a failure took long, and tell where it was
        print(json.dumps({**result, "ways": ways}, indent=2))


if __name__ == "__main__":
    main()
