"""Runs thousands of simulated clusters with a replicated volume, and counts the violations.

`python -m benchmarks.storage.replication_seeds [--seeds 10000] [--first 0]` runs the worlds of
`tests/simulation/replication` in one process. Prints JSON: the numbers of failovers, moves, manual
recoveries and violations, the first failing seeds, and the CPU time of a seed. `--history` also
prints what happened in each world; use it with `--seeds 1`.
"""

from __future__ import annotations

import argparse
import gc
import json
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from benchmarks.support.provenance import about
from tests.simulation.replication.faults import run_seed

SHOWN_SEEDS_MAX: Final = 40


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds; return 1 if any has a violation."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.replication_seeds")
    parser.add_argument("--seeds", type=int, default=10_000, help="how many worlds")
    parser.add_argument("--first", type=int, default=0, help="seed of the first one")
    parser.add_argument("--history", action="store_true", help="print what happened in each")
    options = parser.parse_args(arguments)
    origin = about("replication_seeds")
    counts = Counter(failovers=0, moves=0, recoveries=0)
    failing: dict[int, str] = {}
    gc.freeze()
    gc.set_threshold(50_000)
    start_s, virtual_s = time.process_time(), 0.0
    for seed in range(options.first, options.first + options.seeds):
        world = run_seed(seed)
        counts.update(world.checker.counts)
        virtual_s += world.loop.time()
        if world.checker.violations:
            failing[seed] = world.checker.violations[0]
        if options.history:
            print(world.format_history())
    report = {
        **origin,
        "seeds": options.seeds,
        **counts,
        "violations": len(failing),
        "failing_seeds": dict(list(failing.items())[:SHOWN_SEEDS_MAX]),
        "cpu_s_mean": round((time.process_time() - start_s) / options.seeds, 3),
        "virtual_s_mean": round(virtual_s / options.seeds),
    }
    print(json.dumps(report, indent=2))
    return 1 if failing else 0


if __name__ == "__main__":
    raise SystemExit(main())
