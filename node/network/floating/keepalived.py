"""Starts and stops a keepalived that outlives the node daemon; the methods block.

It has its own configuration and pid files, so the host's own keepalived is not affected.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition, Unavailable
from dray.machine.os_release import describe_remedy
from dray.machine.tools import TOOL_SEARCH_PATH
from dray.node.system.systemd import start_detached
from dray.utils.polling import poll_blocking

START_TIMEOUT_S: Final = 10.0
STOP_TIMEOUT_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.05


def find_program(name: str) -> str:
    """Return a program's path.

    Raises:
        FailedPrecondition: It is not installed.
    """
    if (path := shutil.which(name, path=TOOL_SEARCH_PATH)) is None:
        raise FailedPrecondition(f"{name} is not installed: {describe_remedy(name)}")
    return path


class Keepalived:
    """A parent process, and its child that speaks VRRP; the parent restarts the child."""

    def __init__(self, directory: Path) -> None:
        self.config_path = directory / "keepalived.conf"
        self._parent_file = directory / "keepalived.pid"
        self._child_file = directory / "vrrp.pid"

    def is_running(self) -> bool:
        """Return whether both processes run."""
        return len(self.list_pids()) == 2

    def list_pids(self) -> list[int]:
        """Return the running processes, the parent first."""
        pids = []
        for file in (self._parent_file, self._child_file):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):  # exited
                pid = int(file.read_text())
                if bytes(self.config_path) in Path(f"/proc/{pid}/cmdline").read_bytes():
                    pids.append(pid)
        return pids

    def start(self) -> None:
        """Start it as a standby.

        Raises:
            DrayError: It is not installed, or has exited.
        """
        for file in (self._parent_file, self._child_file):
            file.unlink(missing_ok=True)  # its pid may belong to another process by now
        command = (
            # Otherwise keepalived would report its state to systemd as that of dray's unit.
            *("env", "-u", "NOTIFY_SOCKET", find_program("keepalived")),
            f"--use-file={self.config_path}",
            f"--pid={self._parent_file}",
            f"--vrrp_pid={self._child_file}",
            "--vrrp",
        )
        if start_detached(command, "dray-keepalived", "keepalived for a floating address of dray"):
            for _ in poll_blocking(_POLL_INTERVAL_S, START_TIMEOUT_S):
                if self.is_running():
                    return
        raise Unavailable("keepalived does not start: see `journalctl -t Keepalived`")

    def reload(self) -> None:
        """Have it read its configuration again; a holder keeps the address."""
        for pid in self.list_pids()[:1]:
            os.kill(pid, signal.SIGHUP)

    def stop(self) -> None:
        """Stop it, if it runs.

        Raises:
            Unavailable: It cannot be killed.
        """
        for number in (signal.SIGTERM, signal.SIGKILL):
            for pid in self.list_pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            for _ in poll_blocking(_POLL_INTERVAL_S, STOP_TIMEOUT_S):
                if not self.list_pids():
                    return
        raise Unavailable("keepalived does not stop")
