"""A node measures the volumes whose files are outside the engine's directory."""

from __future__ import annotations

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

from dray.node.runtime.core.volumes import LABEL_VOLUME_IN_PLACE
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.runtime.interface import Volume
from dray.node.volumes.pool.runtime import PoolRuntime
from dray.views import StorageAnswer, StoredVolume


async def test_a_directory_that_is_used_in_place_is_measured(tmp_path, monkeypatch):
    """Also through a link, and on a node without a pool."""
    path = str(tmp_path / "link")

    def fill():
        (tmp_path / "pgdata").mkdir()
        (tmp_path / "pgdata/table").write_bytes(os.urandom(100_000))
        os.symlink("pgdata", path)

    await asyncio.to_thread(fill)
    in_place = Volume("db", labels=((LABEL_VOLUME_IN_PLACE, path),), options=(("device", path),))
    volumes = {"db": in_place, "conf": Volume("conf")}
    stored = (
        StoredVolume("db", "local", "shop", "./pgdata", size_bytes=None),
        StoredVolume("conf", "local", "shop", "./conf", size_bytes=60),
    )
    listing = AsyncMock(return_value=StorageAnswer(volumes=stored))
    monkeypatch.setattr(DockerRuntime, "list_storage", listing)
    monkeypatch.setattr(DockerRuntime, "find_volume", AsyncMock(side_effect=volumes.get))
    pool = SimpleNamespace(
        exists=AsyncMock(return_value=False),
        directory=tmp_path / "pool",
        log=None,
        measure_returnable=None,
    )
    runtime = await asyncio.to_thread(PoolRuntime, tmp_path / "no.sock", pool)
    database, conf = (await runtime.list_storage(with_sizes=True)).volumes
    assert database.size_bytes >= 100_000
    assert conf.size_bytes == 60
    assert (await runtime.list_storage(with_sizes=False)).volumes == stored
