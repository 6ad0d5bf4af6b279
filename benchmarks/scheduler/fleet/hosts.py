"""Runs processes on hosts, each a network and a mount namespace, with CPU shares from cgroups.

The caller's own network namespace is the router between the hosts. It must be a private one.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from benchmarks.node.gossip.network_namespaces import run

ROUTER = "10.77.0.1"
CGROUP_V1 = Path("/sys/fs/cgroup/cpu")
IS_CGROUP_V1 = CGROUP_V1.is_dir()
# A host needs the sysfs of its own network namespace, and keeps the machine's cgroups in it.
MOUNT_SCRIPT = """set -e
mount -t tmpfs tmpfs /run; mkdir /run/cgroup; mount --rbind /sys/fs/cgroup /run/cgroup
mount -t sysfs sysfs /sys; mount --rbind /run/cgroup /sys/fs/cgroup
echo "$1" > /run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
echo ready; exec sleep infinity"""


@dataclass(frozen=True)
class Cgroup:
    """A group of processes in the CPU controller."""

    path: Path

    @classmethod
    def get_root(cls) -> Cgroup:
        """Return the machine's top group."""
        return cls(CGROUP_V1 if IS_CGROUP_V1 else CGROUP_V1.parent)

    def create_child(self, name: str, weight: int = 1) -> Cgroup:
        """Create a group that gets `weight` times the CPU time of a busy sibling of weight 1."""
        path = self.path / name
        if not IS_CGROUP_V1:
            (self.path / "cgroup.subtree_control").write_text("+cpu")
        path.mkdir(exist_ok=True)
        file, unit = ("cpu.shares", 1_024) if IS_CGROUP_V1 else ("cpu.weight", 100)
        (path / file).write_text(str(weight * unit))
        return Cgroup(path)

    def list_pids(self) -> list[int]:
        """Return the processes in this group and below it."""
        files = self.path.rglob("cgroup.procs")
        return [int(pid) for file in files for pid in file.read_text().split()]

    def read_cpu_s_by_pid(self) -> dict[int, float]:
        """Return the CPU time of each process, with that of its children that have exited."""
        used_s = {}
        for pid in self.list_pids():
            with contextlib.suppress(psutil.NoSuchProcess):
                used_s[pid] = sum(psutil.Process(pid).cpu_times()[:4])
        return used_s

    def read_rss_bytes(self) -> int:
        """Return the resident memory of all processes."""
        total = 0
        for pid in self.list_pids():
            with contextlib.suppress(psutil.NoSuchProcess):
                total += psutil.Process(pid).memory_info().rss
        return total

    def kill(self) -> None:
        """Kill all processes, and wait until they have exited."""
        while pids := self.list_pids():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)

    def remove(self) -> None:
        """Kill all processes, and remove this group and those below it."""
        self.kill()
        for directory, _, _ in os.walk(self.path, topdown=False):
            Path(directory).rmdir()


def set_up_router() -> None:
    """Forward between hosts, and silently drop packets for any other address."""
    lines = ("link set lo up", f"addr add {ROUTER}/32 dev lo", "route add blackhole default")
    run(["ip", "-batch", "-"], "\n".join(lines))
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


class Host:
    """A host that can be switched on and off. `prefix` has its further addresses, if any."""

    def __init__(self, name: str, address: str, prefix: str, directory: Path) -> None:
        self.name = name
        self.address = address
        self.directory = directory
        self._prefix = prefix
        self._holder: subprocess.Popen[bytes] | None = None
        self._started: list[tuple[subprocess.Popen[bytes], Cgroup]] = []
        directory.mkdir(parents=True)

    def switch_on(self) -> None:
        """Create the namespaces, with a new boot id and a link to the router."""
        command = ["unshare", "--net", "--mount", "sh", "-c", MOUNT_SCRIPT, "sh", str(uuid.uuid4())]
        self._holder = subprocess.Popen(command, stdout=subprocess.PIPE)
        with self._holder.stdout as output:
            assert output.readline(), f"host {self.name} did not start"
        outside = (
            f"link add {self.name} type veth peer name eth0 netns {self._holder.pid}",
            f"link set {self.name} up",
            f"route add {self.address}/32 dev {self.name}",
        )
        inside = (
            "link set lo up",
            "link set eth0 up",
            f"addr add {self.address}/32 dev eth0",
            f"route add {ROUTER}/32 dev eth0",
            f"route add default via {ROUTER}",
        )
        if self._prefix:
            outside += (f"route add {self._prefix} via {self.address}",)
            inside += (f"route add local {self._prefix} dev lo",)
        run(["ip", "-batch", "-"], "\n".join(outside))
        self.run(["ip", "-batch", "-"], "\n".join(inside))

    def run(self, command: Sequence[str], text: str = "") -> str:
        """Run a command with some input, and return its output."""
        return run([*self._build_nsenter(), *command], text)

    def start(self, name: str, command: Sequence[str], group: Cgroup) -> None:
        """Start a process in a cgroup; its output is appended to `NAME.log`."""
        enter = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group.path / "cgroup.procs")]
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*enter, *self._build_nsenter(), *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._started.append((process, group))

    def check_processes(self) -> None:
        """Raise if a process has exited without being killed."""
        for process, group in self._started:
            if process.poll() not in (None, -signal.SIGKILL):
                raise RuntimeError(f"{group.path.name} has exited; run with --logs to see why")

    def switch_off(self) -> None:
        """Kill all processes; see `cut_power`."""
        for process, group in self._started:
            process.kill()
            group.kill()
            process.wait()
        self._started.clear()
        self._holder.kill()
        self._holder.wait()

    def _build_nsenter(self) -> list[str]:
        return ["nsenter", f"--target={self._holder.pid}", "--net", "--mount", "--wd"]


def cut_power(hosts: Sequence[Host]) -> None:
    """Switch hosts off at once, without closing any connection."""
    run(["ip", "-batch", "-"], "".join(f"link set {host.name} down\n" for host in hosts))
    for host in hosts:
        host.switch_off()
    for host in hosts:  # the kernel removes the link with its namespace, but later
        subprocess.run(["ip", "link", "del", host.name], capture_output=True, check=False)
