"""Measures the published figures, and generates their tables.

    python -m benchmarks.figures measure [--readme] [--skip-current] [--into DIRECTORY] [NAME…]
    python -m benchmarks.figures write

`measure` needs root. It runs the benchmarks one after the other, continues after a failure, and
then exits with 1. Their output is kept in .dev/figures. Before each one it waits for an idle
machine, and refuses it if the load stays above 1. With `--into` another directory, it runs at once.
`write` generates the tables in README.md and benchmarks/results/README.md.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.figures.files import RESULTS, TOP, generate_pages, read_results
from benchmarks.figures.measuring import is_current, run_benchmark
from benchmarks.figures.model import Benchmark
from benchmarks.figures.published import BENCHMARKS

LOGS: Final = TOP / ".dev" / "figures"


def measure(benchmarks: Sequence[Benchmark], directory: Path, logs: Path) -> int:
    """Run benchmarks, and print their figures and durations; return the exit status."""
    for path in (directory, logs):
        path.mkdir(parents=True, exist_ok=True)
    failed = []
    for benchmark in benchmarks:
        print(f"{benchmark.name}: about {benchmark.minutes:g} min", flush=True)
        began_s = time.monotonic()
        lines, problem = run_benchmark(benchmark, directory, logs)
        took = f"took {(time.monotonic() - began_s) / 60:.1f} min"
        print(*(f"  {line}" for line in (*lines, problem, took) if line), sep="\n", flush=True)
        if problem:
            failed.append(benchmark.name)
    print(f"Failed: {' '.join(failed)}" if failed else "Next: python -m benchmarks.figures write")
    return int(bool(failed))


def write() -> int:
    """Write the pages, and name the benchmarks that have no result."""
    for path, page in generate_pages().items():
        path.write_text(page)
    results = read_results(RESULTS)
    if missing := [benchmark.name for benchmark in BENCHMARKS if benchmark.name not in results]:
        print(f"Left out, since they have no result: {' '.join(missing)}")
    return 0


def main() -> int:
    """Run the command; return the exit status."""
    by_name = {benchmark.name: benchmark for benchmark in BENCHMARKS}
    parser = argparse.ArgumentParser(
        "python -m benchmarks.figures",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(dest="action", required=True)
    actions.add_parser("write", help="generate the tables from the results")
    options = actions.add_parser("measure", help="run the benchmarks")
    routine = [name for name, benchmark in by_name.items() if benchmark.is_routine]
    options.add_argument("names", nargs="*", metavar="NAME", help=f"default: {' '.join(routine)}")
    options.add_argument("--readme", action="store_true", help="only those behind the README")
    options.add_argument("--skip-current", action="store_true", help="if measured with this code")
    options.add_argument("--into", type=Path, default=RESULTS, metavar="DIRECTORY")
    args = parser.parse_args()
    if args.action == "write":
        return write()
    for name in args.names:
        if name not in by_name:
            parser.error(f"there is no benchmark {name}; choose from {', '.join(by_name)}")
    chosen = [by_name[name] for name in args.names or routine]
    chosen = [benchmark for benchmark in chosen if benchmark.is_in_readme or not args.readme]
    for name, result in read_results(args.into).items() if args.skip_current else ():
        if by_name.get(name) in chosen and is_current(by_name[name], result):
            print(f"{name}: already measured with this code")
            chosen.remove(by_name[name])
    return measure(chosen, args.into, LOGS)


if __name__ == "__main__":
    sys.exit(main())
