"""Sets up three managers and two workers as users do, with a registry, and runs `dray` on them."""

from __future__ import annotations

import base64
import contextlib
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.soak import images, shortages
from dray.data.replication import DEFAULT_FAILOVER_SILENCE_S
from tests.e2e.hosts import add_transfer_block
from tests.lab import Lab
from tests.lab.errors import LabError
from tests.lab.host import Host
from tests.lab.process import Process, program_path, spawn
from tests.lab.registry import Registry, bcrypt_hash
from tests.lab.wait import wait_for

MANAGERS: Final = 3
WORKERS: Final = 2
COMMAND_TIMEOUT_S: Final = 330.0  # above the longest --timeout that a command is given
TOKEN: Final = re.compile(r"DRAY-1-[A-Z2-7]+")
_DRAY: Final = (sys.executable, "-P", "-m", "dray.cli")
OLDER_PYTHON: Final = ".venv/bin/python"
_FAILOVER_SETTINGS: Final = re.compile(r", (failover_delay: 0s|every: 10s)")
_REGISTRY_USER: Final = "shop"
_STAND_INS: Final = "/run/soak"  # on each host, until it loses power
_API_SOCKET: Final = "/run/soak-docker.sock"
DOCKER_TIMEOUT_S: Final = 150  # `docker service update` has none
# Without cached bytecode each command would compile dray, for about a second.
_BYTECODE: Final = {"PYTHONDONTWRITEBYTECODE": ""}


class Interrupted(Exception):
    """The run was interrupted, so an operation ends early."""


@dataclass(frozen=True, slots=True)
class Result:
    """How a command ended; `interrupted` is when it got SIGINT, or 0."""

    returncode: int
    stdout: str
    stderr: str
    interrupted: float


