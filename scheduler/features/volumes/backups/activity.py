"""Tracks who uses each backup target, since an expiry needs the repository to itself."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable

from dray.errors import DrayError
from dray.restic.failures import Failure, has_failure
from dray.views import TransferProgress

__all__ = ["Activity", "OnProgress"]

OnProgress = Callable[[TransferProgress], None]


class Activity:
    """The running operations.

    Attributes:
        users_by_target: The number of operations on each target, apart from expiry.
        expiry_tasks: The running expiries, by target. restic needs the repository to itself.
        changed_targets: Targets that got a backup after their last expiry began.
        full_targets: Targets on which a backup ran out of space since they were last pruned.
    """

    def __init__(self) -> None:
        """Start without operations."""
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
    async def share(self, target: str) -> AsyncIterator[None]:
        """Use a target. Its expiry is interrupted, which is safe, so that a restore never waits."""
        self.users_by_target[target] += 1
        try:
            if (expiry := self.expiry_tasks.get(target)) is not None:
                expiry.cancel()
                await asyncio.wait({expiry})
            yield
        finally:
            self.users_by_target[target] -= 1
