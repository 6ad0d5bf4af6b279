"""A node reports what its data contains, and starts no second server on a database."""

from __future__ import annotations

import asyncio
import shutil
import threading

import pytest

from dray.node.volumes.inventory import files
from dray.node.volumes.inventory.files import PathReader, Unknown, read_contents
from dray.views import DataQuery, DataWriter, StoredVolume
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.unit.node.database_containers import (
    ABOVE,
    ALL_IN_ONE,
    COMPOSED,
    DATA,
    NEIGHBORS,
    RIVALS,
    UPLOADS,
    Engine,
    build_engine,
    label_task,
)


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch):
    """These tests ask once, and expect yes or no; `test_database_guard_unknown.py` retries."""
    module = "dray.node.volumes.inventory.inspector"
    monkeypatch.setattr(f"{module}._ORPHANS_TIMEOUT_S", HANG_TIMEOUT_S)
    monkeypatch.setattr(f"{module}.PathReader", lambda: PathReader(HANG_TIMEOUT_S))


@pytest.fixture
def engine(tmp_path):
    """Return an engine whose host has a database."""
    return build_engine(tmp_path)


@pytest.mark.parametrize("case", RIVALS | NEIGHBORS)
async def test_a_start_waits_only_for_its_predecessor_or_another_server_on_its_files(engine, case):
    """A tenant does not learn which container that is."""
    own, other = (RIVALS | NEIGHBORS)[case]
    engine.add("own", is_running=False, labels=label_task(task="own"), **own)
    await asyncio.to_thread(engine.add, "secret-name", **other)
    async with engine.build_inspector().guard_start("own", is_job=False, is_tenant=True) as reason:
        assert bool(reason) == (case in RIVALS)
        assert "secret-name" not in reason
        assert "bank" not in reason


async def test_of_two_simultaneous_starts_on_the_same_database_files_one_waits(engine):
    """The check and the start are one step."""
    inspector = engine.build_inspector()

    async def start(name):
        engine.add(name, is_running=False, labels=label_task(name, task=name))
        async with inspector.guard_start(name, is_job=False, is_tenant=False) as reason:
            await inspector.inspect(DataQuery())  # lets the other one proceed
            engine.add(name, is_running=not reason, labels=label_task(name, task=name))
            return reason

    first, second = sorted(await asyncio.gather(start("a"), start("b")))
    assert (first, "dray stop" in second) == ("", True)


@pytest.mark.parametrize("program", [{}, UPLOADS], ids=["a database", "another program"])
async def test_composes_container_on_a_tasks_files_is_reported(engine, program):
    """The report ends with that container."""
    inspector = engine.build_inspector()
    engine.add("own", labels=label_task(task="own"), **program)
    engine.add("shop-db-1", labels=COMPOSED, **program)
    [second] = await inspector.list_second_servers({"own"}, ())
    assert (second.service, "docker stop shop-db-1" in second.message) == ("db", True)
    del engine.setups["shop-db-1"]
    assert not await inspector.list_second_servers({"own"}, ())


async def test_a_second_server_whose_database_appears_after_the_start_is_reported(engine):
    """Two new replicas had no files when they started."""
    inspector = engine.build_inspector()
    for name in ("own", "other"):
        engine.add(name, labels=label_task(task=name), is_new=True, **ABOVE)
    assert not await inspector.list_second_servers({"own"}, ())
    await asyncio.to_thread(engine.add, "other", labels=label_task(), **ALL_IN_ONE)
    assert await inspector.list_second_servers({"own"}, ())


async def test_an_inventory_has_the_database_of_a_renamed_compose_project(engine, tmp_path):
    """Its volume has the same key, no user, and no project of dray."""
    engine.volumes = (
        StoredVolume("old_data"),
        StoredVolume("old_other"),
        StoredVolume("live_data", users=("live-db-1",)),
        StoredVolume("bank_data", project="bank"),
    )
    for volume in engine.volumes:
        directory = tmp_path / "engine/volumes" / volume.name / "_data"
        await asyncio.to_thread(shutil.copytree, tmp_path / "db", directory)
    inventory = await engine.build_inspector().inspect(DataQuery(("shop_data",), "shop", True))
    assert [entry.name for entry in inventory.entries] == ["old_data"]


