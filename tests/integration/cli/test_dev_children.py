"""The processes of `dray dev` are kept running, given up with a reason, and ended in order."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from dray.cli.workflows.dev.cluster import create_supervisor
from dray.errors import FailedPrecondition
from dray.host.supervision.daemons import Program
from dray.utils.backoff import Backoff

QUICK = Backoff(first_s=0.01, max_s=0.02)
LIMIT_S = 20.0
# Says its process id, then waits for its end and tells of it.
WAITS = """
import os, pathlib, signal, sys
path = pathlib.Path(sys.argv[1])
def end(*_):
    with path.open("a") as file:
        file.write(f"end {sys.argv[2]}\\n")
    sys.exit(0)
signal.signal(signal.SIGTERM, end)
with path.open("a") as file:
    file.write(f"start {os.getpid()}\\n")
while True:
    signal.pause()
"""


def _read(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


async def _lines(path: Path) -> list[str]:
    return await asyncio.to_thread(_read, path)


def _after(path: Path, count: int) -> Callable[[], Awaitable[bool]]:
    async def is_ready() -> bool:
        return len(await _lines(path)) >= count

    return is_ready


def _waiting(path: Path, name: str, ready_after: int) -> Program:
    command = (sys.executable, "-c", WAITS, str(path), name)
    return Program(
        name, command, readiness_probe=_after(path, ready_after), ready_timeout_s=LIMIT_S
    )


async def test_an_exited_child_is_restarted(tmp_path: Path) -> None:
    """A killed process has a successor, and the person is told."""
    told: list[str] = []
    path = tmp_path / "told"
    supervisor = create_supervisor([_waiting(path, "a", 1)], tmp_path, told.append, QUICK)
    await supervisor.start_and_wait_until_ready("a")
    keeping = asyncio.create_task(supervisor.run_forever())
    os.kill(int((await _lines(path))[0].split()[1]), signal.SIGKILL)
    async with asyncio.timeout(LIMIT_S):
        while len(await _lines(path)) < 2:
            await asyncio.sleep(0.01)
    assert told == ["a          exited with status -9; restarting it in 0.0 s"]
    keeping.cancel()
    await asyncio.wait({keeping})
    await supervisor.stop_all()
    assert [line.split()[0] for line in await _lines(path)] == ["start", "start", "end"]


async def test_children_stop_in_reverse_start_order(tmp_path: Path) -> None:
    """What was started last ends first."""
    path = tmp_path / "told"
    programs = [_waiting(path, "a", 1), _waiting(path, "b", 2)]
    supervisor = create_supervisor(programs, tmp_path, print, QUICK)
    await supervisor.start_and_wait_until_ready("a")
    await supervisor.start_and_wait_until_ready("b")
    await supervisor.stop_all()
    assert (await _lines(path))[2:] == ["end b", "end a"]


async def test_a_child_that_exits_before_it_is_ready_fails_with_its_log_tail(
    tmp_path: Path,
) -> None:
    """The end of its log is in the message."""
    command = (sys.executable, "-c", "import sys; sys.exit('no such port')")
    program = Program(
        "a", command, readiness_probe=_after(tmp_path / "nothing", 1), ready_timeout_s=LIMIT_S
    )
    supervisor = create_supervisor([program], tmp_path, print, QUICK)
    with pytest.raises(FailedPrecondition, match=r"(?s)a exited with status 1; .*no such port"):
        await supervisor.start_and_wait_until_ready("a")
    await supervisor.stop_all()


async def test_a_child_that_exits_five_times_in_a_minute_fails_the_supervisor(
    tmp_path: Path,
) -> None:
    """Five ends in a minute are enough."""

    async def at_once() -> bool:
        return True

    program = Program("a", (sys.executable, "-c", "print('ouch')"), readiness_probe=at_once)
    supervisor = create_supervisor([program], tmp_path, print, QUICK)
    await supervisor.start_and_wait_until_ready("a")
    with pytest.raises(FailedPrecondition, match=r"(?s)exited 5 times in a minute.*ouch"):
        async with asyncio.timeout(LIMIT_S):
            await supervisor.run_forever()
    await supervisor.stop_all()


WORKS = """
import pathlib, sys, time
while time.thread_time() < 1.0:
    pass
pathlib.Path(sys.argv[1]).write_text("ready")
time.sleep(60)
"""


async def test_a_cpu_busy_child_may_exceed_its_readiness_timeout(tmp_path: Path) -> None:
    """What works, or would if it had a processor, may take longer than its limit."""
    path = tmp_path / "told"
    command = (sys.executable, "-c", WORKS, str(path))
    program = Program("a", command, readiness_probe=_after(path, 1), ready_timeout_s=0.5)
    supervisor = create_supervisor([program], tmp_path, print, QUICK)
    took_s = await supervisor.start_and_wait_until_ready("a")
    assert took_s > 1.0
    await supervisor.stop_all()


async def test_an_idle_child_fails_at_its_readiness_timeout(tmp_path: Path) -> None:
    """The message says that it waited, and that it has written nothing."""
    command = (sys.executable, "-c", "import time; time.sleep(60)")
    program = Program(
        "a", command, readiness_probe=_after(tmp_path / "nothing", 1), ready_timeout_s=0.5
    )
    supervisor = create_supervisor([program], tmp_path, print, QUICK)
    with pytest.raises(FailedPrecondition, match=r"still not ready .* log .*a\.log is empty"):
        await supervisor.start_and_wait_until_ready("a")
    await supervisor.stop_all()


async def test_a_child_without_its_program_is_fatal(tmp_path: Path) -> None:
    """`dray dev` fails at once, where `dray daemon` would retry."""
    program = Program("a", ("no-such-program",), readiness_probe=_after(tmp_path / "nothing", 1))
    supervisor = create_supervisor([program], tmp_path, print, QUICK)
    with pytest.raises(FailedPrecondition, match="no-such-program"):
        await supervisor.start_and_wait_until_ready("a")
    await supervisor.stop_all()


async def test_children_stop_in_reverse_order_after_a_readiness_timeout(tmp_path: Path) -> None:
    """A readiness timeout after a restart is fatal, and later programs still stop first."""
    path = tmp_path / "events"

    async def is_first_start() -> bool:
        return len(await _lines(path)) == 1

    first = dataclasses.replace(
        _waiting(path, "a", 1), readiness_probe=is_first_start, ready_timeout_s=1.0
    )
    supervisor = create_supervisor([first, _waiting(path, "b", 2)], tmp_path, print, QUICK)
    await supervisor.start_and_wait_until_ready("a")
    await supervisor.start_and_wait_until_ready("b")
    os.kill(int((await _lines(path))[0].split()[1]), signal.SIGKILL)
    with pytest.raises(FailedPrecondition, match="a is still not ready"):
        async with asyncio.timeout(LIMIT_S):
            await supervisor.run_forever()
    await supervisor.stop_all()
    assert (await _lines(path))[3:] == ["end b", "end a"]
