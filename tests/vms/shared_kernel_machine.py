"""Runs a machine on this one's kernel, from the same disk as an emulated one.

It has systemd as its first process, and is as fast as this machine. It shows units, restarts,
addresses and the loss of the page cache, but neither cgroup v2 nor the distribution's kernel.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import struct
import subprocess
from pathlib import Path
from typing import Final

from tests.lab.wait import wait_for
from tests.support import procfs
from tests.vms.machine import Machine
from tests.vms.network import hardware_address

__all__ = ["Contained"]

START: Final = Path(__file__).with_name("contained.sh")
OFF_LIMIT_S: Final = 30.0
EXT4_IOC_SHUTDOWN: Final = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH: Final = 2  # writes neither the journal nor dirty pages


class Contained(Machine):
    """One machine: n1 has the number 1, and so on."""

    def boot(self) -> None:
        """Switch it on. Returns while it starts."""
        command = [
            *(START, self.name, self.disk, self._directory, self._network.name),
            hardware_address(self.number),
        ]
        with self.console.open("ab") as console:
            keeper = subprocess.Popen(
                list(map(str, command)),
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        self._pid_file.write_text(str(keeper.pid))

    @property
    def _directory(self) -> Path:
        return self._folder / self.name

    def power_off(self) -> None:
        """Kill all that runs there, and drop what it has not written to its disk."""
        pid = self._pid()
        # Its network namespace outlives its processes, and would go on responding.
        unplug = ("ip", "-n", self._network.name, "link", "set", self.name, "down")
        subprocess.run(unplug, capture_output=True, check=False)
        self._abort_file_system()
        if pid is not None:
            os.kill(pid, signal.SIGKILL)  # or it could start the machine again
        wait_for(self._is_dead, f"{self.name} is off", deadline_s=OFF_LIMIT_S, poll_s=0.1)
        self._pid_file.unlink(missing_ok=True)
        wait_for(
            lambda: not self._find_loop_device(),
            f"the disk of {self.name} is released",
            deadline_s=OFF_LIMIT_S,
            poll_s=0.1,
        )

    def _find_loop_device(self) -> str:
        command = ("losetup", "--noheadings", "--output=NAME", "--associated", self.disk)
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    def _abort_file_system(self) -> None:
        """Fail all further writes to the disk, also those of the page cache."""
        if not (device := self._find_loop_device()):
            return
        number = Path(device).stat().st_rdev
        for pid in self._list_processes():
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # it has exited
                root = os.open(f"/proc/{pid}/root", os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, root)
                if os.fstat(root).st_dev == number:  # some of its processes have our own root
                    flags = struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH)
                    fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, flags)
                    return

    def _list_processes(self) -> set[int]:
        files = Path("/sys/fs/cgroup/pids", self._network.name, self.name).rglob("cgroup.procs")
        return {int(pid) for file in files for pid in file.read_text().split()}

    def _is_dead(self) -> bool:
        """Kill the processes of the machine's cgroup; return whether there were none."""
        found = self._list_processes()
        for pid in found:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not found

    def release(self) -> None:
        """Remove its cgroups and its network."""
        for top in Path("/sys/fs/cgroup").glob(f"*/{self._network.name}"):
            below = [directory for directory, _, _ in os.walk(top / self.name, topdown=False)]
            for directory in (*below, top):
                with contextlib.suppress(OSError):  # other machines are still in `top`
                    Path(directory).rmdir()
        shutil.rmtree(self._directory, ignore_errors=True)
        for arguments in (
            ("-n", self._network.name, "link", "delete", self.name),
            ("netns", "delete", f"{self._network.name}-{self.name}"),
        ):
            subprocess.run(("ip", *arguments), capture_output=True, check=False)  # if it is there

    def _pid(self) -> int | None:
        """Return the process that keeps it running; a number of somebody else does not count."""
        with contextlib.suppress(OSError, ValueError):
            pid = int(self._pid_file.read_text())
            if START.name in procfs.command(pid):
                return pid
        return None
