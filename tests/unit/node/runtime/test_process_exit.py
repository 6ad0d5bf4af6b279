"""The end of a container's process is noticed, and that of other processes is not."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from dray.node.guard import process as guard
from dray.node.runtime.processes import watch_process_exit
from dray.utils.pidfd import open_process, signal_process
from tests.support.deadlines import HANG_TIMEOUT_S


@pytest.fixture(autouse=True)
def python_without_pidfds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the functions that the Pythons of conda-forge and uv lack."""
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def own_group() -> str:
    """Return a part of the name of the control group that this process and its children are in."""
    return Path("/proc/self/cgroup").read_text().splitlines()[-1]


@pytest.mark.parametrize("is_its", [True, False], ids=["its-group", "another-group"])
async def test_a_process_exit_is_noticed_only_if_it_is_in_the_containers_cgroup(
    is_its: bool,
) -> None:
    """The kernel tells of a process in the container's group; another one is not believed."""
    group = await asyncio.to_thread(own_group) if is_its else "f" * 64
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-S", "-c", "input()"), stdin=asyncio.subprocess.PIPE
    )
    noticed = asyncio.Event()
    async with watch_process_exit(process.pid, group, noticed.set):
        assert not noticed.is_set()
        process.kill()
        await process.wait()
        if is_its:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await noticed.wait()
    assert noticed.is_set() is is_its


@pytest.mark.parametrize("process_id", [0, 2**22 + 1], ids=["none", "no-such"])
async def test_watching_a_missing_process_reports_no_exit(process_id: int) -> None:
    """A container without a process, or whose process is gone by then, is just waited for."""
    noticed = asyncio.Event()
    async with watch_process_exit(process_id, "f" * 64, noticed.set):
        await asyncio.sleep(0)
    assert not noticed.is_set()


async def test_a_pidfd_signals_its_process_and_raises_after_it_has_exited() -> None:
    """After the process has exited, the descriptor reaches nothing."""
    process = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    descriptor = open_process(process.pid)
    try:
        signal_process(descriptor, signal.SIGTERM)
        assert await process.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            signal_process(descriptor, signal.SIGTERM)
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("has_pidfds", [True, False], ids=["pidfds", "old-kernel"])
async def test_the_guard_signals_a_container_with_or_without_pidfd_support(
    monkeypatch: pytest.MonkeyPatch, has_pidfds: bool
) -> None:
    """Fencing depends on pidfds neither in Python nor in the kernel."""
    process = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    monkeypatch.setattr(guard, "_is_in_container", lambda pid, _: pid == process.pid)
    if not has_pidfds:
        monkeypatch.setattr(guard, "_SYS_PIDFD_OPEN", -1)  # ENOSYS
    assert await asyncio.to_thread(guard.signal_container, "f" * 64, signal.SIGTERM)
    assert await process.wait() == -signal.SIGTERM