class Cluster:
    """A running cluster, and the workstation of its admin on the lab's switch."""

    def __init__(
        self, lab: Lab, clock_shift: Path, *, is_relayed: bool = False, older: Path | None = None
    ) -> None:
        self._older = older
        self._is_relayed = is_relayed
        self.lab = lab
        self.hosts = lab.hosts
        self.managers = self.hosts[:MANAGERS]
        self.older_hosts = [self.managers[1], self.hosts[-1]] if older else []
        self.uses_defaults = False
        """Whether the Compose file is written without `failover_delay` and `every`."""
        self.home = lab.directory / "home"
        self.project = self.home / "shop"
        self.database = "db"
        """The name of PostgreSQL's service in the Compose file."""
        self.interrupted = threading.Event()
        self._password_number = 0
        self.registry = Registry(
            lab.directory / "registry", lab=lab, credentials=(_REGISTRY_USER, self._password)
        )
        self.second_registry = Registry(
            lab.directory / "second-registry", lab=lab, port=shortages.SLOW_REGISTRY_PORT
        )
        """Has only the images of `slow_registry`, so that no other pull is delayed."""
        self._clock_shift = clock_shift
        self._supervisors: list[Process] = []
        self._environment = {
            "HOME": str(self.home),
            "XDG_CONFIG_HOME": str(self.home / ".config"),
            "DOCKER_CONFIG": str(self.home / ".docker"),
            **_BYTECODE,
        }

    @property
    def failover_wait_s(self) -> float:
        """How long data, and the services beside it, wait for a lost host."""
        return DEFAULT_FAILOVER_SILENCE_S if self.uses_defaults else 0.0

    def _choose_program(self, host: Host | None) -> tuple[str, ...]:
        if self._older is None or host not in self.older_hosts:
            return _DRAY
        return (str(self._older.resolve() / OLDER_PYTHON), *_DRAY[1:])

    def dray(
        self,
        *arguments: str,
        on: Host | None = None,
        environment: Mapping[str, str] | None = None,
        interrupt_after_s: float = math.inf,
    ) -> Result:
        """Run a command in the project's directory, or as root of a host.

        `interrupt_after_s` counts from its first connection: on a busy machine it takes seconds to
        start, and an earlier Ctrl-C tests nothing.
        """
        place = self.lab.switch_place() if on is None else on.place()
        base = self._environment if on is None else {"HOME": "/run", **_BYTECODE}
        process = spawn(
            [*self._choose_program(on), *arguments],
            place,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            environment={**base, **(environment or {})},
            cwd=self.project if on is None else "/",
        )
        return self._finish(process, interrupt_after_s)

    def _finish(self, process: Process, interrupt_after_s: float) -> Result:
        deadline = time.monotonic() + COMMAND_TIMEOUT_S
        while interrupt_after_s < math.inf and process.is_running and time.monotonic() < deadline:
            if _has_tcp_socket(process.pid) or self.interrupted.wait(0.05):
                break
        interrupt_at, interrupted = time.monotonic() + interrupt_after_s, 0.0
        while True:
            if time.monotonic() >= interrupt_at and process.is_running:
                interrupt_at, interrupted = math.inf, time.time()
                process.send_signal(signal.SIGINT)
            if self.interrupted.is_set() or time.monotonic() > deadline:
                process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                output = process.communicate(
                    None, min(max(interrupt_at - time.monotonic(), 0.01), 1)
                )
                break
        self.sleep(0)
        out, err = (data.decode(errors="replace") for data in output)
        return Result(process.wait(), out, err, interrupted)

    def docker(self, *arguments: str, on: Host) -> Result:
        """Run `docker` as the admin, against a `dray docker-api` on a host."""
        socket = on.outside_path(_API_SOCKET)
        socket.unlink(missing_ok=True)
        with (on.directory / "docker-api.log").open("ab") as log:
            serve = [*_DRAY, "docker-api", "--socket", _API_SOCKET]
            server = on.popen(serve, stdout=log, stderr=log, cwd="/", environment=self._environment)
        command = ["timeout", str(DOCKER_TIMEOUT_S), "docker", "-H", f"unix://{_API_SOCKET}"]
        try:
            wait_for(socket.exists, f"{on.name} serves the Docker API", deadline_s=60, poll_s=0.2)
            client = on.popen(
                [*command, *arguments],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                environment=self._environment,
            )
            return self._finish(client, math.inf)
        finally:
            server.end()

    def sleep(self, duration_s: float) -> None:
        """Wait, unless the run is interrupted.

        Raises:
            Interrupted: It is.
        """
        if self.interrupted.wait(duration_s):
            raise Interrupted

    def require(
        self, *arguments: str, on: Host | None = None, environment: Mapping[str, str] | None = None
    ) -> str:
        """Run a command of the setup, and return its output.

        Raises:
            LabError: It failed.
        """
        result = self.dray(*arguments, on=on, environment=environment)
        if result.returncode:
            output = (result.stdout + result.stderr)[-3000:]
            raise LabError(f"dray {arguments[0]} exited with {result.returncode}: {output}")
        return result.stdout

    def start_daemons(self, host: Host) -> None:
        """Start `dray daemon` on a host, as its init system would."""
        if self._is_relayed:
            add_transfer_block(host)
        environment = {
            "LD_PRELOAD": str(self._clock_shift),
            "CLOCK_SHIFT_FILE": str(host.directory / "clock-shift"),
            "PATH": f"{_STAND_INS}:{program_path()}",
            **_BYTECODE,
        }
        with (host.directory / "dray-run.log").open("ab") as log:
            self._supervisors.append(
                host.popen(
                    [*self._choose_program(host), "daemon"],
                    stdout=log,
                    stderr=log,
                    cwd="/",
                    environment=environment,
                )
            )

    def announce_reboot(self, host: Host) -> None:
        """Give a host a stand-in for `systemctl`, whose list of jobs shows a reboot."""
        systemctl = host.outside_path(f"{_STAND_INS}/systemctl")
        systemctl.parent.mkdir(exist_ok=True)
        systemctl.write_text("#!/bin/sh\necho 1 reboot.target start waiting\n")
        systemctl.chmod(0o755)

    def shift_clock(self, host: Host, offset_s: int) -> None:
        """Set how far the wall clock of dray's daemons on a host is off."""
        (host.directory / "clock-shift").write_text(str(offset_s))

    @property
    def _password(self) -> str:
        return f"password-{self._password_number}"

    def expire_registry_login(self) -> None:
        """Make the registry refuse every login so far. It reloads its password file by itself."""
        self._password_number += 1
        entry = f"{_REGISTRY_USER}:{bcrypt_hash(self._password)}\n"
        _replace(self.registry.directory / "htpasswd", entry)

    def log_in_to_registry(self) -> None:
        """Store the current password on the workstation, as `docker login` does."""
        auth = base64.b64encode(f"{_REGISTRY_USER}:{self._password}".encode()).decode()
        config = {"auths": {self.registry.address: {"auth": auth}}}
        _replace(self.home / ".docker/config.json", json.dumps(config))

    def write_compose_file(self, *replacements: tuple[str, str]) -> None:
        """Write the shop's Compose file, with parts of its text replaced."""
        text = (images.SHOP / "compose.yaml").read_text()
        if self.uses_defaults:
            text = _FAILOVER_SETTINGS.sub("", text)
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        _replace(self.project / "compose.yaml", text)

    def copy_logs(self, directory: Path, hosts: Sequence[Host] = ()) -> None:
        """Append the logs of the daemons and engines of some or all hosts to a directory."""
        for host in hosts or self.hosts:
            directory.joinpath(host.name).mkdir(parents=True, exist_ok=True)
            for log in host.outside_path("/var/lib/dray/log").glob("*"):
                with (directory / host.name / log.name).open("ab") as copy:
                    copy.write(log.read_bytes())
            for log in host.directory.glob("*.log"):
                shutil.copy(log, directory / host.name)

    def form(self, infrastructure: Path, application: Path) -> None:
        """Load the images, push the application, and run `dray init` and `dray join`."""
        shutil.copytree(images.SHOP, self.project)
        self.log_in_to_registry()
        for host in self.hosts:
            self.start_daemons(host)
        first, *others = self.hosts
        with ThreadPoolExecutor(len(self.hosts) + WORKERS) as pool:
            steps = [pool.submit(host.load_images, infrastructure) for host in others]
            steps.append(pool.submit(self._push, infrastructure, application))
            config = {"XDG_CONFIG_HOME": self._environment["XDG_CONFIG_HOME"]}
            output = self.require(
                "init", "--advertise", first.address, on=first, environment=config
            )
            worker_token, manager_token = TOKEN.findall(output)
            steps += [pool.submit(self._join, host, worker_token) for host in self.hosts[MANAGERS:]]
            for host in self.managers[1:]:  # etcd admits one member at a time
                self._join(host, manager_token, "--manager")
            for future in steps:
                future.result()

    def _join(self, host: Host, token: str, *flags: str) -> None:
        arguments = ("join", self.hosts[0].address, "--advertise", host.address, *flags)
        self.require(*arguments, on=host, environment={"DRAY_TOKEN": token})

    def _push(self, infrastructure: Path, application: Path) -> None:
        """Leave the application in the registry alone, so that nodes need the login."""
        host = self.hosts[0]
        host.load_images(infrastructure)
        host.load_images(application)
        host.docker.images.remove(self.registry.push(host.docker, images.APP, "shop/app:1"))
        host.docker.images.remove(images.APP)

    def reap(self) -> None:
        """Collect the `dray daemon` processes, after the lab has killed them."""
        for supervisor in self._supervisors:
            supervisor.wait()


