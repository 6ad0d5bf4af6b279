"""Measures the start-up time of the command line. Prints JSON.

`python -m benchmarks.client.cli_start [--runs N]`

Each command runs in fresh processes, all in the same rounds, so that the machine's noise falls on
all alike. `over_interpreter_ms` is what dray itself costs. The commands that call a cluster have a
`ratio` to a minimal script that makes one call with grpcio, and a `cpu_ratio`, which other work on
the machine disturbs less. The cluster is a real scheduler with a store in memory, without TLS.
Exits with 1 if the help or a ratio misses its target.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.support.provenance import about
from dray.daemon.log import LogLevel, configure_logging
from dray.views import ExecOutput
from tests.contract.client.commands import deployed_project
from tests.support.builders import node_id

HELP_BUDGET_MS: Final = 50.0
RATIOS_MAX: Final = {"ps": 1.3, "logs": 1.3, "exec": 1.3, "unchanged up": 2.5}
SERVICES: Final = 3
DRAY: Final = str(Path(sys.executable).with_name("dray"))  # the script that people run
MINIMAL_SCRIPT: Final = """
import os, grpc
from dray.api.v1 import cluster_pb2
with grpc.insecure_channel(os.environ["DRAY_HOST"]) as channel:
    call = channel.unary_unary(
        "/dray.api.v1.ClusterService/ListTasks",
        cluster_pb2.ListTasksRequest.SerializeToString,
        cluster_pb2.ListTasksResponse.FromString,
    )
    print(len(call(cluster_pb2.ListTasksRequest(project="shop")).tasks))
"""
COMMANDS: Final = {
    "interpreter": ["-c", "pass"],
    "argparse": ["-c", "import argparse"],
    "help": [DRAY, "--help"],
    "verb help": [DRAY, "config", "--help"],
    "version": [DRAY, "version", "--client"],
    "version json": [DRAY, "version", "--client", "--format", "json"],
    "minimal script": ["-c", MINIMAL_SCRIPT],
    "ps": [DRAY, "ps"],
    "logs": [DRAY, "logs", "web"],
    "exec": [DRAY, "exec", "-T", "web", "true"],
    "unchanged up": [DRAY, "up"],
}


class Timing(NamedTuple):
    """The wall time and the CPU time of a process."""

    wall_ms: float
    cpu_ms: float


def time_process(arguments: list[str], environment: dict[str, str]) -> Timing:
    """Return how long one fresh process took."""
    start_s, before = time.perf_counter(), resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [sys.executable, *arguments],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    wall_s, after = time.perf_counter() - start_s, resource.getrusage(resource.RUSAGE_CHILDREN)
    assert done.returncode == 0, done.stderr
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return Timing(wall_s * 1000, cpu_s * 1000)


async def measure(runs: int, directory: Path) -> dict[str, list[Timing]]:
    """Return the times of each command; the first round compiles the modules and does not count."""
    times: dict[str, list[Timing]] = {name: [] for name in COMMANDS}
    os.environ["DOCKER_HOST"] = f"unix://{directory}/docker.sock"
    async with deployed_project(directory, SERVICES) as made:
        environment = os.environ | {
            "DRAY_HOST": str(made.first.address),
            "HOME": str(directory),
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": str(directory / "compiled"),
        }
        for number in range(runs + 1):
            for name, arguments in COMMANDS.items():
                script = [ExecOutput(exit_code=0)] if name == "exec" else []
                made.first.relays.scripts[node_id(1)] = script
                timing = await asyncio.to_thread(time_process, arguments, environment)
                if number:
                    times[name].append(timing)
    return times


def report(times: dict[str, list[Timing]]) -> dict[str, object]:
    """Return medians, extremes, and what each costs beside the interpreter and the script."""
    medians = {
        name: Timing(*map(statistics.median, zip(*timings, strict=True)))
        for name, timings in times.items()
    }
    rows = {
        name: {
            "median_ms": round(median.wall_ms, 1),
            "best_ms": round(min(times[name]).wall_ms, 1),
            "worst_ms": round(max(times[name]).wall_ms, 1),
            "cpu_ms": round(median.cpu_ms, 1),
            "over_interpreter_ms": round(median.wall_ms - medians["interpreter"].wall_ms, 1),
        }
        for name, median in medians.items()
    }
    for name, ratio_max in RATIOS_MAX.items():
        rows[name] |= {
            "ratio": round(medians[name].wall_ms / medians["minimal script"].wall_ms, 2),
            "cpu_ratio": round(medians[name].cpu_ms / medians["minimal script"].cpu_ms, 2),
            "ratio_max": ratio_max,
        }
    return {
        **about("cli_start"),
        "runs": len(times["help"]),
        "commands": rows,
        "help_budget_ms": HELP_BUDGET_MS,
        "help_is_within_budget": medians["help"].wall_ms < HELP_BUDGET_MS,
        "meets_ratios": all(rows[name]["ratio"] <= limit for name, limit in RATIOS_MAX.items()),
    }


def main() -> int:
    """Measure, print, and fail if a target is missed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--runs", type=int, default=21, help="processes of each command")
    runs = parser.parse_args().runs
    configure_logging(level=LogLevel.ERROR)
    with tempfile.TemporaryDirectory() as name, contextlib.chdir(name):
        times = asyncio.run(measure(runs, Path(name)))
    result = report(times)
    print(json.dumps(result, indent=2))
    return 0 if result["help_is_within_budget"] and result["meets_ratios"] else 1


if __name__ == "__main__":
    sys.exit(main())
