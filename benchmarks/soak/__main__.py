"""Operates a shop on five hosts under random faults, and checks dray's promises against reality.

Exit code 0: every seed passed; 1: the checker found a violation; 2: a run could not be made.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.soak import checker, history
from benchmarks.soak.cluster import OLDER_PYTHON
from benchmarks.soak.history import Kind
from benchmarks.soak.plan import FAULT_KINDS
from benchmarks.soak.run import HISTORY, run_seed
from tests.lab.errors import LabError


def parse_seeds(text: str) -> range:
    """Parse `N` or the inclusive range `A-B`."""
    first, _, last = text.partition("-")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text} is an empty range")
    return seeds


def parse_kinds(text: str) -> set[Kind]:
    """Parse operations separated by commas."""
    if unknown := set(text.split(",")) - set(Kind):
        raise argparse.ArgumentTypeError(f"no operation {min(unknown)!r}; use {', '.join(Kind)}")
    return {Kind(name) for name in text.split(",")}


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.soak", description=__doc__, epilog=f"Operations: {', '.join(Kind)}."
    )
    add = parser.add_argument
    add(
        "--seed",
        "--seeds",
        type=parse_seeds,
        default=range(1, 2),
        metavar="N|A-B",
        help="default: 1",
    )
    add(
        "--minutes",
        type=float,
        default=10,
        help="how long operations begin, per seed (default: 10)",
    )
    add("--only", type=parse_kinds, default=set(Kind), metavar="A,B", help="only these operations")
    add("--without", type=parse_kinds, default=set(), metavar="A,B", help="not these operations")
    add(
        "--often",
        type=parse_kinds,
        default=set(),
        metavar="A,B",
        help="also run these faults or shutdowns every 10 to 25 s",
    )
    add("--older", type=Path, metavar="DIR", help="a checkout with a .venv, which two hosts run")
    add("--block-direct", action="store_true", help="make the leader relay all transfers")
    add("--logs", type=Path, metavar="DIR", help="where histories and logs go (default: temporary)")
    add("--keep", action="store_true", help="also keep the history and logs of seeds that pass")
    add("--recheck", type=Path, metavar="DIR", help="check a saved history again; needs no root")
    arguments = parser.parse_args()
    if not arguments.only - arguments.without:
        parser.error("--only and --without leave no operation")
    if unsuitable := arguments.often - {*FAULT_KINDS, Kind.HAND_OVER}:
        parser.error(f"--often takes faults and hand_over, not {min(unsuitable)}")
    if arguments.older and not (arguments.older / OLDER_PYTHON).is_file():
        parser.error(f"{arguments.older} has no {OLDER_PYTHON}")
    if arguments.minutes <= 0:
        parser.error("--minutes must be positive")
    if arguments.recheck and not (arguments.recheck / HISTORY).is_file():
        parser.error(f"{arguments.recheck} has no {HISTORY}")
    return arguments


def soak(seed: int, arguments: argparse.Namespace) -> dict[str, Any]:
    """Run one seed, and keep its directory unless it passed."""
    if arguments.logs:
        arguments.logs.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"dray-soak-{seed}-", dir=arguments.logs))
    try:
        verdict = run_seed(
            seed,
            arguments.minutes,
            directory,
            arguments.only - arguments.without,
            is_relayed=arguments.block_direct,
            frequent=arguments.often,
            older=arguments.older,
        )
    except LabError as error:
        verdict = {"seed": seed, "passed": False, "error": str(error)}
    except KeyboardInterrupt:
        print(f"interrupted; the history and logs are in {directory}", file=sys.stderr)
        sys.exit(130)
    if verdict["passed"] and not arguments.keep:
        shutil.rmtree(directory)
        return verdict
    (directory / "verdict.json").write_text(json.dumps(verdict, indent=1))
    return {**verdict, "logs": str(directory)}


def _interrupt(*_: object) -> None:
    """Treat the first SIGTERM like Ctrl-C, so that the logs are saved and the lab is removed."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt


def main() -> int:
    """Print the verdicts as JSON."""
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, _interrupt)
    if arguments.recheck:
        verdicts = [checker.summarize(history.load(arguments.recheck / HISTORY))]
    else:
        verdicts = [soak(seed, arguments) for seed in arguments.seed]
    passed = all(verdict["passed"] for verdict in verdicts)
    print(json.dumps({"passed": passed, "seeds": verdicts}, indent=1))
    if any("error" in verdict for verdict in verdicts):
        return 2
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
