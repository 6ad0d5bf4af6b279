"""Deploys the same sites with dray, `docker compose up` and `docker stack deploy`."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster import replica_start_time
from benchmarks.cluster.plain_updates.images import PORTS
from tests.e2e.cluster import cluster_on
from tests.lab import Host, Lab, debian, upstream
from tests.lab.etcd import EtcdCluster
from tests.lab.images import Image, image_archive, program_files
from tests.lab.wait import wait_for

TIMEOUT_S: Final = 300.0
CADDY: Final = "dray-test/caddy:1"
CLIENT_LABEL: Final = "role=client"


@dataclass(frozen=True, slots=True)
class Site:
    """A service that clients call; `published` is 0 without a published port."""

    app: str
    replicas: int
    published: int
    has_route: bool = True

    @property
    def name(self) -> str:
        """Its service name."""
        return f"{self.app}{self.replicas}"


SITES: Final = tuple(
    Site(app, replicas, 8100 + 10 * index + replicas)
    for index, app in enumerate(("django", "node", "jvm", "nginx"))
    for replicas in (1, 3)
)


@dataclass(frozen=True, slots=True)
class Way:
    """A running orchestrator; `apply` deploys a release, and returns when it is reported done."""

    nodes: Sequence[Host]
    sites: Sequence[Site]
    apply: Callable[[int], object]


def build_services(sites: Sequence[Site], release: int) -> dict[str, Any]:
    """Return the `services` of the Compose file: no health check and no `deploy`."""
    idle = {"image": "apps/django:1", "command": ["sleep", "100000"], "labels": [CLIENT_LABEL]}
    services: dict[str, Any] = {"client": idle}
    for site in sites:
        common = {"scale": site.replicas, "environment": {"RELEASE": str(release)}}
        service = services[site.name] = {"image": f"apps/{site.app}:1", **common}
        if site.published:
            service["ports"] = [f"{site.published}:{PORTS[site.app]}"]
        if site.has_route:
            service["x-ports"] = [f"{site.name}.test:{PORTS[site.app]}/http"]
        if site.app == "nginx":
            php = f"php{site.replicas}"
            services[php] = {"image": "apps/php:1", **common}
            service["environment"] = {"RELEASE": str(release), "PHP_HOST": php}
            service["depends_on"] = [php]
    return services


def _write_file(lab: Lab, services: dict[str, Any]) -> str:
    path = lab.directory / "compose.yaml"
    path.write_text(json.dumps({"services": services}))
    return str(path)


@contextlib.contextmanager
def run_dray(lab: Lab, nodes: Sequence[Host], images: Path) -> Iterator[Way]:
    """Run a cluster with one manager, encryption as by default, and a proxy on every node."""
    for node in nodes:
        node.load_images(images)
        node.load_images(image_archive([Image(CADDY, program_files("caddy"))]))
    with (
        EtcdCluster(1, lab.directory / "etcd", hosts=nodes[:1]) as etcd,
        cluster_on(lab, etcd, nodes[:1], nodes) as cluster,
    ):

        def apply(release: int) -> None:
            path = _write_file(lab, build_services(SITES, release))
            cluster.dray("up", "-p", "shop", "-f", path, limit_s=TIMEOUT_S)

        cluster.dray("cluster", "network", "encrypt", limit_s=TIMEOUT_S)
        unused_ca = f"https://{nodes[0].address}:14000/dir"
        cluster.dray("ingress", "enable", "-d", "--image", CADDY, "--acme-url", unused_ca)
        yield Way(nodes, SITES, apply)


@contextlib.contextmanager
def run_compose(lab: Lab, nodes: Sequence[Host], images: Path) -> Iterator[Way]:
    """Use one engine. Compose has no routes, and replicas cannot share a published port."""
    nodes[0].load_images(images)
    program = str(upstream.build("compose") / "docker-compose")
    sites = [
        replace(site, has_route=False, published=site.published if site.replicas == 1 else 0)
        for site in SITES
    ]

    def apply(release: int) -> None:
        path = _write_file(lab, build_services(sites, release))
        debian.run_here([program, "-H", nodes[0].docker_url, "-p", "shop", "-f", path, "up", "-d"])

    yield Way(nodes[:1], sites, apply)


@contextlib.contextmanager
def run_swarm(lab: Lab, nodes: Sequence[Host], images: Path) -> Iterator[Way]:
    """Run a Swarm with DNS round robin, since its VIPs and its routing mesh need IP_VS.

    nginx is left out: without a VIP it would keep the addresses of PHP's old containers.
    """
    for node in nodes:
        node.load_images(images)
    replica_start_time.form_swarm(nodes)
    sites = [replace(site, has_route=False, published=0) for site in SITES if site.app != "nginx"]

    def has_converged(release: int) -> bool:
        running = sum(
            f"RELEASE={release}" in task["Spec"]["ContainerSpec"].get("Env", ())
            for task in nodes[0].docker.api.tasks()
            if task["Status"]["State"] == "running"
        )
        return running == sum(site.replicas for site in sites) and all(
            service.get("UpdateStatus", {}).get("State") != "updating"
            for service in nodes[0].docker.api.services()
        )

    def apply(release: int) -> None:
        services = build_services(sites, release)
        for service in services.values():
            service["deploy"] = {"replicas": service.pop("scale", 1), "endpoint_mode": "dnsrr"}
        path = _write_file(lab, services)
        replica_start_time.docker(
            nodes[0], "stack", "deploy", "--resolve-image=never", "-c", path, "shop"
        )
        wait_for(lambda: has_converged(release), "it converges", deadline_s=TIMEOUT_S, poll_s=1.0)

    yield Way(nodes, sites, apply)


WAYS: Final = {"dray": run_dray, "compose": run_compose, "swarm": run_swarm}
