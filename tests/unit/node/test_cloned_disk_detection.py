"""A copy of a node's disk starts nothing; a host that has restarted or moved does."""

import asyncio
import contextlib

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.node.features.identity import clones
from dray.node.features.identity.clones import (
    ORIGINAL_RECONNECT_WAIT_S,
    CloneDetector,
    HostRecord,
    read_host_record,
    write_host_record,
)
from tests.support.deadlines import HANG_TIMEOUT_S

BEFORE = HostRecord("first boot", "192.0.2.2")
HERE = HostRecord("second boot", "192.0.2.2")


class Rig:
    """A data directory that was in use on another boot, and what the network says."""

    def __init__(self, directory):
        self.directory, self.clock = directory, ManualClock()
        self.response, self.asked, self.is_address_in_use = "", 0, False
        write_host_record(directory, BEFORE)

    async def ask(self):
        """Respond as the leader."""
        self.asked += 1
        return self.response

    async def accepts(self, _):
        """Return whether a daemon listens at the previous address."""
        return self.is_address_in_use

    @contextlib.asynccontextmanager
    async def starting(self, here=HERE):
        """Start the check, as the daemon does."""
        log = get_logger(__name__)
        check = CloneDetector(self.directory, "n1", here, 7401, self.ask, self.clock, log)
        task = asyncio.create_task(check.wait_until_admitted())
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.wait({task})

    async def is_admitted(self, task, within_s=0.0):
        """Let time pass; return whether the daemon goes on."""
        end_s = self.clock.monotonic_s() + within_s
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not task.done():
                if not self.clock.sleeper_count:
                    await asyncio.sleep(0)  # it reads and writes in threads
                elif self.clock.monotonic_s() >= end_s:
                    return False
                else:
                    await self.clock.advance(1.0)
        return task.result() is None


@pytest.fixture(name="rig")
def _rig(tmp_path, monkeypatch):
    rig = Rig(tmp_path)
    monkeypatch.setattr(clones, "_accepts_tcp_connection", rig.accepts)
    monkeypatch.setattr(clones, "is_local_address", lambda _: False)
    return rig


async def test_a_daemon_restart_skips_the_clone_check(rig):
    """Upgrades are as fast as before, also without a leader."""
    async with rig.starting(BEFORE) as task:
        assert await rig.is_admitted(task)
    assert rig.asked == 0


@pytest.mark.parametrize("response", ["", None], ids=["leader", "no leader"])
async def test_a_rebooted_host_passes_the_clone_check_with_or_without_a_leader(rig, response):
    """Also at another address, as long as nothing runs at the previous one."""
    rig.response = response
    async with rig.starting() as task:
        assert await rig.is_admitted(task)
    assert await asyncio.to_thread(read_host_record, rig.directory) == HERE


async def test_a_clone_stays_idle_until_its_host_record_is_reset(rig):
    """Otherwise it would take over at the original's next restart."""
    rig.response = BEFORE.address
    async with rig.starting() as task:
        assert not await rig.is_admitted(task)
    rig.response = ""
    async with rig.starting() as task:
        assert not await rig.is_admitted(task, 60.0)
        await asyncio.to_thread(write_host_record, rig.directory, BEFORE)
        assert await rig.is_admitted(task, 60.0)


async def test_a_daemon_at_the_previous_address_blocks_startup_until_a_leader_replies(rig):
    """Only a leader can tell that it is another node, which has got that address."""
    rig.response, rig.is_address_in_use = None, True
    async with rig.starting() as task:
        assert not await rig.is_admitted(task, 3 * ORIGINAL_RECONNECT_WAIT_S)
        rig.response = ""
        assert not await rig.is_admitted(task, ORIGINAL_RECONNECT_WAIT_S / 2)
        assert await rig.is_admitted(task, ORIGINAL_RECONNECT_WAIT_S)
