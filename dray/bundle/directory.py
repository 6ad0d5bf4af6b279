"""Stores the archives of bundles by their SHA-256, on managers and on nodes that pass them on."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import socket
import tempfile
from collections.abc import AsyncGenerator, AsyncIterable, Collection
from pathlib import Path
from typing import Final

from dray.errors import InvalidRequest, NotFound, ResourceExhausted
from dray.machine.disk_space import free_bytes_min
from dray.units import format_bytes
from dray.views import UpgradeBundle

CHUNK_BYTES: Final = 512 * 1024
UNUSED_KEPT_S: Final = 86_400.0  # an upload comes before the upgrade that names it
CONCURRENT_READS_MAX: Final = 4  # more would starve the leader's event loop


class BundleDirectory:
    """A directory of bundles. Callers check that a SHA-256 is well-formed."""

    def __init__(self, directory: Path) -> None:
        """Use a directory, which is created on demand."""
        self._directory = directory
        self._readers = asyncio.Semaphore(CONCURRENT_READS_MAX)

    async def has(self, sha256: str) -> bool:
        """Return whether a bundle is stored."""
        return await asyncio.to_thread((self._directory / sha256).exists)

    async def store(self, bundle: UpgradeBundle, chunks: AsyncIterable[bytes]) -> None:
        """Store a bundle completely, or not at all.

        Raises:
            InvalidRequest: Its size or SHA-256 is wrong.
            ResourceExhausted: The disk is too full, or cannot be written.
        """
        digest, size_bytes = hashlib.sha256(), 0
        try:
            descriptor, partial = await asyncio.to_thread(self._create_file, bundle.size_bytes)
            try:
                with open(descriptor, "wb") as file:  # noqa: ASYNC230  (it is open already)
                    async for chunk in chunks:
                        size_bytes += len(chunk)
                        if size_bytes > bundle.size_bytes:
                            break
                        digest.update(chunk)
                        await asyncio.to_thread(file.write, chunk)
                    if (size_bytes, digest.hexdigest()) != (bundle.size_bytes, bundle.sha256):
                        raise InvalidRequest("the bundle does not have the announced SHA-256")
                    await asyncio.to_thread(file.flush)
                    await asyncio.to_thread(os.fsync, descriptor)
                await asyncio.to_thread(os.replace, partial, self._directory / bundle.sha256)
            finally:
                await asyncio.to_thread(Path(partial).unlink, missing_ok=True)
        except OSError as error:
            raise ResourceExhausted(
                f"{socket.gethostname()} cannot store the bundle in {self._directory}: "
                f"{error.strerror}"
            ) from error

    async def read(self, sha256: str) -> AsyncGenerator[bytes]:
        """Yield a bundle in chunks.

        Raises:
            NotFound: It is not stored, or cannot be read.
        """
        try:
            with await asyncio.to_thread((self._directory / sha256).open, "rb") as file:
                async with self._readers:
                    while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                        yield chunk
        except OSError as error:
            text = f"{socket.gethostname()} cannot read the bundle: {error.strerror}"
            raise NotFound(text) from error

    def prune(self, kept: Collection[str], unused: Collection[str], now_unix_s: float) -> None:
        """Remove the bundles in `unused`, and old files that are not in `kept`. Blocks."""
        with contextlib.suppress(OSError):  # no directory yet; or the next call removes them
            for path in self._directory.iterdir():
                is_old = now_unix_s - path.stat().st_mtime > UNUSED_KEPT_S
                if path.name not in kept and (is_old or path.name in unused):
                    path.unlink()

    def _create_file(self, size_bytes: int) -> tuple[int, str]:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        usage = shutil.disk_usage(self._directory)
        needed_bytes = size_bytes + free_bytes_min(usage.total)  # etcd may share the disk
        if usage.free < needed_bytes:
            raise ResourceExhausted(
                f"{socket.gethostname()} has {format_bytes(usage.free)} free in "
                f"{self._directory}, and needs {format_bytes(needed_bytes)}",
                hint="free some space on its disk",
            )
        return tempfile.mkstemp(prefix="partial-", dir=self._directory)
