"""Tells the guard's process until when each singleton may run, and starts it when it is needed."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.errors import Unavailable
from dray.model import SlotKey
from dray.names import TaskId
from dray.node.agent.disk.atomic_files import make_folder, read_file, write_file
from dray.node.background import outside_unit
from dray.node.guard import process
from dray.node.resources.proc_files import read_boot_id

__all__ = ["Guard", "Guarded"]

ABOUT: Final = "dray: ends singletons in time, also while the node daemon is away"
START_WITHIN_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Guarded:
    """A singleton's task on this machine.

    Attributes:
        task_id: The task.
        slot: Its slot.
        until_s: It may run until then, on CLOCK_BOOTTIME; 0: it may not.
        container_id: Its container; empty: it has none.
        stop_signal: The number of the signal that stops it.
    """

    task_id: TaskId
    slot: SlotKey
    until_s: float
    container_id: str
    stop_signal: int


class Guard:
    """The guard of one node. Every method blocks."""

    def __init__(self, folder: Path) -> None:
        """Keep its file in a folder, which should be in memory."""
        self._folder = folder

    def read(self) -> tuple[Guarded, ...]:
        """Return what the last daemon wrote since the machine was started.

        Raises:
            DrayError: The file cannot be read.
        """
        data = read_file(self._folder / process.FILE)
        if data is None:
            return ()
        try:
            found = json.loads(data)
            if found["boot_id"] != read_boot_id():
                return ()
            return tuple(
                Guarded(
                    TaskId(each["task_id"]),
                    SlotKey(*each["slot"]),
                    each["until_s"],
                    each["container_id"],
                    each["stop_signal"],
                )
                for each in found["tasks"]
            )
        except (ValueError, LookupError, TypeError):  # of a boot that ended with a power cut
            return ()

    def write(self, tasks: Iterable[Guarded]) -> None:
        """Replace what is guarded; return when a process does. Without any tasks it ends.

        Raises:
            DrayError: The file cannot be written, or the process does not start (retryable).
        """
        path = self._folder / process.FILE
        told = [
            {
                "task_id": each.task_id,
                "slot": [each.slot.project, each.slot.service, each.slot.slot],
                "until_s": each.until_s,
                "container_id": each.container_id,
                "stop_signal": each.stop_signal,
            }
            for each in tasks
        ]
        if not told:
            path.unlink(missing_ok=True)
            return
        make_folder(self._folder)
        data = json.dumps({"boot_id": read_boot_id(), "tasks": told}).encode()
        write_file(path, data, is_lasting=False)
        if not self.is_there():
            self._start()

    def is_there(self) -> bool:
        """Return whether the process is there: it holds a lock as long as it lives."""
        with contextlib.suppress(FileNotFoundError):
            lock = os.open(self._folder / process.LOCK, os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
            finally:
                os.close(lock)
        return False

    def _start(self) -> None:
        command = (sys.executable, "-I", "-S", process.__file__, str(self._folder))
        for each in dict.fromkeys((outside_unit(command, "dray-guard", ABOUT), command)):
            with contextlib.suppress(OSError, subprocess.SubprocessError):
                subprocess.run(each, check=True, stdin=subprocess.DEVNULL, timeout=START_WITHIN_S)
                return
        raise Unavailable("the guard of singletons does not start", retryable=True)
