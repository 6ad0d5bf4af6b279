"""Runs one benchmark, and keeps its result if all its figures can be read."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from benchmarks.figures.files import RESULTS, TOP
from benchmarks.figures.model import Benchmark, Result, find_origin
from benchmarks.figures.tables import format_cells
from benchmarks.support.provenance import has_code_changed
from dray.utils.polling import poll_blocking

LOAD_MAX: Final = 1.0  # the average of the last minute, which each result records
IDLE_TIMEOUT_S: Final = 240.0  # in this time, a previous benchmark's load of 30 decays to 0.6
POLL_INTERVAL_S: Final = 5.0  # the kernel updates the average this often


def format_figures(benchmark: Benchmark, result: Result) -> list[str]:
    """Return a line for each figure."""
    return [
        f"{figure.text}: {' | '.join(format_cells(benchmark, figure, result))}"
        for figure in benchmark.figures
    ]


def is_current(benchmark: Benchmark, result: Result) -> bool:
    """Return whether a result is from the declared command and from the checkout's code."""
    origin = find_origin(result)
    is_same_command = origin["command"] == f"python -m benchmarks.{benchmark.command}"
    return is_same_command and not has_code_changed(origin["commit"])


def wait_until_idle() -> str:
    """Wait for the load to fall; return the problem if the machine stays busy."""
    for _ in poll_blocking(POLL_INTERVAL_S, IDLE_TIMEOUT_S):
        if (load := os.getloadavg()[0]) <= LOAD_MAX:
            return ""
    return (
        f"not run: the load is {load:.1f}, and a published result needs at most {LOAD_MAX:g}; "
        "stop other work, or add --into DIRECTORY"
    )


def run_benchmark(benchmark: Benchmark, directory: Path, logs: Path) -> tuple[list[str], str]:
    """Run a benchmark; return its figures, and its problem if it had one.

    A complete result is kept even if the benchmark exits with an error, as it does when a request
    fails: a bad figure is published too. A result for publication needs an idle machine.
    """
    if directory.resolve() == RESULTS.resolve() and (problem := wait_until_idle()):
        return [], problem
    command = [sys.executable, "-m", *f"benchmarks.{benchmark.command}".split()]
    output, log = logs / f"{benchmark.name}.out", logs / f"{benchmark.name}.log"
    with output.open("wb") as stdout, log.open("wb") as stderr:
        # Unlike `subprocess.run`, this does not kill a benchmark that cleans up after Ctrl-C.
        status = subprocess.Popen(command, cwd=TOP, stdout=stdout, stderr=stderr).wait()
    try:
        lines = format_figures(benchmark, json.loads(output.read_text()))
    except (KeyError, TypeError, ValueError) as error:
        return [], f"exited with {status} and no usable result ({error!r}); see {log}"
    (directory / f"{benchmark.name}.json").write_text(output.read_text())
    return lines, f"exited with {status}, but its result was kept; see {log}" if status else ""