async def test_an_inventory_has_existing_paths_with_their_foreign_writers(engine, tmp_path):
    """The container uses another path to the same directory."""
    engine.add("shop-db-1", source="link", labels=COMPOSED)
    query = DataQuery((str(tmp_path / "db"), str(tmp_path / "absent")))
    [entry] = (await engine.build_inspector().inspect(query)).entries
    assert (entry.database, entry.size_bytes) == ("PostgreSQL", 2)
    assert entry.writers == (DataWriter("shop-db-1", "shop", "db", DATA, True, "."),)


async def test_an_inventory_has_the_compose_containers_on_a_share(engine, tmp_path, monkeypatch):
    """Its files are not read."""
    exports = {str(tmp_path): "nfs4 files:/srv"}
    monkeypatch.setattr("dray.node.volumes.inventory.inspector._read_exports", lambda: exports)
    engine.add("shop-db-1", labels=COMPOSED)
    [entry] = (await engine.build_inspector().inspect(DataQuery((), "shop"))).entries
    assert entry.is_remote
    assert entry.writers == (DataWriter("shop-db-1", "shop", "db", DATA, True),)


def test_a_scan_stops_at_the_entry_limit_and_marks_its_result_partial(tmp_path, monkeypatch):
    """Directories alone are no content."""
    monkeypatch.setattr(files, "ENTRIES_MAX", 3)
    (tmp_path / "lost+found").mkdir()
    assert not read_contents(str(tmp_path)).has_content
    for name in ("ibdata1", *"abcdefgh"):
        (tmp_path / name).write_text("x")
    contents = read_contents(str(tmp_path))
    assert (contents.database, contents.is_partial) == ("MySQL", True)
    assert contents.size_bytes <= 4


def test_a_postgres_directory_is_reported_in_preference_to_a_redis_dump(tmp_path):
    """The cache's file is found first."""
    for path in ("redis/dump.rdb", "postgres/15/PG_VERSION"):
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).write_text("x")
    assert files.read_contents_without_timeout(str(tmp_path)).database_directory == "postgres/15"


async def test_repeated_reads_of_a_hanging_path_time_out_using_one_thread():
    """Later callers do not wait for it again."""
    released, threads = threading.Event(), []

    def hang(_):
        threads.append(threading.current_thread())
        return released.wait()

    reader = PathReader(timeout_s=0.01)
    assert [await reader.call(hang, "/nfs") for _ in range(3)] == [Unknown("no response yet")] * 3
    released.set()
    while not threads:
        await asyncio.sleep(0)
    await asyncio.to_thread(threads[0].join)
    assert len(threads) == 1


async def test_a_database_in_a_named_volume_is_found_once_it_has_files(tmp_path):
    """Also in a subdirectory; a volume that is created again is checked again."""
    engine = Engine(tmp_path)
    engine.volumes = (StoredVolume("shop_pg"),)
    inspector, directory = engine.build_inspector(), tmp_path / "engine/volumes/shop_pg/_data/pg"
    await asyncio.to_thread(directory.mkdir, parents=True)
    await inspector.find_database_volumes({("shop_pg", 1.0)})
    assert not inspector.database_volumes
    await asyncio.to_thread((directory / "PG_VERSION").touch)
    await inspector.find_database_volumes({("shop_pg", 1.0)})
    assert inspector.database_volumes == {("shop_pg", 1.0)}
    await asyncio.to_thread(shutil.rmtree, directory)
    await inspector.find_database_volumes({("shop_pg", 2.0)})
    assert not inspector.database_volumes
