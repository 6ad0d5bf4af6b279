"""Runs the DNS server process with real-time priority as long as its CPU usage is low.

A query takes microseconds, so on a busy host it should not wait for other processes. Under high
usage (a query flood) the process drops to normal scheduling with a negative nice value, until usage
has been low for a while, so that a flood cannot starve the host. `PriorityPolicy` decides (pure),
and `set_scheduling_priority` sets the scheduling class.
"""

from __future__ import annotations

import contextlib
import os
from typing import Final

__all__ = ["CPU_CHECK_INTERVAL_S", "PriorityPolicy", "set_scheduling_priority"]

CPU_CHECK_INTERVAL_S: Final = 0.2  # between checks of the CPU usage
REALTIME_CPU_SHARE_MAX: Final = 0.3  # of one CPU, or about 20,000 queries per second
REALTIME_COOLDOWN_S: Final = 3.0  # time below that share before returning to real-time
FALLBACK_NICENESS: Final = -10


class PriorityPolicy:
    """Decides from the processor time used lately whether the process runs in real time."""

    def __init__(self) -> None:
        """Start in the real-time class."""
        self.is_realtime = True
        self._low_usage_duration_s = 0.0

    def record_cpu_usage(self, used_s: float, passed_s: float) -> bool:
        """Note the processor time used; return whether `is_realtime` has changed.

        Args:
            used_s: Processor time since the last call.
            passed_s: Time since then, > 0.
        """
        was_realtime = self.is_realtime
        if used_s > REALTIME_CPU_SHARE_MAX * passed_s:
            self._low_usage_duration_s = 0.0
            self.is_realtime = False
        else:
            self._low_usage_duration_s += passed_s
            self.is_realtime = was_realtime or self._low_usage_duration_s >= REALTIME_COOLDOWN_S
        return self.is_realtime is not was_realtime


def set_scheduling_priority(*, is_urgent: bool) -> None:
    """Set the scheduling class of this process, where that is permitted."""
    with contextlib.suppress(OSError):
        if is_urgent:
            flags = os.SCHED_RR | os.SCHED_RESET_ON_FORK
            os.sched_setscheduler(0, flags, os.sched_param(1))
        else:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
            os.setpriority(os.PRIO_PROCESS, 0, FALLBACK_NICENESS)
