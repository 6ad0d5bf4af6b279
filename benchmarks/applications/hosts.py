"""Sets up three nodes of dray and one server with Compose, and runs commands on them."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.e2e.cluster import DRAY
from tests.e2e.hosts import Machines
from tests.lab import Host, Lab
from tests.lab.errors import LabError
from tests.lab.inside import setns
from tests.lab.process import Process, program_path, run

NODES: Final = 3
COMMAND_TIMEOUT_S: Final = 600.0  # above the default --timeout of dray's commands
POLL_INTERVAL_S: Final = 1.5
_THREADS_MAX: Final = 64
# Lab hosts have no systemd. A node that is stopped asks it whether the host shuts down.
_SHUTDOWN_PROGRAMS: Final = "/run/shutdown"
_SYSTEMCTL_IN_REBOOT: Final = "#!/bin/sh\necho 1 reboot.target start waiting\n"


@dataclass(frozen=True, slots=True)
class Checkout:
    """A directory on a host, or on the admin's workstation if `host` is None."""

    host: Host | None
    path: Path


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """Which dray runs, and how."""

    tree: Path | None = None
    """A checkout with a `.venv`; by default this one."""
    is_light: bool = False
    """One manager instead of three, and no encryption, which takes less CPU time."""


class Hosts:
    """The hosts of a run. The workstation and the applications' users are on the lab's switch."""

    def __init__(self, lab: Lab, logs: Path, settings: ClusterSettings) -> None:
        self.lab = lab
        *self.nodes, self.compose_server = lab.hosts
        self.dray_server = self.nodes[-1 if settings.is_light else 0]
        """Has the projects' directories. It is never the only manager, so they can fail over."""
        self.only_manager = self.nodes[0].name if settings.is_light else None
        self.home = lab.directory / "home"
        self.home.mkdir()
        self.machines = Machines(lab)
        if settings.tree is not None:
            self.machines.program = (str(settings.tree / ".venv/bin/python"), *DRAY[1:])
        self.is_closing = threading.Event()
        self._logs = logs
        self._query_lock = threading.Lock()
        self._query_outputs: dict[tuple[str, ...], tuple[float, str]] = {}
        self._supervisors: dict[Host, Process] = {}
        self.threads = ThreadPoolExecutor(_THREADS_MAX, initializer=self._enter_network)
        """These threads can connect to the hosts."""

    def _enter_network(self) -> None:
        with Path(f"/proc/{self.lab.switch_place().pid}/ns/net").open("rb") as namespace:
            setns(namespace.fileno(), "net")

    def in_parallel[Item, Result](
        self, call: Callable[[Item], Result], items: Iterable[Item]
    ) -> list[Result]:
        """Call a function for all items at once, in the lab's network."""
        return list(self.threads.map(call, items))

    def poll(
        self, condition: Callable[[], object], timeout_s: float, interval_s: float = POLL_INTERVAL_S
    ) -> bool:
        """Return whether a condition becomes true in time."""
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            if self.is_closing.wait(interval_s):
                raise LabError("the run was interrupted")
            if time.monotonic() > deadline_s:
                return bool(condition())
        return True

    def run(
        self, argv: Sequence[str], checkout: Checkout | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as the admin, and add it to the transcript."""
        checkout, began = checkout or Checkout(None, self.home), time.strftime("%T")
        result = run(
            ["env", "-C", checkout.path, *argv],
            checkout.host.place() if checkout.host else self.lab.switch_place(),
            check=False,
            timeout_s=COMMAND_TIMEOUT_S,
            environment={"HOME": str(self.home), "XDG_CONFIG_HOME": str(self.home / ".config")},
        )
        where = f"{checkout.host.name if checkout.host else 'workstation'}:{checkout.path.name}"
        self.log(
            f"{where}$ {' '.join(argv)} (began at {began}, exit code {result.returncode})\n"
            f"{result.stdout}{result.stderr}"
        )
        return result

    def log(self, text: str) -> None:
        """Add to the transcript."""
        with (self._logs / "transcript.log").open("a") as transcript:
            transcript.write(f"{time.strftime('%T')} {text}\n")

    def report(self, text: str) -> None:
        """Print a line of progress, and add it to the transcript."""
        self.log(text)
        print(time.strftime("%T"), text, file=sys.stderr, flush=True)

    def dray(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `dray` on the workstation."""
        return self.run([*self.machines.program, *arguments])

    def query(self, *arguments: str) -> Any:
        """Return the JSON that a command of dray prints; None if it prints none.

        Threads share one run of the command, if it has begun after each of them asked.
        """
        asked_at_s = time.monotonic()
        with self._query_lock:
            began_at_s, output = self._query_outputs.get(arguments, (0.0, ""))
            if began_at_s < asked_at_s:
                began_at_s = time.monotonic()
                output = self.dray(*arguments, "--format", "json").stdout
                self._query_outputs[arguments] = (began_at_s, output)
        return json.loads(output or "null")

    def form_cluster(self, archives: Sequence[Path]) -> None:
        """Load the images, and then run `dray init` and `dray join`, which refuse a busy engine."""
        _load_images(self.compose_server, archives)
        if self.compose_server.docker.info()["Driver"] == "overlay2":
            self.in_parallel(lambda node: _link_images(self.compose_server, node), self.nodes)
        else:
            self.in_parallel(lambda node: _load_images(node, archives), self.nodes)
        self.log("the images are loaded")
        for node in self.nodes:
            self._start_daemons(node)
        managers = 1 if self.only_manager else NODES
        self.machines.form(managers, is_encrypted=not self.only_manager, hosts=self.nodes)
        shutil.copytree(self.nodes[0].outside_path("/run/.config"), self.home / ".config")

    def _start_daemons(self, node: Host) -> None:
        path = f"{_SHUTDOWN_PROGRAMS}:{program_path()}"
        self._supervisors[node] = self.machines.run(node, PATH=path)

    def _stop_daemons(self, node: Host) -> None:
        self._supervisors[node].terminate()
        self._supervisors[node].wait(COMMAND_TIMEOUT_S)

    def boot(self, host: Host) -> None:
        """Switch a host on."""
        host.boot()
        if host in self.nodes:
            self._start_daemons(host)

    def reboot(self, host: Host) -> None:
        """Stop dray and then Docker, as systemd does, and boot again."""
        if host in self.nodes:
            systemctl = host.outside_path(f"{_SHUTDOWN_PROGRAMS}/systemctl")
            systemctl.parent.mkdir()
            systemctl.write_text(_SYSTEMCTL_IN_REBOOT)
            systemctl.chmod(0o755)
            self._stop_daemons(host)
        host.stop_engine()
        host.power_off()
        self.boot(host)

    def upgrade(self, node: Host) -> None:
        """Restart a node's daemons with the code of this checkout."""
        self.machines.program = DRAY
        self._stop_daemons(node)
        self._start_daemons(node)

    def copy_logs(self) -> None:
        """Save the logs of dray's daemons."""
        for node in self.nodes:
            if (source := node.outside_path("/var/lib/dray/log")).exists():
                shutil.copytree(source, self._logs / node.name)


def _load_images(host: Host, archives: Sequence[Path]) -> None:
    host.docker.api.timeout = COMMAND_TIMEOUT_S
    for archive in archives:
        host.load_images(archive)


def _link_images(source: Host, target: Host) -> None:
    """Give an unused engine the images of another. Layers never change, so they share the files."""
    old, new = (host.outside_path("/var/lib/docker") for host in (source, target))
    target.stop_engine()
    run(["cp", "-a", old / "image", new])
    run(["cp", "-a", "--link", "--force", old / "overlay2", new], timeout_s=COMMAND_TIMEOUT_S)
    target.start_engine()


@contextlib.contextmanager
def create_hosts(
    archives: Sequence[Path], logs: Path, settings: ClusterSettings
) -> Iterator[Hosts]:
    """Run the hosts until the end of the block."""
    # Compose's server has Docker's defaults, with which a shutdown stops the containers.
    engines = [*[{}] * NODES, {"live-restore": False, "shutdown-timeout": 15}]
    with Lab.up(NODES + 1, images=(), engines=engines) as lab, contextlib.ExitStack() as stack:
        hosts = Hosts(lab, logs, settings)
        stack.callback(hosts.threads.shutdown, cancel_futures=True)
        stack.callback(hosts.copy_logs)
        stack.callback(hosts.machines.kill)
        stack.callback(lab.cgroups.kill)  # ends the commands that threads still wait for
        stack.callback(hosts.is_closing.set)
        hosts.form_cluster(archives)
        yield hosts
