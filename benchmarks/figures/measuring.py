"""Runs one benchmark, and keeps its result if all its figures can be read."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from benchmarks.figures.files import TOP
from benchmarks.figures.model import Benchmark, Result, find_origin
from benchmarks.figures.tables import format_cells
from benchmarks.support.provenance import has_code_changed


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


def run_benchmark(benchmark: Benchmark, directory: Path, logs: Path) -> tuple[list[str], str]:
    """Run a benchmark; return its figures, and its problem if it had one.

    A complete result is kept even if the benchmark exits with an error, as it does when a request
    fails: a bad figure is published too.
    """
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
