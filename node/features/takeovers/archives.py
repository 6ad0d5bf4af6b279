"""Writes and reads the tar files that hold the files of Compose's removed containers."""

from __future__ import annotations

import asyncio
import io
import os
import posixpath
import shutil
import tarfile
from collections.abc import AsyncIterator, Buffer, Callable
from pathlib import Path
from typing import BinaryIO, Final, override

from dray.convert import CHUNK_BYTES_MAX
from dray.errors import FailedPrecondition
from dray.machine.disk_space import free_bytes_min
from dray.node.volumes.pool.blocking import run_to_end

STALL_TIMEOUT_S: Final = 60.0


async def store_archive(
    chunks: AsyncIterator[bytes], path: Path, selects: Callable[[str], bool]
) -> dict[str, str]:
    """Write some entries of a tar stream to the disk; return the targets of all symbolic links.

    Args:
        selects: Gets an entry's absolute path.
    """
    reader = _ChunkReader(chunks, asyncio.get_running_loop())
    copying = asyncio.create_task(
        asyncio.to_thread(_copy, io.BufferedReader(reader), path, selects)
    )
    try:
        return await asyncio.shield(copying)
    finally:
        reader.close()
        await asyncio.gather(copying, return_exceptions=True)


async def filter_archive(source: Path, path: Path, selects: Callable[[str], bool]) -> None:
    """Write some entries of a tar file to another one."""

    def copy() -> None:
        with source.open("rb") as file:
            _copy(file, path, selects)

    await run_to_end(asyncio.to_thread(copy))


async def read_archive(path: Path) -> AsyncIterator[bytes]:
    """Yield the content of a file."""
    with await asyncio.to_thread(path.open, "rb") as file:
        while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES_MAX):
            yield chunk


def _copy(source: io.BufferedReader, path: Path, selects: Callable[[str], bool]) -> dict[str, str]:
    links = {}
    with path.open("wb") as file:
        with _open_stream(source, "r|") as entries, _open_stream(file, "w|") as output:
            for entry in entries:
                name = posixpath.normpath(f"/{entry.name.lstrip('/')}")
                if entry.issym():
                    links[name] = entry.linkname
                if not selects(name):
                    continue
                disk = shutil.disk_usage(path.parent)
                if disk.free < entry.size + free_bytes_min(disk.total):
                    raise FailedPrecondition(f"the disk of {path.parent} has too little space")
                output.addfile(entry, entries.extractfile(entry) if entry.isreg() else None)
        while source.read(CHUNK_BYTES_MAX):  # only its end shows that a stream was not cut off
            pass
        file.flush()
        os.fsync(file.fileno())
    return links


def _open_stream(file: BinaryIO, mode: str) -> tarfile.TarFile:
    """Open an archive that keeps no list of its entries; the type stubs lack that argument."""
    return tarfile.open(fileobj=file, mode=mode, stream=True)  # type: ignore[call-overload,no-any-return]


class _ChunkReader(io.RawIOBase):
    """Lets a thread read what the event loop receives."""

    def __init__(self, chunks: AsyncIterator[bytes], loop: asyncio.AbstractEventLoop) -> None:
        self._chunks, self._loop, self._rest = chunks, loop, b""

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Buffer, /) -> int:
        view = memoryview(buffer)
        self._rest = (
            self._rest or asyncio.run_coroutine_threadsafe(self._next(), self._loop).result()
        )
        size = min(len(view), len(self._rest))
        view[:size], self._rest = self._rest[:size], self._rest[size:]
        return size

    async def _next(self) -> bytes:
        async with asyncio.timeout(STALL_TIMEOUT_S):
            return await anext(self._chunks, b"")
