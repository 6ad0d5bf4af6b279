"""Measures `dray ui` in a terminal, with 2,000 tasks on 100 nodes that change 50 times a second.

`python -m benchmarks.client.tui_under_load [--tasks N] [--nodes N] [--changes N]` prints JSON; no
cluster is needed: a process of its own tells objects as a scheduler does, and every 5 s what all of
them use.

- *open*: from the start of the command to the first picture with projects, and the processor time
  that it takes, which says more on a busy machine;
- *key*: from a key to the picture that answers it, while everything changes: moves through the
  list, and letters of a filter;
- *cpu*, *memory*: of the command's process, while nobody presses a key.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import grpc

from benchmarks.support.provenance import about
from dray.api.v1 import cluster_pb2
from dray.convert import to_proto
from dray.model import SlotKey, TaskUsage
from dray.views import (
    GetClusterInfoResponse,
    ObjectChange,
    Project,
    Service,
    SlotState,
    SlotStateCount,
    WatchResponse,
)
from tests.support.builders import a_record, a_service
from tests.support.tui.fake_cluster import HEADER, a_screen_node, a_screen_task
from tests.support.tui.terminal import Terminal

COLUMNS: Final = 120
LINES: Final = 50
SERVICES: Final = 10  # of a project, with 10 tasks each
USAGE_S: Final = 5.0
REPLY_CHANGES: Final = 1_000
IDLE_S: Final = 10.0
MOVES: Final = 100
BUDGETS: Final = {"open_s": 0.6, "key_p95_ms": 50.0, "cpu_percent": 15.0, "memory_mib": 120.0}


def objects(tasks: int, nodes: int) -> list[ObjectChange]:
    """Return projects of ten services with ten tasks each."""
    found = [ObjectChange(node=a_screen_node(number + 1)) for number in range(nodes)]
    for number in range(0, tasks, SERVICES * 10):
        project = f"project-{number // (SERVICES * 10):02}"
        slots = (SlotStateCount(SlotState.RUNNING, SERVICES * 10),)
        found.append(ObjectChange(project=Project(project, 1, services=SERVICES, slots=slots)))
        for at in range(SERVICES):
            record = a_record(a_service(f"service-{at}", replicas=10), project=project)
            counts = (SlotStateCount(SlotState.RUNNING, 10),)
            service = Service(record, counts, 10, is_converged=True)
            found.append(ObjectChange(service=service))
    found += [ObjectChange(task=task_of(number, nodes, 0)) for number in range(tasks)]
    return found


def task_of(number: int, nodes: int, turn: int) -> Any:
    """Return a task, which uses something else in every turn."""
    project, rest = divmod(number, SERVICES * 10)
    service, slot = divmod(rest, 10)
    task = a_screen_task(number + 1, f"service-{service}", slot + 1, node=number % nodes + 1)
    assert task.task_id is not None
    usage = TaskUsage(task.task_id, (number * 7919 + turn * 31) % 900, 50_000_000 + turn)
    key = SlotKey(f"project-{project:02}", f"service-{service}", slot + 1)
    return replace(task, slot=key, usage=usage)


class Told:
    """A scheduler that knows nothing but what it tells."""

    def __init__(self, tasks: int, nodes: int, changes: int) -> None:
        """Tell so many changes a second."""
        self._tasks, self._nodes, self._changes = tasks, nodes, changes
        self._first = list(self._replies(objects(tasks, nodes)))
        self._usage = [
            list(
                self._replies([ObjectChange(task=task_of(at, nodes, turn)) for at in range(tasks)])
            )
            for turn in (1, 2)
        ]

    def _replies(self, changes: list[ObjectChange]) -> list[Any]:
        starts = range(0, len(changes), REPLY_CHANGES)
        parts = [tuple(changes[start : start + REPLY_CHANGES]) for start in starts]
        return [self._reply(part) for part in parts]

    def _reply(self, changes: tuple[ObjectChange, ...], *, is_complete: bool = False) -> Any:
        reply = WatchResponse(HEADER, changes=changes, is_complete=is_complete)
        return to_proto(reply, cluster_pb2.WatchResponse)

    async def info(self, _request: Any, _context: Any) -> Any:
        """Say which cluster this is."""
        return to_proto(GetClusterInfoResponse(HEADER), cluster_pb2.GetClusterInfoResponse)

    async def watch(self, _request: Any, _context: Any) -> AsyncIterator[Any]:
        """Tell everything, then one task after the other, and regularly what all use."""
        for reply in self._first:
            yield reply
        yield self._reply((), is_complete=True)
        turn, told_s = 0, time.monotonic()
        while True:
            await asyncio.sleep(1 / self._changes)
            turn += 1
            number = turn * 37 % self._tasks
            yield self._reply((ObjectChange(task=task_of(number, self._nodes, turn)),))
            if time.monotonic() - told_s > USAGE_S:
                told_s = time.monotonic()
                for reply in self._usage[turn % 2]:
                    yield reply


async def serve(told: Told) -> None:
    """Print the port, and serve until the process ends."""
    server = grpc.aio.server()
    handlers: dict[str, Any] = {
        "GetClusterInfo": grpc.unary_unary_rpc_method_handler(
            told.info,
            cluster_pb2.GetClusterInfoRequest.FromString,
            cluster_pb2.GetClusterInfoResponse.SerializeToString,
        ),
        "Watch": grpc.unary_stream_rpc_method_handler(
            told.watch,
            cluster_pb2.WatchRequest.FromString,
            cluster_pb2.WatchResponse.SerializeToString,
        ),
    }
    generic = grpc.method_handlers_generic_handler("dray.api.v1.ClusterService", handlers)
    server.add_generic_rpc_handlers((generic,))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await server.wait_for_termination()


def processor_s(process_id: int) -> float:
    """Return the processor time that a process has taken."""
    fields = Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mib(process_id: int) -> float:
    """Return the memory that a process has to itself or shares."""
    lines = Path(f"/proc/{process_id}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS")) / 1024


def measured(port: str) -> dict[str, float]:
    """Open the screen, leave it alone, then press keys."""
    terminal = Terminal(COLUMNS, LINES)
    command = [sys.executable, "-P", "-m", "dray.cli", "ui", "--host", f"127.0.0.1:{port}"]
    environment = {**os.environ, "TERM": "xterm-256color"}
    start_s = time.monotonic()
    process = subprocess.Popen(
        command, stdin=terminal.slave, stdout=terminal.slave, stderr=terminal.slave, env=environment
    )
    try:
        terminal.wait(lambda text: "project-00" in text, "a picture")
        opened_s, opened_processor_s = time.monotonic() - start_s, processor_s(process.pid)
        terminal.type("3")
        terminal.wait(lambda text: "── project-00/service-0.1 " in text, "tasks")
        before_s, end_s = processor_s(process.pid), time.monotonic() + IDLE_S
        while (left_s := end_s - time.monotonic()) > 0:
            terminal.read(left_s)
        used_s = processor_s(process.pid) - before_s
        keys_ms = key_times_ms(terminal)
        memory = memory_mib(process.pid)
        terminal.type("\x03")
        process.wait(10)
    finally:
        process.kill()
        terminal.close()
    return {
        "open_s": round(opened_s, 3),
        "open_processor_s": round(opened_processor_s, 2),
        "key_median_ms": round(statistics.median(keys_ms), 1),
        "key_p95_ms": round(statistics.quantiles(keys_ms, n=20)[-1], 1),
        "key_worst_ms": round(max(keys_ms), 1),
        "cpu_percent": round(100 * used_s / IDLE_S, 1),
        "memory_mib": round(memory, 1),
    }


def key_times_ms(terminal: Terminal) -> list[float]:
    """Return how long the picture took after each key."""

    def timed(key: str, shown: str) -> float:
        start_s = time.monotonic()
        terminal.type(key)
        terminal.wait(lambda text: shown in text, f"{shown!r} after {key!r}")
        return (time.monotonic() - start_s) * 1000

    found = []
    for number in range(1, MOVES + 1):
        service, slot = divmod(number, 10)
        found.append(
            timed("j", f"── project-{service // 10:02}/service-{service % 10}.{slot + 1} ")
        )
    terminal.type("/")
    typed = ""
    for letter in "project-01/service-7":
        typed += letter
        found.append(timed(letter, f"filter: {typed}"))
    return found


def main() -> int:
    """Measure, print, and fail when a budget is exceeded."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--tasks", type=int, default=2_000)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--changes", type=int, default=50, help="a second")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        asyncio.run(serve(Told(given.tasks, given.nodes, given.changes)))
        return 0
    described = about("ui")
    command = [sys.executable, "-m", "benchmarks.client.tui_under_load", "--serve", *sys.argv[1:]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            found = measured(server.stdout.readline().strip())
        finally:
            server.kill()
    sizes = {"tasks": given.tasks, "nodes": given.nodes, "changes_a_second": given.changes}
    print(json.dumps({**described, **sizes, **found}, indent=2))
    return int(any(found[name] > most for name, most in BUDGETS.items()))


if __name__ == "__main__":
    raise SystemExit(main())
