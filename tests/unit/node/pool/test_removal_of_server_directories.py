"""A directory that the server had before it became a volume keeps the data."""

from __future__ import annotations

import asyncio
import shutil
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.daemon.log import get_logger
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.volumes.pool import host_records
from dray.node.volumes.pool.host_records import HostPathRecord
from dray.node.volumes.pool.runtime import DIRECTORIES_DIRECTORY, PoolRuntime
from dray.views import StorageAnswer, StoredVolume


@pytest.fixture
def runtime(tmp_path, monkeypatch):
    """Return a runtime whose volume `db` has the data that was once in the directory `pgdata`."""
    data, path = tmp_path / "engine/db", tmp_path / "pgdata"
    data.mkdir(parents=True)
    (data / "table").write_text("current")
    path.mkdir()
    record = HostPathRecord("shop", "./pgdata", "db", str(path), str(path), left_unix_s=1.0)
    host_records.write_record(tmp_path / DIRECTORIES_DIRECTORY, record)
    engine_calls = {
        "list_storage": AsyncMock(return_value=StorageAnswer()),
        "find_volume": AsyncMock(return_value=None),
        "find_volume_directory": AsyncMock(return_value=str(data)),
        "volume_exists": lambda *_: asyncio.to_thread(data.exists),
        "remove_volume": lambda *_: asyncio.to_thread(shutil.rmtree, data),
    }
    for name, call in engine_calls.items():
        monkeypatch.setattr(DockerRuntime, name, call)
    monkeypatch.setattr("dray.node.volumes.pool.runtime.list_changes", lambda _: ())
    pool = SimpleNamespace(
        exists=AsyncMock(return_value=False),
        directory=tmp_path / "pool",
        log=get_logger(__name__),
        measure_returnable=None,
    )
    runtime = PoolRuntime(tmp_path / "no.sock", pool)
    runtime.is_pooled = AsyncMock(return_value=False)
    runtime.find_volume_directory = engine_calls["find_volume_directory"]
    return runtime


async def test_removing_the_volume_leaves_its_current_data_in_the_directory(runtime, tmp_path):
    """The directory was only a mount point of the data, and would otherwise be left empty."""
    assert await runtime.remove_volume("db") is None
    assert not await runtime.volume_exists("db")
    assert await asyncio.to_thread((tmp_path / "pgdata/table").read_text) == "current"


async def test_a_volume_that_is_in_use_is_neither_copied_back_nor_removed(runtime, tmp_path):
    """The copy would miss the container's later writes."""
    used = StoredVolume("db", "local", "shop", "./pgdata", users=("shop-db-1",))
    DockerRuntime.list_storage.return_value = StorageAnswer(volumes=(used,))
    refused = await runtime.remove_volume("db")
    assert refused.retryable
    assert "shop-db-1" in refused.message
    assert await runtime.volume_exists("db")
    assert not await asyncio.to_thread((tmp_path / "pgdata/table").exists)
