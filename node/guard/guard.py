"""Writes singleton tasks' lease deadlines for the fencing process, and starts that process."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.errors import Unavailable
from dray.model import SlotKey
from dray.names import TaskId
from dray.node.guard import process
from dray.node.resources.proc_files import read_boot_id
from dray.node.system.files import make_directory, read_file
from dray.node.system.systemd import start_detached
from dray.utils.atomic_files import write_file

SYSTEMD_SCOPE_DESCRIPTION: Final = (
    "dray: stops singletons whose lease expires, even if the node daemon is down"
)


@dataclass(frozen=True, slots=True)
class GuardedTask:
    """A singleton task on this node, with its lease deadline.

    Attributes:
        expires_at_s: It may run until then, on CLOCK_BOOTTIME; 0: it may not.
        container_id: Its container; empty: it has none.
        stop_signal: The number of the signal that stops it.
    """

    task_id: TaskId
    slot: SlotKey
    expires_at_s: float
    container_id: str
    stop_signal: int


class Guard:
    """The daemon's handle on the fencing process. Every method blocks."""

    def __init__(self, directory: Path) -> None:
        """Keep the deadline file in a directory, which should be on tmpfs."""
        self._directory = directory

    def read(self) -> tuple[GuardedTask, ...]:
        """Return the tasks that the previous daemon wrote during this host boot.

        Raises:
            DrayError: The file cannot be read.
        """
        data = read_file(self._directory / process.DEADLINES_FILE_NAME)
        if data is None:
            return ()
        try:
            content = json.loads(data)
            if content["boot_id"] != read_boot_id():
                return ()
            return tuple(
                GuardedTask(
                    TaskId(entry["task_id"]),
                    SlotKey(*entry["slot"]),
                    entry["until_s"],
                    entry["container_id"],
                    entry["stop_signal"],
                )
                for entry in content["tasks"]
            )
        except ValueError, LookupError, TypeError:  # cut short by a power failure
            return ()

    def write(self, tasks: Iterable[GuardedTask]) -> None:
        """Replace the guarded tasks and ensure that the process runs; without tasks it exits.

        Raises:
            DrayError: The file cannot be written, or the process does not start (retryable).
        """
        path = self._directory / process.DEADLINES_FILE_NAME
        entries = [
            {
                "task_id": task.task_id,
                "slot": [task.slot.project, task.slot.service, task.slot.slot],
                "until_s": task.expires_at_s,
                "container_id": task.container_id,
                "stop_signal": task.stop_signal,
            }
            for task in tasks
        ]
        if not entries:
            path.unlink(missing_ok=True)
            return
        make_directory(self._directory)
        data = json.dumps({"boot_id": read_boot_id(), "tasks": entries}).encode()
        write_file(path, data, is_lasting=False)
        if not self.is_running():
            self._start_process()

    def is_running(self) -> bool:
        """Return whether the process is running, by the lock that it holds."""
        with contextlib.suppress(FileNotFoundError):
            lock = os.open(self._directory / process.LOCK_FILE_NAME, os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
            finally:
                os.close(lock)
        return False

    def _start_process(self) -> None:
        command = (sys.executable, "-I", "-S", process.__file__, str(self._directory))
        if not start_detached(command, "dray-guard", SYSTEMD_SCOPE_DESCRIPTION):
            raise Unavailable("cannot start the singleton guard", retryable=True)
