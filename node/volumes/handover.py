"""Lets a host that shuts down wait while the leader moves its replicated volumes away."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.clock import Clock
from dray.cluster.replication import ReplicaAction, ReplicaCommand
from dray.utils.polling import poll

SILENCE_TIMEOUT_S: Final = 15.0  # there is no leader; an election takes less
POLL_INTERVAL_S: Final = 0.1
HANDOVER_ACTIONS: Final = (ReplicaAction.DELAY_SHUTDOWN, ReplicaAction.ALLOW_SHUTDOWN)


class Handover:
    """What the leader has reported about the handover of this node's volumes.

    Attributes:
        is_requested: The node asks every leader that it connects to for a handover.
    """

    def __init__(self, clock: Clock) -> None:
        self.is_requested = False
        self._clock = clock
        self._heard_at_s = 0.0
        self._is_finished = False
        self._remaining: set[str] | None = None

    def note_command(self, command: ReplicaCommand) -> None:
        """Record a command with one of `HANDOVER_ACTIONS`."""
        self._heard_at_s = self._clock.monotonic_s()
        self._is_finished = command.action is ReplicaAction.ALLOW_SHUTDOWN
        self._remaining = {volume.spec.name for volume in command.volumes}

    async def wait(self, timeout_s: float) -> bool:
        """Wait until the leader allows the shutdown; return False after a timeout."""
        self._heard_at_s = self._clock.monotonic_s()
        async for _ in poll(self._clock, POLL_INTERVAL_S, timeout_s):
            silent_s = self._clock.monotonic_s() - self._heard_at_s
            if self._is_finished or silent_s >= SILENCE_TIMEOUT_S:
                break
        return self._is_finished

    def select_remaining(self, names: Iterable[str]) -> list[str]:
        """Return those of the volumes that are not known to have moved away."""
        return [name for name in names if self._remaining is None or name in self._remaining]
