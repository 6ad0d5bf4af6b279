"""Holds what one backup job works with, and its progress."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dray.clock import Clock
from dray.cluster.backup_jobs import BackupReport
from dray.node.agent.agent import Agent
from dray.node.features.volumes.backups.scratch import ScratchDirectories
from dray.node.runtime.interface import Runtime
from dray.node.volumes.transfers import VolumeTransfers
from dray.restic.repository import Repository
from dray.views import TransferProgress

__all__ = ["JobContext"]


@dataclass(slots=True)
class JobContext:
    """The dependencies and the state of one job.

    Attributes:
        agent: Knows the node's tasks.
        runtime: The engine.
        volumes: Locates, locks and replaces volumes.
        scratch: Provides temporary directories.
        clock: The clock.
        repository: The job's repository.
        node_name: The name that snapshots record as their host.
        local_path: The repository's directory, if it is one of this node; else empty.
        send: Sends a report to the leader.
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
