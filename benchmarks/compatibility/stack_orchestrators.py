"""Deploys stacks on hosts of the lab: by Docker Swarm, and by dray."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from benchmarks.compatibility.stack_preparation import STAY, Stack
from tests.e2e.cluster import DRAY, Cluster, cluster_on
from tests.lab import Host, Lab, LabError
from tests.lab.etcd import EtcdCluster
from tests.lab.swarm import form_swarm

__all__ = ["SUPPLIED", "WAYS", "Way", "wanted"]

SUPPLIED: Final = "supplied"
"""The project with what stacks expect to be there already."""
COMMAND_LIMIT_S: Final = 240.0


class Way(Protocol):
    """Who deploys stacks."""

    @property
    def labels(self) -> tuple[str, str]:
        """Those of a container that name its project and its service."""

    def supply(self, stacks: Sequence[Stack]) -> None:
        """Make what the stacks expect to be there."""

    def deploy(self, stack: Stack) -> str:
        """Deploy a stack, and return why it was refused."""

    def reasons(self, stack: Stack) -> dict[str, str]:
        """Return why services do not run."""

    def remove(self, stack: Stack) -> None:
        """Remove a stack."""

    def join(self, host: Host) -> None:
        """Have a host take part again that had lost its power."""


def ended(host: Host, arguments: Sequence[str], **more: Any) -> tuple[int, str, str]:
    """Run a command to its end, and return its status and what it printed."""
    try:
        done = host.exec(arguments, check=False, timeout_s=COMMAND_LIMIT_S, **more)
    except LabError as error:  # it took too long
        return 1, "", str(error)
    return done.returncode, done.stdout, done.stderr


@dataclasses.dataclass(frozen=True, slots=True)
class Swarm:
    """Docker Swarm, told by `docker` on its manager."""

    hosts: Sequence[Host]
    labels: tuple[str, str] = ("com.docker.stack.namespace", "com.docker.swarm.service.name")

    def _docker(self, *arguments: str, **more: Any) -> tuple[int, str, str]:
        return ended(self.hosts[0], ["docker", *arguments], **more)

    def supply(self, stacks: Sequence[Stack]) -> None:
        """Make external networks, configs and secrets."""
        make: list[tuple[str, ...]] = [
            ("network", "create", "-d", "overlay", "--attachable", name)
            for name in sorted(wanted(stacks, "networks"))
        ]
        make += [
            (kind, "create", name, "/etc/hostname")
            for kind in ("config", "secret")
            for name in sorted(wanted(stacks, f"{kind}s"))
        ]
        for arguments in make:
            status, _, said = self._docker(*arguments)
            assert status == 0, said

    def deploy(self, stack: Stack) -> str:
        """Deploy by `docker stack deploy`."""
        files = (part for file in stack.files for part in ("-c", str(file)))
        status, _, said = self._docker(
            *("stack", "deploy", "--resolve-image", "never", "--detach", *files, stack.name),
            environment=stack.variables,
            cwd=stack.folder,
        )
        return (said.strip().splitlines() or [""])[-1][:300] if status else ""

    def reasons(self, stack: Stack) -> dict[str, str]:
        """Return the errors of tasks."""
        arguments = ("stack", "ps", "--no-trunc", "--format", "{{json .}}", stack.name)
        tasks = [json.loads(line) for line in self._docker(*arguments)[1].splitlines()]
        return {
            task["Name"].partition(".")[0]: task["Error"]
            for task in reversed(tasks)
            if task["Error"]
        }

    def remove(self, stack: Stack) -> None:
        """Remove by `docker stack rm`."""
        self._docker("stack", "rm", stack.name)

    def join(self, host: Host) -> None:
        """Do nothing: the engine joins by itself."""


@dataclasses.dataclass(frozen=True, slots=True)
class Dray:
    """dray, told by its command."""

    cluster: Cluster
    node_labels: Sequence[str]
    spread: Path  # a Compose file: as in a Swarm, the host that will be lost has its share
    labels: tuple[str, str] = ("dray.project", "dray.service")

    def _dray(self, *arguments: str, **more: Any) -> tuple[int, str, str]:
        environment = {**more.pop("environment", {}), **self.cluster.access}
        host = self.cluster.lab.host(1)
        return ended(host, [*DRAY, *arguments], environment=environment, **more)

    def supply(self, stacks: Sequence[Stack]) -> None:
        """Make external networks, configs and secrets by a project that has them."""
        named = {
            section: {
                f"x{index}": {"name": name, **more}
                for index, name in enumerate(sorted(wanted(stacks, section)))
            }
            for section, more in (
                ("networks", {}),
                ("configs", {"content": "supplied"}),
                ("secrets", {"environment": "SUPPLIED"}),
            )
        }
        service = {
            "image": STAY.reference,
            **{key: list(named[key]) for key in named if named[key]},
        }
        file = self.cluster.lab.directory / "supplied.yml"
        file.write_text(json.dumps({"services": {"holder": service}, **named}))
        arguments = ("up", "-p", SUPPLIED, "-f", str(file))
        status, out, said = self._dray(*arguments, environment={"SUPPLIED": "supplied"})
        assert status == 0, (out, said)

    def deploy(self, stack: Stack) -> str:
        """Deploy by `dray up`."""
        files = (part for file in (*stack.files, self.spread) for part in ("-f", str(file)))
        status, out, said = self._dray(
            *("up", "-p", stack.name, "--no-build", "--detach", *files),
            environment=stack.variables,
            cwd=stack.folder,
        )
        said = (out + said).replace(f"{stack.folder}/", "")
        return " ".join(said.split())[-600:] if status else ""

    def reasons(self, stack: Stack) -> dict[str, str]:
        """Return why slots do not run."""
        told = self._dray("ps", "-p", stack.name, "--format", "json")[1]
        return {
            f"{stack.name}_{slot['service']}": slot["reason"] or slot["state"]
            for slot in json.loads(told or "[]")
            if slot["state"] != "running"
        }

    def remove(self, stack: Stack) -> None:
        """Remove by `dray down`."""
        self._dray("down", "--volumes", "-p", stack.name)

    def join(self, host: Host) -> None:
        """Start the node's daemon."""
        self.cluster.start_node(host, *self.node_labels)


