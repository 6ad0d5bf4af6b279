"""Reaches the journals of a container through the engine, where its layer is not a known directory.

The engine needs the sources of all the container's mounts for that, and some of them are missing
after a reboot. So this is only the second choice.
"""

from __future__ import annotations

import asyncio
import io
import os
import posixpath
import shutil
import tarfile
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO, Final

from dray.errors import NotFound, Unavailable
from dray.node.runtime.interface import Runtime
from dray.node.volumes.journals.core import JOURNAL_SUFFIXES

_HEADER_BYTES_MAX: Final = 65_536


async def fetch_journals(
    runtime: Runtime, container_id: str, target: str, layer: Path
) -> tuple[int, dict[str, tarfile.TarInfo]]:
    """Copy the journals of a mounted file to the same paths below `layer`.

    Returns the file's owner as the container sees it, and the journals' headers by path.

    Raises:
        DrayError: It is unknown whether there are journals.
    """
    # The engine also reports a missing source of a mount as "not found", which this rules out.
    head = b""
    async with runtime.read_archive(container_id, target) as chunks:
        async for chunk in chunks:
            if len(head := head + chunk) >= _HEADER_BYTES_MAX:
                break
    headers = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(head), mode="r|") as archive:
            owner_uid = next((member.uid for member in archive), 0)
        for path in (target + suffix for suffix in JOURNAL_SUFFIXES):
            if header := await _fetch_file(runtime, container_id, path, layer):
                headers[path] = header
    except tarfile.TarError as error:
        raise Unavailable(f"the engine sent a damaged archive: {error}") from error
    return owner_uid, headers


async def _fetch_file(
    runtime: Runtime, container_id: str, path: str, layer: Path
) -> tarfile.TarInfo | None:
    with await asyncio.to_thread(lambda: tempfile.TemporaryFile(dir=layer)) as spool:
        try:
            async with runtime.read_archive(container_id, path) as chunks:
                async for chunk in chunks:
                    await asyncio.to_thread(spool.write, chunk)
        except NotFound:
            return None
        return await asyncio.to_thread(_unpack_file, spool, layer / path.lstrip("/"))


def _unpack_file(spool: IO[bytes], destination: Path) -> tarfile.TarInfo | None:
    spool.seek(0)
    with tarfile.open(fileobj=spool, mode="r:") as archive:
        header = archive.next()
        content = archive.extractfile(header) if header and header.isreg() else None
        if header is None or content is None or not header.size:
            return None
        destination.parent.mkdir(parents=True, exist_ok=True)
        with destination.open("wb") as file:
            shutil.copyfileobj(content, file)
    os.chown(destination, header.uid, header.gid)
    os.utime(destination, (header.mtime + 1, header.mtime + 1))  # the engine drops the fraction
    return header


async def empty_journal(
    runtime: Runtime, container_id: str, path: str, header: tarfile.TarInfo
) -> None:
    """Replace a journal by an empty file, which SQLite ignores; the engine cannot remove one."""
    empty = tarfile.TarInfo(posixpath.basename(path))
    empty.uid, empty.gid, empty.mode = header.uid, header.gid, header.mode

    async def generate() -> AsyncIterator[bytes]:
        yield empty.tobuf() + bytes(2 * tarfile.BLOCKSIZE)

    await runtime.write_archive(container_id, posixpath.dirname(path), generate())
