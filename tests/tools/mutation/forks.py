"""Runs collected tests in a forked process, and ends it if a test hangs."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import select
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn, TextIO

import psutil
import pytest
from _pytest.runner import runtestprotocol

from tests.tools.mutation.conditions import Mutant
from tests.tools.mutation.probe import Probe

POLL_INTERVAL_S: Final = 0.25
DATA_BYTES_MAX: Final = 4 << 30  # a mutated loop may allocate without end


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one test.

    Attributes:
        seen: The conditions that it evaluated with their values; empty under a mutant.
    """

    test: str
    has_passed: bool
    duration_s: float
    seen: list[tuple[str, bool]]


def run_tests(
    timeouts_s: dict[pytest.Item, float], probe: Probe, mutant: Mutant | None
) -> list[Outcome]:
    """Run tests in the given order until one fails, hangs or ends the process."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        probe.mutant = mutant
        _run_child(list(timeouts_s), probe, os.fdopen(writer, "w"))
    os.close(writer)
    try:
        return list(_read_outcomes(reader, pid, timeouts_s))
    finally:
        os.close(reader)
        os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def _run_child(items: list[pytest.Item], probe: Probe, pipe: TextIO) -> NoReturn:
    try:
        os.setpgid(0, 0)
        resource.setrlimit(resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))
        for item, following in zip(items, [*items[1:], None], strict=True):
            probe.seen.clear()
            item.repr_failure = item._repr_failure_py = lambda *_, **__: ""  # nobody reads it
            started_s = time.process_time()
            reports = runtestprotocol(item, log=False, nextitem=following)
            cpu_time_s = time.process_time() - started_s
            has_passed = all(report.passed for report in reports)
            print(json.dumps([has_passed, cpu_time_s, list(probe.seen)]), file=pipe, flush=True)
            if not has_passed:
                break
    finally:
        os._exit(0)


def _read_outcomes(
    reader: int, pid: int, timeouts_s: dict[pytest.Item, float]
) -> Iterator[Outcome]:
    received = b""
    for item, timeout_s in timeouts_s.items():
        started_s, slept_s = _read_cpu_time_s(pid), 0.0
        while b"\n" not in received:
            is_readable = select.select([reader], [], [], POLL_INTERVAL_S)[0]
            chunk = os.read(reader, 1 << 16) if is_readable else None
            # The time in which it waits for a CPU does not count, so load decides nothing.
            slept_s += 0 if is_readable or _is_runnable(pid) else POLL_INTERVAL_S
            used_s = _read_cpu_time_s(pid) - started_s + slept_s
            if chunk == b"" or (chunk is None and used_s > timeout_s):
                yield Outcome(item.nodeid, False, used_s, [])
                return
            received += chunk or b""
        line, _, received = received.partition(b"\n")
        has_passed, cpu_time_s, seen = json.loads(line)
        yield Outcome(item.nodeid, has_passed, cpu_time_s + slept_s, seen)
        if not has_passed:
            return


def _read_cpu_time_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


def _is_runnable(pid: int) -> bool:
    """Return whether any thread of a process runs, or waits for a CPU."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a thread has just exited
        return any(") R " in path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat"))
    return True
