"""Clients of etcd go on when its servers are replaced."""

from __future__ import annotations

import asyncio
import threading

from dray.addresses import HostPort, parse_host_port
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.etcd.member_sync import voting_member_addresses
from dray.scheduler.store.etcd.members import EtcdMember
from dray.scheduler.store.interface import Put, Txn
from tests.contract.store.store_harness import PATIENT_TIMEOUTS
from tests.lab.etcd import EtcdCluster


def test_voting_members_are_listed_with_the_local_one_first():
    """One that learns, or has never started, answers nobody."""
    members = (
        EtcdMember(1, "n1", ("https://10.0.0.1:7405",), client_urls=("https://10.0.0.1:7404",)),
        EtcdMember(2, "n2", ("https://10.0.0.2:7405",), client_urls=("https://10.0.0.2:7404",)),
        EtcdMember(3, "n3", ("https://10.0.0.3:7405",), True, ("https://10.0.0.3:7404",)),
        EtcdMember(4, "", ("https://10.0.0.4:7405",)),
    )
    first = HostPort("10.0.0.2", 7404)
    assert voting_member_addresses(members, first) == (first, HostPort("10.0.0.1", 7404))


async def test_a_watch_continues_after_set_addresses_switches_to_other_servers(etcd3: EtcdCluster):
    """A watch that was open at a server which has gone tells of all changes."""
    first, *others = [parse_host_port(each) for each in etcd3.endpoints]
    store = EtcdStore([first], None, limits=PATIENT_TIMEOUTS)
    try:
        begun = await store.commit(Txn((), (Put("/follow/a", b"1"),)))
        async with store.watch("/follow/", after=begun.revision) as watch:
            await store.set_addresses(others)
            assert store.addresses == tuple(others)
            await store.commit(Txn((), (Put("/follow/b", b"2"),)))
            async for changes in watch:
                assert [each.key for each in changes.changes] == ["/follow/b"]
                break
    finally:
        await store.close()


async def test_set_addresses_works_on_a_client_that_runs_on_another_thread(etcd3: EtcdCluster):
    """Its connections are opened there: the one that keeps a leader's lease has a thread."""
    first, *others = [parse_host_port(each) for each in etcd3.endpoints]
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def there(work):
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))

    async def made():
        return EtcdStore([first], None, limits=PATIENT_TIMEOUTS)

    try:
        store = await there(made())
        await store.set_addresses(others)
        assert (await there(store.get("/follow/none"))).item is None
        await there(store.close())
    finally:
        loop.call_soon_threadsafe(loop.stop)
        await asyncio.to_thread(thread.join)
        loop.close()
    await store.set_addresses([first])  # nobody uses it any more
