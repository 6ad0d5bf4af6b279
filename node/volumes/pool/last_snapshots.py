"""Lets a host that shuts down wait until a replica has the final state of its volumes.

The leader repeats its rounds quickly for such a node. A round that names a snapshot as its parent
proves that the holder has stored that snapshot.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from dray.clock import Clock
from dray.cluster.replication import ReplicaAction, ReplicaCommand

__all__ = ["LastSnapshots"]

IDLE_TIMEOUT_S: Final = 15.0  # without a round, as without a leader; an election takes less
TIMEOUT_S: Final = 90.0
POLL_INTERVAL_S: Final = 0.1


class LastSnapshots:
    """Follows the rounds of a node whose containers have stopped until the next boot."""

    def __init__(self, clock: Clock) -> None:
        """Store the clock."""
        self._clock = clock
        self._final_ids: dict[str, set[str]] = {}  # by volume, until a holder has one of them
        self._in_progress: Counter[str] = Counter()
        self._began_at_s = self._active_at_s = 0.0

    def begin(self, names: Iterable[str]) -> None:
        """Record that nothing writes to these volumes any more."""
        self._final_ids = {name: set() for name in names}
        self._began_at_s = self._active_at_s = self._clock.monotonic_s()

    @contextlib.contextmanager
    def observe(self, command: ReplicaCommand) -> Iterator[None]:
        """Follow a command that the block executes."""
        names = [volume.spec.name for volume in command.volumes]
        if command.action is ReplicaAction.SNAPSHOT:
            for name in self._final_ids.keys() & names:
                self._final_ids[name].add(command.snapshot_id)
        elif command.action is ReplicaAction.SEND:
            for name in self._final_ids.keys() & names:
                if command.parent_id in self._final_ids[name]:
                    del self._final_ids[name]
        else:
            names = []
        self._in_progress += Counter(names)
        try:
            yield
        finally:
            self._in_progress -= Counter(names)
            if self._final_ids.keys() & names:
                self._active_at_s = self._clock.monotonic_s()

    async def wait(self) -> list[str]:
        """Wait for the volumes' replicas, within the timeouts; return those that may be behind."""
        while (
            self._final_ids and (now_s := self._clock.monotonic_s()) < self._began_at_s + TIMEOUT_S
        ):
            is_busy = self._final_ids.keys() & self._in_progress.keys()
            if not is_busy and now_s >= self._active_at_s + IDLE_TIMEOUT_S:
                break
            await self._clock.sleep(POLL_INTERVAL_S)
        return sorted(self._final_ids)
