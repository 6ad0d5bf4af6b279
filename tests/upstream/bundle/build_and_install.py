"""Builds bundles and packages, and runs them on lab hosts that have no Python and no etcd."""

from __future__ import annotations

import contextlib
import functools
import json
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.e2e.hosts import TOKEN
from tests.lab import Host, Lab, debian
from tests.lab.cache import made_once
from tests.lab.process import Process
from tests.lab.releases import CHECKOUT
from tests.lab.wait import wait_for

COMMAND_TIMEOUT_S: Final = 400.0
KEY: Final = "/var/lib/dray/manager/secrets.key"
COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    stop_grace_period: 1s
    ports: ["8080:80"]
    deploy: {mode: global, update_config: {monitor: 0s}}
  db:
    image: dray-test/web:1
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 0s}}
volumes:
  data:
"""


@functools.cache
def build(verb: str, *arguments: str) -> list[Path]:
    """Run `./dev.sh bundle` or `package`, and return the files."""
    output = debian.run_here([str(CHECKOUT / "dev.sh"), verb, *arguments], timeout_s=3600)
    return [CHECKOUT / line for line in output.splitlines()]


def unpack(archive: Path, directory: Path) -> Path:
    """Unpack a bundle with tar, as a user does; return its directory."""
    directory.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", directory], check=True)
    (bundle,) = directory.iterdir()
    return bundle


def extract_debian_package(name: str) -> Path:
    """Return the files of a Debian package, without installing it."""

    def make(directory: Path) -> None:
        with tempfile.TemporaryDirectory() as temporary:
            subprocess.run(["apt-get", "-qq", "download", name], cwd=temporary, check=True)
            subprocess.run(["dpkg-deb", "-x", *Path(temporary).iterdir(), directory], check=True)

    return made_once(f"package-{name}", make)


def remove_python_and_etcd(host: Host) -> None:
    """Remove them from a host of a Debian release, whose root is a layer of its own."""
    assert host.setup.release
    host.exec(["sh", "-c", "rm -r /usr/bin/python3* /usr/lib/python3* /usr/bin/etcd*"])
    found = host.exec(["sh", "-c", "for p in python3 etcd restic; do command -v $p; done; true"])
    assert not found.stdout


class Cluster:
    """Hosts on which the installed `dray` command runs."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.first = lab.host(1)
        self.daemons: dict[str, Process] = {}

    def start_daemon(self, host: Host) -> None:
        """Run `dray daemon` by its old name, which the earlier package knows too."""
        log_file = self.lab.directory / f"{host.name}.run.log"
        with log_file.open("ab") as log:
            daemon = self.daemons[host.name] = host.popen(
                ["dray", "daemon"], stdout=log, stderr=log
            )
        socket = host.outside_path("/run/dray-run.sock")
        wait_for(
            lambda: socket.exists() or daemon.poll() is not None,
            "`dray daemon` listens",
            deadline_s=120,
        )
        assert daemon.poll() is None, log_file.read_text()

    def stop_daemon(self, host: Host) -> None:
        """Stop `dray daemon` and its daemons."""
        process = self.daemons.pop(host.name)
        process.terminate()
        process.wait(180)

    def run(self, host: Host, *command: str | Path) -> str:
        """Run a command as root, with variables that a bundle must ignore; return its output."""
        environment = {"HOME": "/run", "PYTHONHOME": "/nowhere", "PYTHONPATH": str(CHECKOUT)}
        if not host.exec(["sh", "-c", "ls /opt/dray/current; true"]).stdout:
            environment = {"HOME": "/run"}
        done = host.exec(command, timeout_s=COMMAND_TIMEOUT_S, check=False, environment=environment)
        assert done.returncode == 0, (
            done.stdout
            + done.stderr
            + host.exec(
                ["sh", "-c", "tail /var/lib/dray/log/*.log | cut -c-400"], check=False
            ).stdout
        )
        return done.stdout

    def dray(self, *arguments: str) -> str:
        """Run a command on the first host."""
        return self.run(self.first, "dray", *arguments)

    def json(self, *arguments: str) -> Any:
        """Return the result of a command on the first host; None if it fails."""
        command = ["dray", *arguments, "--format", "json"]
        output = self.first.exec(command, check=False, environment={"HOME": "/run"}).stdout
        return json.JSONDecoder().raw_decode(output)[0] if output else None

    def init(self) -> str:
        """Create a cluster on the first host; return the token of managers."""
        output = self.dray("init", "--advertise", self.first.address, "--no-encryption")
        return TOKEN.findall(output)[1]

    def join(self, host: Host, token: str) -> None:
        """Add a manager."""
        flags = ("--manager", "--advertise", host.address, "--token", token)
        self.run(host, "dray", "join", self.first.address, *flags)

    def deploy(self) -> None:
        """Run a web server on every node."""
        self.first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        self.dray("up", "-f", "/run/compose.yaml", "--timeout", "300s")

    def request(self, host: Host) -> str:
        """Return the name of the container that answers at a host's published port."""
        command = ["busybox", "timeout", "5", "busybox", "wget", "-qO-", "-Y", "off"]
        url = f"http://{host.address}:8080/"
        return self.lab.switch_exec([*command, url], check=False).stdout.strip()

    def wait_for_etcd(self, *minor_versions: str) -> None:
        """Wait until the cluster has a leader, and healthy etcd members of these versions."""

        def are_healthy() -> bool:
            members = (self.json("status") or {}).get("etcd", ())
            versions = [member["version"][:3] for member in members if member["is_healthy"]]
            return sorted(versions) == [*minor_versions]

        wait_for(are_healthy, f"etcd members {minor_versions} are healthy", deadline_s=120)


@contextlib.contextmanager
def open_cluster(lab: Lab) -> Iterator[Cluster]:
    """Kill all daemons when the block ends."""
    cluster = Cluster(lab)
    try:
        yield cluster
    finally:
        for host in lab.hosts:
            lab.cgroups.kill(host.name, "user")
        for process in cluster.daemons.values():
            process.wait(10)
