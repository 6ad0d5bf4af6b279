"""Schedules when to poll each container's listening ports.

Without the kernel's `tcp_diag`, one read takes milliseconds. Ports change mostly while a program
starts, so they are read less often as a container gets older.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

POLLS_PER_ROUND_MAX: Final = 32  # of one measurement; the most overdue containers come first
# Until this age a container is read at least every `NEW_CONTAINER_INTERVAL_MAX_S`.
NEW_CONTAINER_AGE_S: Final = 1_800.0
NEW_CONTAINER_INTERVAL_MAX_S: Final = 30.0
OLD_CONTAINER_INTERVAL_S: Final = 900.0


class PortPollSchedule:
    """When each container is read next."""

    def __init__(self) -> None:
        self._poll_times_by_container: dict[str, tuple[float, float]] = {}  # first seen, next read

    def pop_due_containers(self, container_ids: Collection[str], now_s: float) -> list[str]:
        """Return the containers to read now, and forget those that are not named."""
        self._poll_times_by_container = {
            name: self._poll_times_by_container.get(name, (now_s, 0.0)) for name in container_ids
        }
        due = [
            name for name, (_, next_s) in self._poll_times_by_container.items() if next_s <= now_s
        ]
        due = sorted(due, key=lambda name: self._poll_times_by_container[name][1])[
            :POLLS_PER_ROUND_MAX
        ]
        for name in due:
            seen_s = self._poll_times_by_container[name][0]
            age_s = now_s - seen_s
            interval_s = (
                min(age_s / 4, NEW_CONTAINER_INTERVAL_MAX_S)
                if age_s < NEW_CONTAINER_AGE_S
                else OLD_CONTAINER_INTERVAL_S
            )
            self._poll_times_by_container[name] = (seen_s, now_s + interval_s)
        return due
