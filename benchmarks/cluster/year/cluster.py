"""Runs a manager and two workers on small disks, and replaces one of the workers."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from benchmarks.soak import images, shortages
from tests.e2e.cluster import DRAY
from tests.e2e.hosts import Machines, machines
from tests.lab import Host
from tests.lab.errors import LabError
from tests.lab.images import ALL, image_archive
from tests.lab.process import run, spawn
from tests.lab.releases import CHECKOUT
from tests.lab.wait import wait_for

MANAGER_DISK_BYTES: Final = 640 * 1024**2  # etcd's write-ahead log takes up to half
WORKER_DISK_BYTES: Final = 320 * 1024**2
COMMAND_TIMEOUT_S: Final = 900.0
_CLIENT: Final = (sys.executable, "-m", "benchmarks.cluster.year.client")
_BYTECODE: Final = {"PYTHONDONTWRITEBYTECODE": ""}  # or each command compiles dray again


class Cluster:
    """The nodes, and a workstation on the lab's switch.

    The manager and the first worker run all year. Only the third node is replaced, because a
    restarted daemon would hide what it has leaked.
    """

    def __init__(self, hosts: Machines, logs: Path) -> None:
        self.lab = hosts.lab
        self.manager, self.worker = self.lab.hosts
        self.newest: Host | None = None
        self.home = self.lab.directory / "home"
        self._hosts, self._logs, self._token = hosts, logs, ""
        self._archives = (image_archive(ALL), images.build_postgres_archive())
        self._environment = {
            "HOME": str(self.home),
            "XDG_CONFIG_HOME": str(self.manager.outside_path("/run/.config")),
            **_BYTECODE,
        }

    @property
    def nodes(self) -> dict[str, Host]:
        """The current nodes, by their names in the samples."""
        nodes = {"manager": self.manager, "worker": self.worker, "newest": self.newest}
        return {name: host for name, host in nodes.items() if host}

    def form(self) -> None:
        """Create a cluster of the two lasting nodes."""
        self._token, _ = self._hosts.form(1, is_encrypted=True)
        for host, size in ((self.manager, MANAGER_DISK_BYTES), (self.worker, WORKER_DISK_BYTES)):
            self._load_images(host)
            shortages.resize_disk(host, size)  # only now, because a host needs 1 GB to join

    def add_node(self) -> None:
        """Join a new host with an empty disk, and a new name and address."""
        (self.newest,) = self.lab.add_hosts(1)
        self._hosts.run(self.newest, **_BYTECODE)
        self._load_images(self.newest)
        self._hosts.join(self.newest, self._token)
        shortages.resize_disk(self.newest, WORKER_DISK_BYTES)

    def remove_node(self, *, is_lost: bool) -> None:
        """Remove the newest node after a power cut, or let it leave."""
        host = self.newest
        assert host is not None
        self.copy_logs(host)
        if not is_lost:
            self._hosts.dray(host, "leave", "--yes", **_BYTECODE)
        host.power_off()
        self.newest = None
        if is_lost:
            wait_for(
                lambda: self.dray("node", "rm", host.name),
                f"{host.name} is down and can be removed",
                deadline_s=180,
                poll_s=5,
                ignore=(LabError,),
            )

    def _load_images(self, host: Host) -> None:
        for archive in self._archives:
            host.load_images(archive)

    def dray(
        self, *arguments: str, cwd: Path | None = None, environment: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on the workstation.

        Raises:
            LabError: It failed.
        """
        return run(
            [*DRAY, *arguments],
            self.lab.switch_place(),
            timeout_s=COMMAND_TIMEOUT_S,
            environment={**self._environment, **(environment or {})},
            cwd=cwd or "/",
        )

    def call_client(self, *arguments: object) -> Any:
        """Run `client.py` on the workstation, and return its result."""
        result = run(
            [*_CLIENT, *map(str, arguments)],
            self.lab.switch_place(),
            timeout_s=COMMAND_TIMEOUT_S,
            environment=self._environment,
            cwd=CHECKOUT,
        )
        return json.loads(result.stdout)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Keep a watch open until the end of the block.

        Raises:
            LabError: It ended earlier.
        """
        place = self.lab.switch_place()
        process = spawn([*_CLIENT, "watch"], place, environment=self._environment, cwd=CHECKOUT)
        try:
            yield
            if not process.is_running:
                raise LabError(f"the watch exited with {process.returncode}")
        finally:
            process.end()

    def copy_logs(self, *hosts: Host) -> None:
        """Copy the logs of the daemons and engines of some or all nodes."""
        for host in hosts or self.nodes.values():
            directory = self._logs / host.name
            directory.mkdir(exist_ok=True)
            daemons = host.outside_path("/var/lib/dray/log")
            for log in (*daemons.glob("*"), *host.directory.glob("*.log")):
                shutil.copy(log, directory)


@contextlib.contextmanager
def create_cluster(logs: Path, replacements: int) -> Iterator[Cluster]:
    """Run the two lasting nodes until the end of the block, then copy the logs to a directory."""
    images.install_tools()
    with (
        shortages.create_lab_with_own_disks(2, spare_disks=1 + replacements) as lab,
        machines(lab, **_BYTECODE) as hosts,
    ):
        cluster = Cluster(hosts, logs)
        try:
            cluster.form()
            with cluster.watching():
                yield cluster
        finally:
            cluster.copy_logs()
