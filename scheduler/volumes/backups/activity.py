"""Tracks the running operations on each volume and target, so that they do not collide."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence

from dray.errors import DrayError, FailedPrecondition
from dray.restic.failures import Failure, has_failure
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.volumes.backups.core.volumes import PolicyVolume
from dray.views import TransferProgress

__all__ = ["Activity", "OnProgress", "VolumeBusy"]

OnProgress = Callable[[TransferProgress], None]


class VolumeBusy(FailedPrecondition):
    """Another backup, restore or verification has claimed the volume."""


class Activity:
    """The running operations.

    Attributes:
        progress_by_volume: The volumes that an operation has claimed.
        users_by_target: The number of operations on each target, apart from expiry.
        expiry_tasks: The running expiries, by target. restic needs the repository to itself.
        changed_targets: Targets that got a backup after their last expiry began.
        full_targets: Targets on which a backup ran out of space since they were last pruned.
    """

    def __init__(self) -> None:
        """Start without operations."""
        self.progress_by_volume: dict[VolumeKey, TransferProgress] = {}
        self.users_by_target: Counter[str] = Counter()
        self.expiry_tasks: dict[str, asyncio.Task[None]] = {}
        self.changed_targets: set[str] = set()
        self.full_targets: set[str] = set()

    def note_failure(self, target: str, error: DrayError) -> None:
        """Request an expiry if a backup has filled its target; its partial upload stays there."""
        if has_failure(error, Failure.TARGET_FULL):
            self.changed_targets.add(target)
            self.full_targets.add(target)

    @contextlib.asynccontextmanager
    async def claim(
        self, target: str, volumes: Sequence[PolicyVolume], on_progress: OnProgress
    ) -> AsyncIterator[OnProgress]:
        """Reserve volumes and share a target; give a callback that also records the progress.

        An expiry is interrupted, which is safe, so that a restore never waits for one.

        Raises:
            VolumeBusy: Another operation has one of the volumes.
        """
        for volume in volumes:
            if (running := self.progress_by_volume.get(volume.key)) is not None:
                raise VolumeBusy(
                    f"another backup, restore or verification of {volume.display_name} is "
                    f"running ({running.step})",
                    hint="retry when `dray volume ls` no longer shows it",
                )

        def update(progress: TransferProgress) -> None:
            self.progress_by_volume.update((volume.key, progress) for volume in volumes)
            on_progress(progress)

        self.users_by_target[target] += 1
        try:
            update(TransferProgress("connecting"))
            if (expiry := self.expiry_tasks.get(target)) is not None:
                expiry.cancel()
                await asyncio.wait({expiry})
            yield update
        finally:
            self.users_by_target[target] -= 1
            for volume in volumes:
                self.progress_by_volume.pop(volume.key, None)
