"""A scheduler has backups made by a process of its own, and tells why one failed."""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dray.clock import ManualClock, SystemClock
from dray.daemon.log import get_logger
from dray.host.layout import HostLayout
from dray.model import ClusterRecord, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.features.cluster_backups.feature import (
    BackupConfig,
    DailyBackups,
)
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CLUSTER_KEY, scheduler_key
from dray.scheduler.store.core.records import SchedulerRecord
from dray.scheduler.store.interface import Put, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.utils import processes
from tests.support.builders import CLUSTER_ID, an_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore

ME = SchedulerId(an_id(1))
START_S = 1_800_000_000.0  # 8:00 UTC
LOG = get_logger(__name__)
# The first call fails; the second one leaves a backup of 9:30.
STAND_IN = """
echo x >>calls
[ "$(wc -l <calls)" -gt 1 ] || { echo 'something'; echo 'dray: no room' >&2; exit 1; }
touch -d @1800005400 backups/dray-20270115T093000Z.backup
"""


class Hurried:
    """A clock on which hours pass at once, until an end."""

    def __init__(self, hours: float) -> None:
        self.passed_s = 0.0
        self.hours = hours
        self.is_over = asyncio.Event()

    def monotonic_s(self) -> float:
        """Return the virtual time."""
        return self.passed_s

    def unix_s(self) -> float:
        """Return the virtual wall clock."""
        return START_S + self.passed_s

    async def sleep(self, duration_s: float) -> None:
        """Let time pass; at the end for good."""
        if self.passed_s >= self.hours * 3_600:
            self.is_over.set()
            await asyncio.Event().wait()
        self.passed_s += duration_s


@pytest.fixture
def plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BackupConfig:
    """Return a plan whose folder is still to be made, in the present folder."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "secrets.key").write_bytes(b"k" * 32)
    os.utime(tmp_path / "secrets.key", (START_S, START_S))
    return BackupConfig(tmp_path / "backups", 7, 3, tmp_path / "secrets.key")


@asynccontextmanager
async def backups(plan: BackupConfig, store: MemoryStore, clock, argv):
    """Lend the task of backups that are made for a cluster with one scheduler."""
    lease = await store.grant_lease(60)
    await store.commit(Txn((), (Put(CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),)))
    record = SchedulerRecord(ME, "192.0.2.1:7400")
    await store.commit(Txn((), (Put(scheduler_key(ME), encode(record), lease),)))
    mirror = StoreCache(store, clock=SystemClock(), rng=random.Random(1), log=LOG)
    daily = DailyBackups(plan, ME, store, mirror, clock, LOG, argv)
    tasks = [asyncio.create_task(mirror.run())]
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await mirror.wait_changed(StoreRevision(0))  # before hours pass
            tasks.append(asyncio.create_task(daily.run()))
            yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def problem(store: MemoryStore) -> str:
    """Return what the scheduler's entry says, which must still go with its lease."""
    item = (await store.get(scheduler_key(ME))).item
    assert item is not None
    assert item.lease
    return decode_as(item, SchedulerRecord).backup_problem


async def test_a_failed_backup_is_reported_and_retried_after_an_hour(plan):
    """The entry in the store says so until a backup was made; then the day is over."""
    calls = plan.directory.parent / "calls"
    store = MemoryStore(MemoryData(ManualClock().monotonic_s))
    clock = Hurried(hours=1)
    async with backups(plan, store, clock, ("sh", "-c", STAND_IN)):
        await clock.is_over.wait()
        assert await asyncio.to_thread(calls.read_text) == "x\n"
        assert await problem(store) == "no room"
    clock = Hurried(hours=5)
    await asyncio.to_thread(calls.unlink)
    async with backups(plan, store, clock, ("sh", "-c", STAND_IN)):
        await clock.is_over.wait()
        assert await asyncio.to_thread(calls.read_text) == "x\nx\n"
        assert await problem(store) == ""


@pytest.mark.parametrize(
    ("argv", "told"),
    [
        (("no-such-program",), "no-such-program: No such file or directory"),
        (("sh", "-c", "exit 3"), "status 3"),
    ],
)
async def test_a_missing_or_failing_backup_command_is_stored_as_a_problem(plan, argv, told):
    """Its last words are told, if it has any."""
    store = MemoryStore(MemoryData(ManualClock().monotonic_s))
    clock = Hurried(hours=1)
    async with backups(plan, store, clock, argv):
        await clock.is_over.wait()
        assert await problem(store) == told


@pytest.mark.parametrize("is_starting", [False, True])
async def test_stopping_the_scheduler_interrupts_a_running_backup(plan, monkeypatch, is_starting):
    """As by Ctrl-C, so that it removes what it has written; also if its start has not returned."""
    loop, connected = asyncio.get_running_loop(), asyncio.Event()
    connect = loop.connect_read_pipe

    async def connect_late(*arguments):
        await connected.wait()
        return await connect(*arguments)

    if is_starting:
        monkeypatch.setattr(loop, "connect_read_pipe", connect_late)
    monkeypatch.setattr(processes, "INTERRUPT_GRACE_S", 30.0)  # a busy host is slow to run a trap
    script = "trap 'touch ended; exit 1' INT; touch began; while :; do sleep 0.01; done"
    began, ended = (plan.directory.with_name(name) for name in ("began", "ended"))
    store = MemoryStore(MemoryData(ManualClock().monotonic_s))
    async with backups(plan, store, Hurried(hours=1), ("sh", "-c", script)):
        while not await asyncio.to_thread(began.exists):
            await asyncio.sleep(0.01)
        connected.set()
    assert await asyncio.to_thread(ended.exists)


def test_the_default_backup_directory_matches_the_host_layout():
    """`dray leave` removes them, and `dray cluster restore-state` keeps them."""
    assert SchedulerSettings.list_settings()["backup_dir"].default == HostLayout().backup_directory
