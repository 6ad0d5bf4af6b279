"""A node renews singleton leases without its stream, through a scheduler's real service."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from types import SimpleNamespace

import pytest

from dray import tls
from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.cluster.node_messages import GRANT_S, GrantClaim
from dray.daemon.log import get_logger
from dray.model import Epoch, StoreRevision
from dray.node.guard.guard import Guard, GuardedTask
from dray.node.session import early_renewal
from dray.node.session.calls import renew_overdue_leases
from dray.node.system.files import lock_directory
from dray.scheduler.nodes.service import NodeService, SchedulerIdentity
from dray.scheduler.store.interface import Compare, CompareField
from tests.support.builders import CLUSTER_ID, a_slot, a_task, an_id, node_id, task_id
from tests.support.fakes.store import MemoryData, MemoryStore

SNAPSHOT = SimpleNamespace(
    cluster=SimpleNamespace(cluster_id=CLUSTER_ID), nodes={}, node_verdicts={}
)


def boottime_s():
    """Return the guard's clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@contextlib.asynccontextmanager
async def serve_scheduler(*, is_leader):
    """Serve nodes on a loopback port; yield the address and the service."""
    store = MemoryStore(MemoryData(time.monotonic))
    service = NodeService(
        SchedulerIdentity(an_id(9), "0"),
        store=store,
        snapshot=lambda: SNAPSHOT,
        wait_revision=None,
        leadership=SimpleNamespace(leader=lambda: None),
        read_content=None,
        note_leader=None,
        random_bits=None,
        clock=SystemClock(),
        log=get_logger(__name__),
    )
    bound = tls.server(HostPort("127.0.0.1", 0), None, insecure=False)
    server, address = bound.server, bound.address
    service.add_to(server)
    await server.start()
    work = asyncio.Event().wait()
    if is_leader:
        work.close()
        fence = Compare("/absent", CompareField.CREATE_REVISION, StoreRevision(0))
        work = service.begin_term(Epoch(1, 1)).lease_granter.run(store, fence)
    task = asyncio.create_task(work)
    try:
        yield address, service
    finally:
        task.cancel()
        await asyncio.wait({task})
        await server.stop(0)


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """Return a node's settings; its guard's process is not started."""
    monkeypatch.setattr(Guard, "_start_process", lambda _: None)
    return SimpleNamespace(
        run_dir=tmp_path, data_dir=tmp_path, scheduler=(), tls_files=None, insecure=False
    )


@pytest.mark.parametrize(
    ("remaining_s", "obstacle", "is_renewed"),
    [
        (8.0, "", True),
        (1.5, "", False),  # the container has got its stop signal
        (8.0, "no leader", False),
        (8.0, "another holder", False),
        (8.0, "another cluster", False),
        (8.0, "another daemon", False),
        (8.0, "damaged contacts", False),
    ],
)
async def test_a_lease_is_renewed_before_startup_only_if_valid_and_still_held(
    settings, remaining_s, obstacle, is_renewed
):
    """The leader is found behind a follower; whatever fails, the deadline stays as it was."""
    directory = early_renewal.get_directory(settings)
    guard, until_s = Guard(directory), boottime_s() + remaining_s

    def leave_files(addresses):
        guard.write([GuardedTask(task_id(1), a_slot(), until_s, "container", 15)])
        cluster_id = an_id(77) if obstacle == "another cluster" else CLUSTER_ID
        early_renewal.save_contacts(settings, cluster_id, node_id(1), addresses)
        if obstacle == "damaged contacts":
            (directory / early_renewal.CONTACTS_FILE_NAME).write_text("[")
        return lock_directory(settings.data_dir) if obstacle == "another daemon" else None

    async with (
        serve_scheduler(is_leader=False) as (follower, _),
        serve_scheduler(is_leader=obstacle != "no leader") as (leader, service),
    ):
        if obstacle == "another holder":
            claim = GrantClaim(task_id(2), a_slot(), is_held=True)
            await service.streams.lease_granter.renew_held(node_id(2), [claim])
        before_s = boottime_s()
        lock = await asyncio.to_thread(leave_files, (follower, leader))
        await early_renewal.renew_before_start(settings)
    if lock is not None:
        os.close(lock)
    (task,) = await asyncio.to_thread(guard.read)
    if is_renewed:
        assert before_s + GRANT_S <= task.expires_at_s <= boottime_s() + GRANT_S
    else:
        assert task.expires_at_s == until_s


async def test_a_follower_renews_an_overdue_lease(monkeypatch):
    """The lease counts from before the request."""
    task = a_task(1, a_slot())
    monkeypatch.setattr(SNAPSHOT, "leader", None, raising=False)
    assignments = {node_id(1): SimpleNamespace(tasks=(task,))}
    monkeypatch.setattr(SNAPSHOT, "assignments", assignments, raising=False)
    overdue, renewals = asyncio.Queue(), asyncio.Queue()
    overdue.put_nowait([GrantClaim(task.task_id, task.slot, is_held=True)])
    singletons = SimpleNamespace(
        wait_for_overdue_claims=overdue.get, extend_leases=lambda *args: renewals.put_nowait(args)
    )
    async with serve_scheduler(is_leader=False) as (follower, _):
        session = SimpleNamespace(
            identity=SimpleNamespace(cluster_id=CLUSTER_ID, node_id=node_id(1)),
            settings=SimpleNamespace(certificate=None, insecure=False),
            list_scheduler_addresses=lambda: (follower,),
        )
        before_s = boottime_s()
        running = asyncio.create_task(renew_overdue_leases(session, singletons, SystemClock()))
        task_ids, until_s = await renewals.get()
        running.cancel()
        await asyncio.wait({running})
    assert task_ids == [task.task_id]
    assert before_s + GRANT_S <= until_s <= boottime_s() + GRANT_S
