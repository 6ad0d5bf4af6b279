"""Shows the files of a pooled volume at Docker's path for it while no container runs.

Docker mounts a pooled volume at `volumes/NAME/_data` only for running containers, so a job that
stops a service and archives that directory would save nothing. A mount below Docker's own keeps
the files there. It is read-only, so that nobody deletes them together with Docker's directory.

An engine that starts takes any mount at that path for its own, and gives it to the next container.
It forgets that once it has mounted and unmounted the volume.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable

from dray.node.volumes.capture.mounts import read_mounts
from dray.node.volumes.pool import host_mounts
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.pool import Pool


class EnginePaths:
    """The read-only mounts of an open pool."""

    def __init__(self, pool: Pool, mount_briefly: Callable[[str], Awaitable[None]]) -> None:
        """Store the dependencies; `mount_briefly` has the engine mount and unmount a volume."""
        self._pool, self._mount_briefly = pool, mount_briefly
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def show(self, name: str, path: str) -> None:
        """Mount a pooled volume at the engine's path, such that containers can still write."""
        assert is_engine_path(name, path)
        directory = str(self._pool.get_data_directory(name))
        async with self._locks[name]:
            if await call(is_read_only_mount, path):
                # The engine cannot mount anything over a directory that has been deleted.
                await call(_mount_current_data, directory, path)
                await self._mount_briefly(name)
            await call(_mount_current_data, directory, path)


def is_engine_path(name: str, path: str) -> bool:
    """Return whether a path is the one at which an engine mounts a volume."""
    return path.endswith(f"/volumes/{name}/_data")


def renew_mounts(name: str, directory: str) -> None:
    """Show a volume's new data wherever its replaced data is still shown. Blocks."""
    for path in {mount.path for mount in read_mounts() if is_engine_path(name, mount.path)}:
        if is_read_only_mount(path):
            _mount_current_data(directory, path)


def is_read_only_mount(path: str) -> bool:
    """Return whether the mount that is visible at a path is not the engine's. Blocks."""
    return host_mounts.is_mount_point(path) and bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _mount_current_data(directory: str, path: str) -> None:
    """Mount a directory read-only, unless the engine has; replace a mount of older data. Blocks."""
    # The engine may see other directories than the daemon, or the volume has just been removed.
    with contextlib.suppress(FileNotFoundError):
        path = os.path.realpath(path)
        if is_read_only_mount(path) and not os.path.samefile(directory, path):
            host_mounts.unmount(path)
        if not host_mounts.is_mount_point(path):
            host_mounts.bind_read_only(directory, path)
