"""Decides when a manager's next etcd backup is due.

A backup is due daily, and after the secrets key changes, because earlier backups cannot be
decrypted without the old key. A missed daily backup is made late.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from dray.names import SchedulerId

STARTUP_DELAY_S: Final = 900.0  # a host that has just started has other work
STAGGER_S: Final = 600.0  # between managers, so that only one etcd is busy at a time
RETRY_INTERVAL_S: Final = 3_600.0  # minimum time between attempts, failed or not
_DAY_S: Final = 86_400.0


@dataclass(frozen=True, slots=True)
class BackupState:
    """The inputs of the decision whether a backup is due.

    Attributes:
        uptime_s: The scheduler's uptime.
        since_last_attempt_s: Time since the last attempt began; None: no attempt since startup.
        backup_times_unix_s: Wall-clock times of the existing backups.
        key_changed_unix_s: Wall-clock time of the last change to their encryption key.
        manager_index: How many managers come before this one.
    """

    now_unix_s: float
    uptime_s: float
    since_last_attempt_s: float | None = None
    backup_times_unix_s: Collection[float] = ()
    key_changed_unix_s: float = 0.0
    manager_index: int = 0


def is_backup_due(state: BackupState, hour: int) -> bool:
    """Return whether a backup is due now.

    Args:
        hour: Hour of the day, in UTC, at which the first manager makes its backup.
    """
    offset_s = state.manager_index * STAGGER_S
    if state.uptime_s < STARTUP_DELAY_S + offset_s:
        return False
    if state.since_last_attempt_s is not None and state.since_last_attempt_s < RETRY_INTERVAL_S:
        return False
    # Ignore backups dated in the future: the clock may have been wrong.
    newest = max(
        (made_s for made_s in state.backup_times_unix_s if made_s <= state.now_unix_s), default=0.0
    )
    turn_unix_s = state.now_unix_s - offset_s
    first_s = hour * 3_600.0
    daily_unix_s = (turn_unix_s - first_s) // _DAY_S * _DAY_S + first_s
    return any(newest < due_s <= turn_unix_s for due_s in (daily_unix_s, state.key_changed_unix_s))


def manager_stagger_index(this_scheduler: SchedulerId, schedulers: Collection[SchedulerId]) -> int:
    """Return how many of the cluster's schedulers come before this one."""
    return sum(scheduler_id < this_scheduler for scheduler_id in schedulers)
