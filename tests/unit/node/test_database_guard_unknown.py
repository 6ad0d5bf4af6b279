"""A read that is slow or fails lets no second database server start, and delays no other task."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from functools import partial

import pytest

from dray.node.volumes.inventory import files, inspector
from dray.node.volumes.inventory.files import PathReader, Unknown
from dray.views import DataQuery
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.unit.node.database_containers import (
    CUSTOM,
    NEIGHBORS,
    RIVALS,
    UPLOADS,
    build_engine,
    label_task,
)

SOURCES = ("read_contents", "realpath", "read_server_processes", "read_directory_id")
REPLICAS = (UPLOADS, UPLOADS | {"labels": label_task()})


@pytest.fixture
def engine(tmp_path):
    """Return an engine whose host has a database."""
    return build_engine(tmp_path)


@pytest.fixture
def broken(monkeypatch):
    """Return a dict of the sources that have no result, by name, or by name and path."""
    results = {}

    class Reader:
        async def call(self, function, path):
            name = getattr(function, "__name__", "")
            result = results.get((name, path), results.get(name))
            return await asyncio.to_thread(function, path) if result is None else result

    monkeypatch.setattr(inspector, "PathReader", Reader)
    return results


async def add_pair(engine, own, other):
    """Add a created container and a running one, and return an inspector."""
    engine.add("own", is_running=False, labels=label_task(task="own"), **own)
    await asyncio.to_thread(engine.add, "secret-name", **other)
    return engine.build_inspector()


async def ask(guard, name="own", **options):
    """Return why a tenant's container must not start."""
    async with guard.guard_start(name, is_job=False, is_tenant=True, **options) as reason:
        return reason


@pytest.mark.parametrize("case", RIVALS)
async def test_a_second_server_waits_whichever_source_has_no_result(engine, broken, case):
    """A tenant still does not learn which container it waits for."""
    guard = await add_pair(engine, *RIVALS[case])
    for sources in (*zip(SOURCES), SOURCES):
        broken.clear()
        broken.update(dict.fromkeys(sources, Unknown("no response yet")))
        reason = await ask(guard)
        assert reason, sources
        assert "secret-name" not in reason


@pytest.mark.parametrize(
    "case", ["stopped", "read-only", "a tool", "as a tool", "another directory", "its sidecar"]
)
async def test_a_task_starts_if_the_unread_files_could_not_change_the_result(engine, broken, case):
    """No content would make the other container a rival."""
    broken["read_contents"] = Unknown("no response yet")
    assert not await ask(await add_pair(engine, *NEIGHBORS[case]))


async def test_a_hanging_file_server_delays_no_database_elsewhere(engine, broken, monkeypatch):
    """Not even the path of the other server's mount can be resolved."""
    share = str(engine.directory / "nfs")
    broken["realpath", share] = broken["read_contents", share] = Unknown("no response yet")
    monkeypatch.setattr(inspector, "_read_exports", lambda: {share: "nas:/db"})
    assert not await ask(await add_pair(engine, {}, {"source": "nfs"}))


async def test_of_two_simultaneous_starts_on_unread_files_one_waits(engine, broken):
    """Each would be alone if it did not wait for the other's start."""
    broken["read_contents"] = Unknown("no response yet")
    guard = engine.build_inspector()

    async def start(name):
        engine.add(name, is_running=False, labels=label_task(task=name), **CUSTOM)
        async with guard.guard_start(name, is_job=False, is_tenant=False) as reason:
            await guard.inspect(DataQuery())  # lets the other one proceed
            engine.add(name, is_running=not reason, labels=label_task(task=name), **CUSTOM)
            return bool(reason)

    assert sorted(await asyncio.gather(start("a"), start("b"))) == [False, True]


async def test_a_search_that_ran_out_of_time_is_completed(engine, broken, monkeypatch):
    """The quick search ends at the first file, above the database."""
    await asyncio.to_thread((engine.directory / "readme").touch)
    monkeypatch.setattr(inspector, "read_contents", partial(files.read_contents, timeout_s=-1.0))
    assert "two servers" in await ask(await add_pair(engine, *RIVALS["an all-in-one replica"]))


async def test_the_label_overrides_only_an_unknown_result(engine, broken):
    """The message names it."""
    guard = await add_pair(engine, *RIVALS["an unknown replica"])
    assert await ask(guard, accepts_unknown=True)
    broken["read_contents"] = Unknown("Permission denied")
    assert "x-dray.unreadable-data=accept" in await ask(guard)
    assert not await ask(guard, accepts_unknown=True)


async def test_a_reported_second_server_stays_reported_while_reads_fail(engine, broken):
    """An unknown result is not remembered either."""
    guard = engine.build_inspector()
    for name in ("own", "other"):
        engine.add(name, labels=label_task(task=name), **CUSTOM)
    broken["read_contents"] = Unknown("no response yet")
    assert not await guard.list_second_servers({"own"}, ())
    broken.clear()
    assert await guard.list_second_servers({"own"}, ())
    broken["read_server_processes"] = Unknown("no response yet")
    assert await guard.list_second_servers({"own"}, ())


async def test_a_replica_on_a_slow_disk_starts_with_the_late_result(engine, monkeypatch):
    """Every read takes longer than the timeout."""
    monkeypatch.setattr(inspector, "PathReader", partial(PathReader, timeout_s=0.0))
    released = threading.Event()
    monkeypatch.setattr(
        inspector, "read_contents", lambda path: released.wait() and files.read_contents(path)
    )
    guard = await add_pair(engine, *REPLICAS)
    reason = await ask(guard)
    released.set()
    assert "no response yet" in reason
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while await ask(guard):
            pass


@pytest.mark.parametrize(
    ("code", "inner", "waits"),
    [(errno.EIO, "/a", True), (errno.EACCES, "", True), (errno.EACCES, "/a", False)],
)
async def test_a_failing_read_is_named_in_the_reason(engine, monkeypatch, code, inner, waits):
    """For a private subdirectory, it is enough that the other replica runs no server."""

    def fail(path):
        raise OSError(code, os.strerror(code), path + inner)

    monkeypatch.setattr(inspector, "read_contents", fail)
    guard = await add_pair(engine, *REPLICAS)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while (reason := await ask(guard)) and not (waits and os.strerror(code) in reason):
            pass
    assert bool(reason) == waits