def _has_tcp_socket(pid: int) -> bool:
    with contextlib.suppress(OSError):  # it has closed a file, or exited
        descriptors = Path(f"/proc/{pid}/fd").iterdir()
        sockets = (path for path in descriptors if path.is_socket())
        return any(os.getxattr(path, "system.sockprotoname").startswith(b"TCP") for path in sockets)
    return False


def _replace(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


@contextlib.contextmanager
def create_cluster(
    logs: Path, *, has_own_disks: bool = False, is_relayed: bool = False, older: Path | None = None
) -> Iterator[Cluster]:
    """Run a cluster until the end of the block, then copy its logs to a directory."""
    images.install_tools()
    archives, clock_shift = images.build_archives(), images.build_clock_shift()
    with contextlib.ExitStack() as stack:
        count = MANAGERS + WORKERS
        lab = stack.enter_context(
            shortages.create_lab_with_own_disks(count)
            if has_own_disks
            else Lab.up(count, images=())
        )
        cluster = Cluster(lab, clock_shift, is_relayed=is_relayed, older=older)
        stack.callback(cluster.reap)
        stack.callback(lab.cgroups.kill)
        stack.callback(cluster.copy_logs, logs)
        stack.enter_context(cluster.registry)
        stack.enter_context(cluster.second_registry)
        cluster.form(*archives)
        yield cluster
