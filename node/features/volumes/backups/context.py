"""Holds what one backup job works with: its components, temporary directories and progress."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from dray.clock import Clock
from dray.cluster.backup_jobs import BackupReport
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.node.agent.agent import Agent
from dray.node.runtime.interface import Runtime
from dray.node.volumes.directories import new_staging_path
from dray.node.volumes.transfers import VolumeTransfers, remove_directory
from dray.restic.repository import Repository
from dray.views import TransferProgress


@dataclass(slots=True)
class JobContext:
    """The dependencies and the state of one job.

    Attributes:
        agent: Knows the node's tasks.
        volumes: Locates, locks and replaces volumes.
        scratch: Provides temporary directories.
        node_name: The name that snapshots record as their host.
        local_path: The repository's directory, if it is one of this node; else empty.
        progress: How far the job is.
    """

    agent: Agent
    runtime: Runtime
    volumes: VolumeTransfers
    scratch: ScratchDirectories
    clock: Clock
    repository: Repository
    node_name: str
    local_path: str
    send: Callable[[BackupReport], Awaitable[None]]
    progress: TransferProgress

    def begin_step(self, step: str) -> Callable[[int, int], None]:
        """Report a new step; return the callback for its bytes done and total."""

        def update(done_bytes: int, total_bytes: int) -> None:
            self.progress = TransferProgress(step, done_bytes, total_bytes)

        update(0, 0)
        return update

    async def describe_shared_disk(self, directory: str) -> str:
        """Return a warning if the repository would be lost together with a directory."""

        def is_shared() -> bool:
            try:
                return os.stat(self.local_path).st_dev == os.stat(directory).st_dev
            except OSError:  # also without a local path
                return False

        if await asyncio.to_thread(is_shared):
            return f"the backup is on the same file system of {self.node_name} as the data"
        return ""


class ScratchDirectories:
    """The temporary directories of backup jobs. A symbolic link in `registry` records each."""

    def __init__(self, registry: Path, log: Logger) -> None:
        """Start without directories in use."""
        self._registry = registry
        self._log = log
        self._links_in_use: set[Path] = set()
        self._has_leftovers = asyncio.Event()
        self._has_leftovers.set()

    async def run(self) -> None:
        """Remove the directories that cancelled jobs or an earlier daemon left, until cancelled."""
        while True:
            await self._has_leftovers.wait()
            self._has_leftovers.clear()
            for link in await asyncio.to_thread(_list_links, self._registry):
                if link not in self._links_in_use:
                    await self._remove(link)

    @contextlib.asynccontextmanager
    async def create(self, near: str = "") -> AsyncIterator[str]:
        """Give an empty private directory on the file system of `near`, if it can have a sibling.

        Raises:
            FailedPrecondition: It cannot be created.
        """
        link = self._registry / secrets.token_hex(8)
        self._links_in_use.add(link)
        try:
            yield await asyncio.to_thread(_create_registered, link, near)
            await self._remove(link)
        finally:  # after a cancellation there is no time to remove a large tree
            self._links_in_use.discard(link)
            self._has_leftovers.set()

    async def _remove(self, link: Path) -> None:
        try:
            await remove_directory(await asyncio.to_thread(os.readlink, link))
            await asyncio.to_thread(link.unlink)
        except FileNotFoundError:
            return
        except (DrayError, OSError) as error:
            self._log.warning("temporary directory not removed", path=str(link), error=str(error))


def _list_links(registry: Path) -> list[Path]:
    try:
        return [path for path in registry.iterdir() if path.is_symlink()]
    except OSError:  # no backup has run yet
        return []


def _create_registered(link: Path, near: str) -> str:
    has_sibling = bool(near) and not os.path.ismount(near)
    path = new_staging_path(near if has_sibling else str(link))
    try:
        link.parent.mkdir(0o700, parents=True, exist_ok=True)
        link.symlink_to(path)
        os.mkdir(path, 0o700)
    except OSError as error:
        raise FailedPrecondition(f"cannot create {path}: {error.strerror}") from error
    return path
