"""Finds what of a lab is still on the machine."""

import os
from dataclasses import dataclass
from pathlib import Path

from tests.lab.cgroups import CgroupTree
from tests.lab.network import hardware_address
from tests.lab.state import ProcessId, process_start


def _processes() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def namespaces_of(pid: int) -> set[str]:
    """Return the namespaces of a process, as `net:[4026532000]`; none if it has ended."""
    found = set()
    try:
        for name in os.listdir(f"/proc/{pid}/ns"):
            found.add(os.readlink(f"/proc/{pid}/ns/{name}"))
    except OSError:
        return set()
    return found


@dataclass(frozen=True, slots=True)
class Traces:
    """Everything by which a lab can be recognised on the machine, taken while it is up.

    Attributes:
        number: The lab's number, part of its hardware addresses.
        directory: Where it keeps its files.
        cgroups: Its cgroups.
        processes: What ran in them.
        namespaces: What those processes were in, less what this process shares.
        holders: Each of those with a process that was in it, also from outside the cgroups. The
            kernel reuses a namespace's number at once, so only these pairs identify one later.
    """

    number: int
    directory: Path
    cgroups: CgroupTree
    processes: frozenset[ProcessId]
    namespaces: frozenset[str]
    holders: frozenset[tuple[str, ProcessId]]

    @staticmethod
    def of(number: int, directory: Path, cgroups: CgroupTree) -> Traces:
        """Take the traces of a lab."""
        held = [  # read first, so that no number in it is one that the lab has released since
            (name, ProcessId(pid, start))
            for pid in _processes()
            if (start := process_start(pid)) is not None
            for name in namespaces_of(pid)
        ]
        pids = cgroups.processes()
        starts = {pid: process_start(pid) for pid in pids}
        identities = frozenset(
            ProcessId(pid, start) for pid, start in starts.items() if start is not None
        )
        namespaces = {name for pid in pids for name in namespaces_of(pid)} - namespaces_of(
            os.getpid()
        )
        holders = frozenset((name, process) for name, process in held if name in namespaces)
        return Traces(number, directory, cgroups, identities, frozenset(namespaces), holders)

    def remaining(self) -> list[str]:
        """Return what is left of the lab, as words; nothing after a good end."""
        left = [f"cgroup {path}" for path in self.cgroups.left()]
        if self.directory.exists():
            left.append(f"directory {self.directory}")
        left += [f"process {process.pid}" for process in self.processes if process.is_alive]
        left += [
            f"namespace {name} (process {process.pid})"
            for name, process in self.holders
            if process.is_alive and name in namespaces_of(process.pid)
        ]
        for pid in _processes():
            left += [f"mount {point} (process {pid})" for point in self._mounts_of(pid)]
        left += [f"interface {name}" for name in self._interfaces()]
        return left

    def _mounts_of(self, pid: int) -> list[str]:
        try:
            lines = Path(f"/proc/{pid}/mountinfo").read_text().splitlines()
        except OSError:
            return []
        return [line.split()[4] for line in lines if f"{self.directory}/" in line]

    def _interfaces(self) -> list[str]:
        """Return the interfaces of this network namespace that carry an address of the lab."""
        prefix = hardware_address(self.number, 0).rpartition(":")[0]
        paths = Path("/sys/class/net").glob("*/address")
        return [path.parent.name for path in paths if path.read_text().startswith(prefix)]
