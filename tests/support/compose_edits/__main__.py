"""Edit Compose files at random, and look whether the cluster is what they say.

`python -m tests.support.compose_edits --edits 10000` does so in a simulation, in about eight
minutes on one core; with `--engine` on a Docker host of its own (root). Ends with 1 when something
was wrong.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Final

from tests.support.compose_edits.outcome import Outcome
from tests.support.compose_edits.run_in_simulation import run_edits

EDITS_OF_ONE: Final = 50  # then the next project begins
SHOWN: Final = 20


def main() -> int:
    """Run them, and print what came of it."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.compose_edits", description=__doc__
    )
    parser.add_argument("--edits", type=int, default=1_000, metavar="N", help="how many")
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="the first project's")
    parser.add_argument("--engine", action="store_true", help="on a real engine")
    given = parser.parse_args()
    counts: Counter[str] = Counter()
    wrong: list[str] = []
    outcomes = _engine(given.seed) if given.engine else _simulation(given.seed)
    with contextlib.closing(outcomes):
        for outcome in outcomes:
            counts += outcome.counts
            wrong += outcome.wrong
            for text in outcome.wrong:
                print(text, file=sys.stderr, flush=True)
            if counts.total() >= given.edits:
                break
    for text, count in counts.most_common(SHOWN):
        print(f"{count:6} {text[:120]}")
    print(f"{counts.total()} edits, {len(wrong)} wrong")
    return 1 if wrong else 0


def _simulation(seed: int) -> Generator[Outcome]:
    while True:
        yield run_edits(seed, EDITS_OF_ONE)
        seed += 1


def _engine(seed: int) -> Generator[Outcome]:
    from tests.e2e.cluster import cluster_on
    from tests.lab import Lab
    from tests.lab.etcd import EtcdCluster
    from tests.support.compose_edits.run_on_real_cluster import run_edits_on

    with tempfile.TemporaryDirectory() as text, Lab.up(1) as lab:
        folder, (host,) = Path(text), lab.hosts
        with (
            EtcdCluster(1, folder, hosts=[host]) as etcd,
            cluster_on(lab, etcd, [host], [host]) as cluster,
        ):
            while True:
                yield run_edits_on(cluster, host, folder, seed, EDITS_OF_ONE)
                cluster.try_dray("down", "-p", "shop", "--volumes")
                seed += 1


if __name__ == "__main__":
    sys.exit(main())
