"""Says whether a host with systemd has just booted, or is shutting down. Blocks."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

from dray.utils.programs import run_program

_SYSTEMD_DIRECTORY: Final = "/run/systemd/system"  # see sd_booted(3)
_SYSTEMCTL_TIMEOUT_S: Final = 10.0
_BOOT_DURATION_S: Final = 300.0
_START_TIME_FIELD: Final = 19  # of /proc/PID/stat, counted from the one after the program's name


def has_just_booted() -> bool:
    """Return whether systemd has started within the last five minutes, also in a container."""
    if not os.path.isdir(_SYSTEMD_DIRECTORY):
        return False
    try:
        ticks = int(Path("/proc/1/stat").read_text().rpartition(")")[2].split()[_START_TIME_FIELD])
    except OSError:  # with `hidepid`
        ticks = 0
    started_s = ticks / os.sysconf("SC_CLK_TCK")
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_s < _BOOT_DURATION_S


def is_shutting_down() -> bool:
    """Return whether systemd is stopping the host."""
    try:
        state = run_program(("systemctl", "is-system-running"), timeout_s=_SYSTEMCTL_TIMEOUT_S)
    except OSError:  # there is no systemd
        return False
    return state.text.strip() == "stopping"
