"""Drives dray or Docker Swarm on the hosts of a lab, with the same Compose files."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import docker.errors

from benchmarks.cluster.everyday.orchestrators import MANAGERS
from tests.e2e.hosts import machines
from tests.lab import Host, Lab
from tests.lab.registry import Registry
from tests.lab.wait import wait_for

PROJECT: Final = "crowd"
TIMEOUT_S: Final = 900.0
HOSTS_AT_ONCE: Final = 4  # that boot or join: an engine gives up on a containerd that starts slowly


def run_on_each[T](hosts: Iterable[Host], call: Callable[[Host], T]) -> list[T]:
    """Call a function for each host, a few at a time."""
    with ThreadPoolExecutor(HOSTS_AT_ONCE) as pool:
        return list(pool.map(call, hosts))


def run_docker(host: Host, *arguments: str) -> None:
    """Run Docker's command against a host's engine."""
    subprocess.run(["docker", "-H", host.docker_url, *arguments], check=True, capture_output=True)


def _write_file(lab: Lab, services: dict[str, Any]) -> Path:
    path = lab.directory / "project" / "compose.yaml"
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps({"version": "3.8", "services": services}))
    return path


class Dray:
    """A cluster under `dray daemon`, which `dray init` and `dray join` make."""

    def __init__(self, lab: Lab, stack: ExitStack, *, is_encrypted: bool) -> None:
        self._lab, self._stack, self._is_encrypted = lab, stack, is_encrypted

    def join(self) -> None:
        """Start the supervisors, and let all hosts join."""
        hosts = self._lab.hosts
        self._machines = self._stack.enter_context(machines(self._lab))
        home = str(self._lab.directory)
        token, _ = self._machines.form(
            MANAGERS, home, is_encrypted=self._is_encrypted, hosts=hosts[:MANAGERS]
        )
        run_on_each(hosts[MANAGERS:], lambda host: self._machines.join(host, token))
        self.wait_until_ready()

    def _run(self, *arguments: str) -> str:
        host = next(host for host in self._lab.hosts if host.is_on())
        environment = {"HOME": "/run", "XDG_CONFIG_HOME": str(self._lab.directory)}
        command = [*self._machines.program, *arguments]
        return host.exec(command, environment=environment, timeout_s=TIMEOUT_S).stdout

    def wait_until_ready(self) -> None:
        """Wait until the leader counts every host as ready."""

        def are_ready() -> bool:
            nodes = json.loads(self._run("node", "ls", "--format", "json"))
            return [node["condition"] for node in nodes].count("ready") == len(self._lab.hosts)

        wait_for(are_ready, "all nodes are ready", deadline_s=TIMEOUT_S, poll_s=3.0)

    def apply(self, services: dict[str, Any]) -> None:
        """Deploy, and wait for the result."""
        path = _write_file(self._lab, services)
        self._run("up", "-f", str(path), "-p", PROJECT, "--timeout", f"{TIMEOUT_S:.0f}s")

    def name_image(self, context: Path) -> dict[str, str]:
        """Return the keys of a service that runs the image of a build context."""
        return {"build": str(context)}

    def label(self, service: str) -> str:
        """Return the label of a service's containers."""
        return f"dray.service={service}"

    def find_leader(self) -> Host:
        """Return the leading scheduler's host."""
        address = json.loads(self._run("status", "--format", "json"))["leader"]["address"]
        return next(host for host in self._lab.hosts if address.startswith(f"{host.address}:"))

    def boot(self, host: Host) -> None:
        """Boot a host, and start its supervisor as an init system would."""
        host.boot()
        self._machines.run(host)

    def count_problems(self) -> int | None:
        """Return how many problems `dray status` shows."""
        problems = json.loads(self._run("status", "--format", "json"))["diagnosis"]["problems"]
        return sum(not problem["caused_by"] for problem in problems)


class Swarm:
    """A Docker Swarm. Its names resolve to the containers, since VIPs need IP_VS."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self._lab, self._stack = lab, stack

    @property
    def _manager(self) -> Host:
        return next(host for host in self._lab.hosts if host.is_on())

    def join(self) -> None:
        """Make the Swarm."""
        first, *others = self._lab.hosts
        first.docker.swarm.init(advertise_addr=first.address, listen_addr=first.address)
        tokens = first.docker.swarm.attrs["JoinTokens"]

        def join_host(host: Host) -> None:
            token = tokens["Manager" if host.index <= MANAGERS else "Worker"]
            host.docker.swarm.join([f"{first.address}:2377"], token, host.address, host.address)

        for host in others[: MANAGERS - 1]:
            join_host(host)
        run_on_each(others[MANAGERS - 1 :], join_host)
        self.wait_until_ready()

    def _list_nodes(self) -> Sequence[dict[str, Any]]:
        return self._manager.docker.api.nodes()

    def wait_until_ready(self) -> None:
        """Wait until the leader counts every host as ready."""

        def are_ready() -> bool:
            states = [node["Status"]["State"] for node in self._list_nodes()]
            return states.count("ready") == len(self._lab.hosts)

        errors = (docker.errors.APIError,)  # a manager that has just returned knows no leader
        wait_for(are_ready, "all nodes are ready", deadline_s=TIMEOUT_S, poll_s=3.0, ignore=errors)

    def apply(self, services: dict[str, Any]) -> None:
        """Deploy; this does not wait."""
        with_names = {
            name: {**service, "deploy": {**service["deploy"], "endpoint_mode": "dnsrr"}}
            for name, service in services.items()
        }
        path = str(_write_file(self._lab, with_names))
        run_docker(self._manager, "stack", "deploy", "--resolve-image=never", "-c", path, PROJECT)

    def name_image(self, context: Path) -> dict[str, str]:
        """Build an image and push it to a registry, which Swarm needs; return its key."""
        registry = Registry(self._lab.directory / "registry", lab=self._lab)
        reference = self._stack.enter_context(registry).reference("built:1")
        run_docker(self._manager, "build", "-t", reference, str(context))
        run_docker(self._manager, "push", reference)
        return {"image": reference}

    def label(self, service: str) -> str:
        """Return the label of a service's containers."""
        return f"com.docker.swarm.service.name={PROJECT}_{service}"

    def find_leader(self) -> Host:
        """Return the leading manager's host."""
        leaders = (n for n in self._list_nodes() if n.get("ManagerStatus", {}).get("Leader"))
        name = next(leaders)["Description"]["Hostname"]
        return next(host for host in self._lab.hosts if host.name == name)

    def boot(self, host: Host) -> None:
        """Boot a host, whose engine finds its Swarm."""
        host.boot()

    def count_problems(self) -> int | None:
        """Return None, since Swarm has no diagnosis."""
        return None
