"""Captures of real containers are consistent, and their pauses do not disturb the agent."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.model import (
    AttemptState,
    Health,
    Healthcheck,
    HealthcheckKind,
    ImageOptions,
    Mount,
    MountKind,
)
from dray.node.volumes.capture import CaptureSource, PauseRegistry, capture_directories
from dray.node.volumes.capture.freezer import start_freezer
from tests.contract.runtime.rig import IMAGE, OBEYS, DockerRig, Program, running
from tests.integration.runtime.cgroups import find_cgroup_from_outside
from tests.lab.wait import until_in_thread
from tests.support.clusters.node_agent import Rig, a_task, an_entry
from tests.support.fakes.engine import FakeProgram

CAPTURES = 2
# The programs of this machine, for a container of busybox.
SYSTEM_MOUNTS = tuple(
    Mount(MountKind.BIND, path, path, read_only=True)
    for path in ("/usr", "/lib", "/lib64")
    if Path(path).exists()
)
TRANSFERS = """
import random, sqlite3, sys
db = sqlite3.connect("/data/db", isolation_level=None)
db.executescript(f'''pragma journal_mode={sys.argv[1]}; pragma synchronous=off;
    pragma cache_size=5; pragma mmap_size=100000000; create table account(balance, filler);
    with recursive n(i) as (select 1 union all select i + 1 from n where i < 5000)
    insert into account select 100, randomblob(1000) from n''')
open("/data/ready", "w").close()
while True:
    db.execute("begin")
    for amount in (7,) * 10 + (-70,):
        row = random.randint(1, 5000)
        db.execute("update account set balance = balance + ? where rowid = ?", (amount, row))
    db.execute("commit")
"""


def check_accounts(path: Path) -> None:
    """Check that the transfers have left the total unchanged."""
    with contextlib.closing(sqlite3.connect(path)) as db:
        assert db.execute("select sum(balance) from account").fetchone() == (500_000,)
        assert db.execute("pragma integrity_check").fetchone() == ("ok",)


@pytest.mark.parametrize("mode", ["wal", "delete"])
async def test_a_capture_of_a_busy_sqlite_database_is_consistent(
    rig: DockerRig, tmp_path: Path, mode: str
) -> None:
    """A copy taken during transfers has only whole transactions."""
    data, clock = tmp_path / "data", SystemClock()
    await asyncio.to_thread(data.mkdir)
    pauses = PauseRegistry(tmp_path / "pauses", clock)
    pauses.find_cgroup = find_cgroup_from_outside
    program = Program(("/usr/bin/python3", "-c", TRANSFERS, mode), FakeProgram())
    mounts = (*SYSTEM_MOUNTS, Mount(MountKind.BIND, str(data), "/data"))
    async with rig.runtime() as runtime:
        await running(runtime, rig.request(program, mounts=mounts))
        await until_in_thread((data / "ready").exists)
        for number in range(CAPTURES):
            result = await capture_directories(
                [CaptureSource(str(data), str(tmp_path / str(number)))],
                runtime=runtime,
                pauses=pauses,
                clock=clock,
                pause_timeout_s=10.0,
                on_progress=lambda *_: None,
            )
            assert result.paused_s > 0
            await asyncio.to_thread(check_accounts, tmp_path / str(number) / "db")


async def test_health_check_failures_during_a_capture_pause_are_ignored(
    rig: DockerRig, tmp_path: Path
) -> None:
    """Checks that fail during it are ignored, later ones are not, and a stop waits for the thaw."""
    node = await asyncio.to_thread(Rig, tmp_path / "node", rig.connect, network="bridge")
    node.wait_s = 40.0
    sick = tmp_path / "sick"
    mounts = (Mount(MountKind.BIND, str(tmp_path), "/data", read_only=True),)  # so it is restarted
    test = ("sh", "-c", "! test -e /data/sick")
    check = Healthcheck(HealthcheckKind.EXEC, test, interval_s=1.0, timeout_s=3.0, retries=1)
    entry = an_entry(
        image=ImageOptions(IMAGE), command=OBEYS.command, healthcheck=check, mounts=mounts
    )

    @contextlib.asynccontextmanager
    async def pause():
        await node.until(lambda: node.report().health is Health.HEALTHY, "healthy")
        container = await runtime.inspect(node.report().container_id)
        cgroups = {"web": await asyncio.to_thread(find_cgroup_from_outside, container)}
        async with (
            agent.pauses.lock,
            agent.pauses.register([container]) as current,
            start_freezer(current.record, 40.0) as freezer,
        ):
            assert await freezer.freeze(cgroups, current.to_json())
            yield container.container_id
            assert not (await freezer.thaw()).thawed_container

    def read_state(container_id: str):
        return rig.host.docker.api.inspect_container(container_id)["State"]

    async with node.daemon() as agent, rig.runtime() as runtime:
        await node.assign(a_task(), entries=(entry,))
        await node.reached(AttemptState.RUNNING)
        async with pause() as container_id:
            await until_in_thread(lambda: read_state(container_id)["Health"]["FailingStreak"] >= 3)
            await node.published(1)
            assert (node.report().attempt, node.report().health) == (1, Health.HEALTHY)
            assert node.report().state is AttemptState.RUNNING
            await asyncio.to_thread(sick.touch)
        await node.until(lambda: node.report().health is not Health.HEALTHY, "unhealthy")
        await asyncio.to_thread(sick.unlink)
        await node.reached(AttemptState.RUNNING, attempt=2)
        async with pause() as container_id:
            await node.assign(a_task(stop=True), entries=(entry,))
            await node.reached(AttemptState.STOPPING)
            await until_in_thread(lambda: read_state(container_id)["Health"]["FailingStreak"] >= 2)
        await node.reached(AttemptState.STOPPED)
        assert (await asyncio.to_thread(read_state, container_id))["ExitCode"] == 5