def wanted(stacks: Sequence[Stack], section: str) -> set[str]:
    """Return the names of all external networks, volumes, configs or secrets."""
    return {name for stack in stacks for name in stack.external(section)}


@contextlib.contextmanager
def swarm_on(lab: Lab, labels: Sequence[str], folder: Path) -> Iterator[Way]:
    """Make a Swarm of the lab's hosts; the first is its manager, and all have the labels."""
    form_swarm(lab.hosts, managers=1)
    added = [part for label in labels for part in ("--label-add", label)]
    for host in lab.hosts if labels else ():
        lab.host(1).exec(["docker", "node", "update", *added, host.name])
    yield Swarm(lab.hosts)


@contextlib.contextmanager
def dray_on(lab: Lab, labels: Sequence[str], folder: Path) -> Iterator[Way]:
    """Make a cluster of dray of the lab's hosts, likewise."""
    first = lab.host(1)
    spread = lab.directory / "spread.yml"
    spread.write_text("x-dray: {version: 1, policy: spread}\n")
    with (
        EtcdCluster(1, folder, hosts=[first]) as etcd,
        cluster_on(lab, etcd, [first], ()) as cluster,
    ):
        way = Dray(cluster, labels, spread)
        for host in lab.hosts:
            way.join(host)
        cluster.wait_ready(len(lab.hosts))
        cluster.dray("cluster", "network", "encrypt")  # as `dray init` does by default
        yield way


WAYS: Final[
    Mapping[str, Callable[[Lab, Sequence[str], Path], contextlib.AbstractContextManager[Way]]]
] = {"swarm": swarm_on, "dray": dray_on}
