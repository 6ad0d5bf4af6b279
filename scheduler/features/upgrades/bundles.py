"""Provides a manager's bundles: those of the latest upgrade by SHA-256, and the installed ones."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path

from dray.bundle.archive import read_manifest, verify_bundle
from dray.bundle.directory import BundleDirectory
from dray.bundle.manifest import is_release_version
from dray.bundle.packing import pack_bundle
from dray.bundle.running import find_running_bundle
from dray.errors import FailedPrecondition, InvalidRequest, NotFound


class BundleStore(BundleDirectory):
    """A manager's directory of bundles, and the releases that are installed beside it."""

    def __init__(self, directory: Path) -> None:
        """Use a directory, which is created on demand."""
        super().__init__(directory)
        self._packing = asyncio.Semaphore(2)  # each takes a core and 80 MB

    async def pack_installed(self, version: str, architecture: str) -> AsyncGenerator[bytes]:
        """Yield an archive of a release that is installed beside the running one.

        Raises:
            NotFound: There is none.
            FailedPrecondition: Its files have changed.
        """
        try:
            async with self._packing:
                chunks = _pack_release(version, architecture)
                while chunk := await asyncio.to_thread(next, chunks, b""):
                    yield chunk
        except (OSError, InvalidRequest) as error:
            raise FailedPrecondition(
                f"the bundle on {socket.gethostname()} cannot be copied: "
                f"{error.message if isinstance(error, InvalidRequest) else error}",
                hint="ask another manager with --host, or name a bundle with --bundle",
            ) from error


def _pack_release(version: str, architecture: str) -> Iterator[bytes]:
    running = find_running_bundle()
    directory = running.with_name(version) if running and is_release_version(version) else None
    if not (
        directory and directory.is_dir() and read_manifest(directory).architecture == architecture
    ):
        raise NotFound("this manager has no bundle of that version and architecture")
    yield from pack_bundle(verify_bundle(directory), directory.joinpath)
