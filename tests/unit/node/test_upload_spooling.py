"""An upload reaches the engine only when it is complete."""

from __future__ import annotations

import os
import shutil
from types import SimpleNamespace

import pytest

from dray.errors import FailedPrecondition
from dray.node.features.volumes.feature import MEMORY_BYTES_MAX, spool_chunks

CHUNKS = [os.urandom(MEMORY_BYTES_MAX // 2) for _ in range(6)]


async def upload(sent, *, is_cut=False):
    """Yield the chunks, and add each to `sent`."""
    for chunk in CHUNKS:
        sent.append(chunk)
        yield chunk
    if is_cut:
        raise FailedPrecondition("cancelled")


async def test_an_interrupted_upload_is_not_passed_on(tmp_path):
    """Its error is raised before the first chunk is given out."""
    with pytest.raises(FailedPrecondition, match="cancelled"):
        async with spool_chunks(upload([], is_cut=True), tmp_path):
            pytest.fail("the engine would begin to unpack")


@pytest.mark.parametrize(("free_bytes", "count"), [(2**40, len(CHUNKS)), (2**31, 3)])
async def test_an_upload_is_spooled_fully_unless_the_disk_is_low_and_is_unchanged(
    tmp_path, monkeypatch, free_bytes, count
):
    """After its last chunk; earlier only if it would fill the disk."""
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=2**41, free=free_bytes)
    )
    sent = []
    async with spool_chunks(upload(sent), tmp_path) as chunks:
        assert len(sent) == count
        assert b"".join([chunk async for chunk in chunks]) == b"".join(CHUNKS)
