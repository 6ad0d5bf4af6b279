"""Of two managers in different generations, the earlier one stops for good."""

import asyncio
import contextlib
import random
from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition
from dray.machine.superseded import read_stale_etcd_marker
from dray.model import ClusterRecord
from dray.scheduler.leader.election.absent_managers import (
    PRUNE_INTERVAL_S,
    GenerationCheckDependencies,
    GenerationChecker,
)
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CLUSTER_KEY, scheduler_key
from dray.scheduler.store.core.records import SchedulerRecord
from dray.scheduler.store.interface import Delete, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from tests.support.builders import CLUSTER_ID, an_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore

OWN, PEER = HostPort("192.0.2.1", 7400), HostPort("192.0.2.2", 7400)


class Manager:
    """A manager with one peer, whose generation is `peer_generation`; None: it is off."""

    def __init__(self, directory):
        self.directory, self.clock = directory, ManualClock()
        self.store = MemoryStore(MemoryData(self.clock.monotonic_s))
        self.peer_generation, self.asked, self.etcd_stops = None, 0, 0
        self.members = {OWN.host, PEER.host}

    async def compare(self, peer, _):
        """Respond as the peer."""
        assert peer == PEER
        self.asked += 1
        return self.peer_generation

    async def member_hosts(self):
        """Return the members of etcd."""
        return self.members

    def stop_etcd(self):
        """Count."""
        self.etcd_stops += 1

    async def write(self, generation, *, has_peer):
        """Store the cluster's record, and the peer's or none."""
        key, record = scheduler_key(an_id(2)), SchedulerRecord(an_id(2), str(PEER), "0.1.0")
        cluster = replace(ClusterRecord(CLUSTER_ID), generation=generation)
        peer = Put(key, encode(record)) if has_peer else Delete(key)
        await self.store.commit(Txn((), (Put(CLUSTER_KEY, encode(cluster)), peer)))

    @contextlib.asynccontextmanager
    async def running(self):
        """Run the scheduler's mirror and comparison, from their start."""
        log = get_logger(__name__)
        mirror = StoreCache(self.store, clock=self.clock, rng=random.Random(1), log=log)
        files = (self.directory / "managers.json", self.directory)
        calls = (self.compare, self.member_hosts, self.stop_etcd)
        self.absent = GenerationChecker(
            GenerationCheckDependencies(OWN, *files, self.store, mirror, *calls, self.clock, log)
        )
        mirroring = asyncio.create_task(mirror.run())
        self.task = asyncio.create_task(self.absent.run())
        try:
            await self.wait(1.0)
            yield
        finally:
            for task in (mirroring, self.task):
                task.cancel()
            await asyncio.wait({mirroring, self.task})

    async def wait(self, duration_s):
        """Let time pass, unless the comparison has ended."""
        end_s = self.clock.monotonic_s() + duration_s
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not self.task.done():
                waiting = self.task.get_coro().cr_await
                if getattr(waiting, "__name__", "") != "sleep_in_step":
                    await asyncio.sleep(0)  # it reads and writes in threads
                elif self.clock.monotonic_s() >= end_s:
                    return
                else:
                    await self.clock.advance(1.0)


async def formed(directory):
    """Return a stopped manager that has seen its peer in generation 1."""
    manager = Manager(directory)
    await manager.write(1, has_peer=True)
    async with manager.running():
        assert manager.absent.first_check_done.is_set()
    return manager


async def test_a_returning_manager_stops_if_a_peer_has_a_later_generation(tmp_path):
    """Its etcd still lists the peer, whose lease has not expired yet."""
    manager = await formed(tmp_path)
    manager.peer_generation = 2
    async with manager.running():
        with pytest.raises(FailedPrecondition, match=r"recovered at 192\.0\.2\.2"):
            manager.task.result()
        assert not manager.absent.first_check_done.is_set()
    assert manager.etcd_stops == 1
    assert (await asyncio.to_thread(read_stale_etcd_marker, tmp_path)).new_cluster_scheduler == PEER


async def test_a_manager_stops_when_contacted_by_a_peer_of_a_later_generation(tmp_path):
    """The recovered manager may have an address that this one does not know."""
    manager, moved = await formed(tmp_path), HostPort("192.0.2.9", 7400)
    async with manager.running():
        await manager.absent.handle_peer_generation(1, moved)
        assert await asyncio.to_thread(read_stale_etcd_marker, tmp_path) is None
        await manager.absent.handle_peer_generation(2, moved)
        await manager.wait(5.0)
        assert isinstance(manager.task.exception(), FailedPrecondition)
    assert (
        "dray readdress 192.0.2.9"
        in (await asyncio.to_thread(read_stale_etcd_marker, tmp_path)).hint
    )


async def test_a_recovered_manager_polls_a_lost_peer_until_it_responds(tmp_path):
    """Although it is no member of the new etcd."""
    manager = await formed(tmp_path)
    manager.members = {OWN.host}
    await manager.write(2, has_peer=False)
    async with manager.running():
        await manager.wait(2 * PRUNE_INTERVAL_S)
        asked, manager.peer_generation = manager.asked, 1
        await manager.wait(20.0)
        assert manager.asked == asked + 1
    assert await asyncio.to_thread(read_stale_etcd_marker, tmp_path) is None


async def test_a_manager_that_left_cleanly_is_no_longer_polled(tmp_path):
    """Its address may belong to anybody by now."""
    manager = await formed(tmp_path)
    manager.members = {OWN.host}
    await manager.write(1, has_peer=False)
    async with manager.running():
        await manager.wait(PRUNE_INTERVAL_S + 5.0)
        asked = manager.asked
        await manager.wait(20.0)
        assert manager.asked == asked
