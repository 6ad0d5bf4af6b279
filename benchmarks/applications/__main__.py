"""Takes real applications through the same steps under Compose on one host and dray on three.

The exit code is 0 if no fault was found, 1 if one was, and 2 if the run could not be completed.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shlex
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.applications.catalog import APPLICATIONS
from benchmarks.applications.hosts import ClusterSettings
from benchmarks.applications.plan import Kind, parse_steps
from benchmarks.applications.run import TIMEOUT_S, Result, run_steps
from tests.e2e.cluster import Failed
from tests.lab.errors import LabError

COMMAND: Final = "python -m benchmarks.applications"
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


def parse_arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    epilog = f"Applications: {', '.join(APPLICATIONS)}. Steps: {', '.join(Kind)}."
    parser = argparse.ArgumentParser(COMMAND, description=__doc__, epilog=epilog)
    add = parser.add_argument
    add("--seed", type=int, default=1, metavar="N", help="default: 1")
    add("--application", required=True, metavar="A,B", help="they share the hosts and the steps")
    add(
        "--steps",
        default="20",
        metavar="N|A,B",
        help="a number of random steps (default: 20), or a list such as import,crash:db",
    )
    add("--tree", type=Path, metavar="DIR", help="run the dray of this checkout, from its .venv")
    add(
        "--timeout",
        type=float,
        default=TIMEOUT_S,
        metavar="SECONDS",
        help=f"how long an application may take to work again (default: {TIMEOUT_S:g})",
    )
    add("--light", action="store_true", help="use one manager and no encryption, to save CPU time")
    add("--logs", type=Path, metavar="DIR", help="where the logs go (default: temporary)")
    add("--keep", action="store_true", help="also keep the logs of a run that passes")
    arguments = parser.parse_args(argv)
    arguments.application = list(dict.fromkeys(arguments.application.split(",")))
    if unknown := set(arguments.application) - APPLICATIONS.keys():
        parser.error(f"there is no application {min(unknown)!r}; use {', '.join(APPLICATIONS)}")
    if arguments.tree and not (arguments.tree / ".venv/bin/python").exists():
        parser.error(f"{arguments.tree} has no .venv; run ./dev.sh shell there first")
    if arguments.timeout < 1:
        parser.error("--timeout must be at least 1")
    try:
        arguments.steps = parse_steps(arguments.steps, arguments.seed)
    except ValueError as error:
        parser.error(str(error))
    return arguments


def summarize(
    arguments: argparse.Namespace, results: Sequence[Result], error: str
) -> dict[str, Any]:
    """Return the verdict, with the command that repeats the run."""
    findings = [
        {
            "step": f"{result.number} {result.step}",
            "application": result.application,
            "rule": finding.rule,
            "message": finding.message,
            **({"difference": finding.accepted.name.lower()} if finding.accepted else {}),
        }
        for result in results
        for finding in result.findings
    ]
    faults = [finding for finding in findings if "difference" not in finding]
    flags = [
        *("--seed", str(arguments.seed), "--application", ",".join(arguments.application)),
        *("--steps", ",".join(map(str, arguments.steps)), "--timeout", f"{arguments.timeout:g}"),
        *(("--tree", str(arguments.tree)) if arguments.tree else ()),
        *(("--light",) if arguments.light else ()),
    ]
    return {
        "passed": not faults and not error,
        "command": f"{COMMAND} {shlex.join(flags)}",
        "steps_completed": results[-1].number if results else 0,
        "writes_read": {result.application: result.writes_read for result in results},
        "faults": faults,
        "accepted": [finding for finding in findings if "difference" in finding],
        **({"error": error} if error else {}),
    }


def _interrupt(*_: object) -> None:
    """End the run. Later signals are ignored, because they would interrupt the lab's removal."""
    for number in _STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
    raise KeyboardInterrupt


def main() -> int:
    """Print the progress to stderr, and the verdict as JSON."""
    arguments = parse_arguments()
    for number in _STOP_SIGNALS:
        signal.signal(number, _interrupt)
    if arguments.logs:
        arguments.logs.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"dray-applications-{arguments.seed}-", dir=arguments.logs))
    run = run_steps(
        [APPLICATIONS[name] for name in arguments.application],
        arguments.steps,
        arguments.seed,
        logs,
        ClusterSettings(arguments.tree and arguments.tree.resolve(), arguments.light),
        arguments.timeout,
    )
    results: list[Result] = []
    error = ""
    try:
        with contextlib.closing(run):
            results.extend(run)  # keeps the results before an error
    except (LabError, Failed) as failure:
        error = str(failure)
    except Exception as failure:  # noqa: BLE001 - a bug must not cost the findings so far
        traceback.print_exc()
        error = repr(failure)
    except KeyboardInterrupt:
        error = "the run was interrupted"
    verdict = summarize(arguments, results, error)
    if verdict["passed"] and not arguments.keep:
        shutil.rmtree(logs)
    else:
        verdict["logs"] = str(logs)
    print(json.dumps(verdict, indent=1))
    if verdict["faults"]:
        return 1
    return 2 if error else 0


if __name__ == "__main__":
    sys.exit(main())
