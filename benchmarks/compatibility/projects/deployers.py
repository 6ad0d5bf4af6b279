"""Deploys a checkout with Compose on one host, or with dray from a laptop to three nodes."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from docker.models.containers import Container

from benchmarks.compatibility.projects.checkouts import Checkout, find_compose
from benchmarks.compatibility.projects.stand_ins import (
    PUBLISHED,
    STAND_IN,
    list_awaited,
    write_stand_ins,
)
from benchmarks.compatibility.projects.views import Views, find_targets, record_views
from tests.e2e.cluster import DRAY, Failed
from tests.e2e.hosts import machines
from tests.lab import Host, Lab
from tests.lab.images import Image
from tests.lab.registry import Registry

NODES: Final = 3
COMMAND_TIMEOUT_S: Final = 420.0


@dataclass(frozen=True, slots=True)
class Deployer:
    """A program with Compose's command line.

    Attributes:
        client: Where the program runs.
        servers: Where containers run.
        labels: The container labels that name the project and the service.
        registry: The address of the stand-ins; empty: the servers have them.
    """

    program: Sequence[str]
    up: Sequence[str]
    client: Host
    servers: Sequence[Host]
    labels: tuple[str, str]
    registry: str = ""
    environment: dict[str, str] = field(default_factory=dict)

    def observe(self, checkout: Checkout) -> tuple[Views, int]:
        """Deploy a project and remove it; return its views, and on how many servers it ran.

        Raises:
            Failed: The command failed, or a service does not run.
        """
        files = (*checkout.arguments, "-f", str(write_stand_ins(checkout, self.registry)))
        for volume in checkout.config.get("volumes", {}).values():
            if volume.get("external"):  # READMEs have them created on the server
                self.servers[0].docker.volumes.create(volume["name"])
        # Later commands go by the name, because the containers may write to the Compose files.
        project = ("-p", checkout.config["name"])
        try:
            self._run(checkout, checkout.directory, *files, *self.up)
            job_logs = {
                name: self._run(checkout, checkout.root, *project, "logs", "--no-log-prefix", name)
                for name in list_awaited(checkout.config, "service_completed_successfully")
            }
            containers = self._find_containers(
                checkout, checkout.config["services"] - job_logs.keys()
            )
            engines = {container.client for group in containers.values() for container in group}
            return record_views(find_targets(checkout), containers, job_logs), len(engines)
        finally:
            with contextlib.suppress(Failed):  # a refused project does not exist
                self._run(checkout, checkout.root, *project, "down", "--volumes")

    def _run(self, checkout: Checkout, cwd: Path, *arguments: str) -> str:
        result = self.client.exec(
            [*self.program, *arguments],
            check=False,
            timeout_s=COMMAND_TIMEOUT_S,
            environment=checkout.environment | self.environment,
            cwd=cwd,
        )
        output = (result.stdout + result.stderr).replace(f"{checkout.root}/", "")
        with checkout.root.with_suffix(".log").open("a") as log:
            log.write(output)
        if result.returncode:
            raise Failed(output)
        return result.stdout

    def _find_containers(self, checkout: Checkout, names: set[str]) -> dict[str, list[Container]]:
        project_label, service_label = self.labels
        containers: dict[str, list[Container]] = {}
        for host in self.servers:
            for container in host.containers(f"{project_label}={checkout.config['name']}"):
                containers.setdefault(container.labels[service_label], []).append(container)
        if missing := sorted(names - containers.keys()):
            raise Failed(f"`up` succeeded, but these do not run: {', '.join(missing)}")
        return containers


class ReadOnlyRegistry(Registry):
    """Somebody else's registry: it serves the images in its directory, and refuses pushes."""

    def _config(self) -> str:
        readonly = "storage: {maintenance: {readonly: {enabled: true}}, "
        return super()._config().replace("storage: {", readonly)


@contextlib.contextmanager
def start_compose(image: Image) -> Iterator[Deployer]:
    """Yield Compose on a host that has the project's files."""
    with Lab.up(1, images=(image,)) as lab:
        host = lab.host(1)
        labels = ("com.docker.compose.project", "com.docker.compose.service")
        yield Deployer([find_compose()], ["up", "--detach"], host, [host], labels)


@contextlib.contextmanager
def start_dray(image: Image, hidden: Sequence[Path]) -> Iterator[Deployer]:
    """Yield dray on a laptop, whose `hidden` directories are empty on the nodes."""
    with Lab.up(NODES, images=(image,)) as lab:
        nodes, access = lab.hosts, str(lab.directory / "config")
        for node in nodes:
            for directory in hidden:
                node.exec(["mount", "-t", "tmpfs", "none", directory])
        with Registry(lab.directory / "registry", lab=lab) as registry:
            for name in (STAND_IN, PUBLISHED):
                nodes[0].docker.images.remove(registry.push(nodes[0].docker, STAND_IN, name))
        with machines(lab) as cluster, ReadOnlyRegistry(registry.directory, lab=lab):
            cluster.form(1, access)
            lab.add_hosts(1)
            laptop, labels = lab.host(NODES + 1), ("dray.project", "dray.service")
            environment = {"XDG_CONFIG_HOME": access}
            yield Deployer(DRAY, ["up"], laptop, nodes, labels, registry.address, environment)
