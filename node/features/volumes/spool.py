"""Receives an upload completely before any of it is passed on.

The engine removes a file before it unpacks the new one, so an upload that breaks off would leave
neither.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO, Final

from dray.errors import FailedPrecondition
from dray.machine.disk_space import free_bytes_min

__all__ = ["spool_chunks"]

CHUNK_BYTES: Final = 65_536
MEMORY_BYTES_MAX: Final = 1_048_576  # smaller uploads never touch the disk


@contextlib.asynccontextmanager
async def spool_chunks(
    chunks: AsyncIterator[bytes], directory: Path
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Give the chunks again once the last one has arrived; an error of `chunks` is raised first.

    An upload that does not fit twice into the free space of `directory` is passed on early: its
    destination may be on the same disk, and a full disk stops etcd.

    Raises:
        FailedPrecondition: The temporary file cannot be written.
    """
    with tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX, dir=str(directory)) as file:
        async for chunk in chunks:
            try:
                has_space = await asyncio.to_thread(_append_and_check_space, file, chunk, directory)
            except OSError as error:
                text = f"cannot store the upload in {directory}: {error.strerror}"
                raise FailedPrecondition(f"{text}; nothing was copied") from error
            if not has_space:
                break
        yield _replay_spooled_chunks(file, chunks)


def _append_and_check_space(file: IO[bytes], chunk: bytes, directory: Path) -> bool:
    """Write a chunk, and return whether there is space for more."""
    file.write(chunk)
    file.flush()
    if file.tell() <= MEMORY_BYTES_MAX:
        return True
    disk = shutil.disk_usage(directory)
    return disk.free - file.tell() > free_bytes_min(disk.total)


async def _replay_spooled_chunks(
    file: IO[bytes], rest: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    await asyncio.to_thread(file.seek, 0)
    while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
        yield chunk
    await asyncio.to_thread(file.close)  # frees the space for the rest
    async for chunk in rest:
        yield chunk
