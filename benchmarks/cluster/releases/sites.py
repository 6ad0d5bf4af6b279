"""Deploys small projects of real servers side by side on one node, and sends them visitors."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.plain_updates import client
from benchmarks.cluster.plain_updates.deployers import CADDY
from benchmarks.cluster.releases.image import IMAGE, build_root_archive
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.images import Image, image_archive, program_files

UP_TIMEOUT_S: Final = 180
REQUESTS_PER_S: Final = 4.0
PATIENCE_S: Final = 10.0
_APPS: Final = Path(__file__).with_name("apps")
_FILE_AND_COMMAND_BY_SERVER: Final = {
    "gunicorn": ("shop.py", "exec gunicorn --bind :8000 shop"),
    "node": ("server.js", "exec node server.js"),
    "php": ("index.php", "exec php8.2 -d display_errors=0 -S 0.0.0.0:8000 index.php"),
    "nginx": (
        "nginx.conf",
        "ok=\"return 200 'release $$RELEASE'\"; "
        'sed "s|ACTION|$${ACTION:-$$ok}|" nginx.conf >/tmp/conf; exec nginx -c /tmp/conf',
    ),
}
_POSTGRES: Final = """cd /tmp; export PATH=/usr/lib/postgresql/15/bin:$$PATH PGDATA=/tmp/data
echo secret >password; initdb --no-sync -U shop --pwfile password
echo 'host all all all password' >>data/pg_hba.conf
echo 'create table orders (id int)' | postgres --single postgres; exec postgres -h 0.0.0.0 -k /tmp
"""
DATABASE: Final = {
    "image": IMAGE,
    "pull_policy": "never",
    "user": "nobody",
    "command": ["sh", "-ec", _POSTGRES],
    "healthcheck": {"test": "netstat -ltn | grep -q :5432", "interval": "3s", "retries": 50},
}


def build_service(server: str, environment: Mapping[str, object]) -> dict[str, Any]:
    """Return a service without a health check or `deploy`."""
    file, command = _FILE_AND_COMMAND_BY_SERVER[server]
    return {
        "image": IMAGE,
        "pull_policy": "never",
        "init": True,
        "restart": "always",
        "command": ["sh", "-c", command],
        "configs": [file],
        "environment": {name: str(value) for name, value in environment.items()},
    }


@dataclass(frozen=True, slots=True)
class Sites:
    """A cluster on which the service `web` of each project has the route PROJECT.test.

    Attributes:
        port_by_project: These projects publish a port instead.
    """

    cluster: Cluster
    port_by_project: dict[str, int] = field(default_factory=dict)

    def deploy(self, project: str, web: dict[str, Any], **others: Any) -> tuple[int, str]:
        """Run `dray up`, and return its exit status and its messages."""
        if port := self.port_by_project.get(project):
            web = {**web, "ports": [f"{port}:8000"]}
        else:
            web = {**web, "x-ports": [f"{project}.test:8000/http"]}
        if "db" in others:
            web["depends_on"] = {"db": {"condition": "service_healthy"}}
        services = {"web": web, **others}
        names = {name for service in services.values() for name in service.get("configs", ())}
        configs = {name: {"file": str(_APPS / name)} for name in names}
        path = self.cluster.lab.directory / f"{project}.yaml"
        volumes = {mount.partition(":")[0]: {} for mount in web.get("volumes", ())}
        file = {"name": project, "services": services, "configs": configs, "volumes": volumes}
        path.write_text(json.dumps(file))
        arguments = ("up", "-f", str(path), "--wait-timeout", str(UP_TIMEOUT_S))
        status, _, messages = self.cluster.try_dray(*arguments, limit_s=2 * UP_TIMEOUT_S)
        return status, messages

    def fetch(self, project: str) -> str:
        """Return a site's page, such as "release 1"; empty if it does not respond."""
        host = self.cluster.lab.host(1)
        address = f"{host.address}:{self.port_by_project.get(project, 80)}"
        command = ["curl", "-s", "-m", "5", "-H", f"Host: {project}.test", address]
        return host.exec(command, check=False).stdout

    @contextlib.contextmanager
    def visit(
        self, project: str, per_s: float = REQUESTS_PER_S, patience_s: float = PATIENCE_S
    ) -> Iterator[None]:
        """Send a site requests during the block; a visitor gives up after `patience_s`."""
        host = self.cluster.lab.host(1)
        port = self.port_by_project.get(project, 80)
        targets = {project: ([host.address], port, f"{project}.test")}
        command = [sys.executable, "-I", client.__file__, json.dumps([per_s, targets, patience_s])]
        visitors = host.popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        try:
            visitors.stdout.readline()
            yield
        finally:
            visitors.kill()  # it would wait for its open requests
            visitors.communicate()


@contextlib.contextmanager
def run_sites(lab: Lab) -> Iterator[Sites]:
    """Run a cluster with a proxy on the lab's first host."""
    host = lab.host(1)
    host.exec(["docker", "import", str(build_root_archive()), IMAGE], timeout_s=UP_TIMEOUT_S)
    host.load_images(image_archive([Image(CADDY, program_files("caddy"))]))
    with (
        EtcdCluster(1, lab.directory / "etcd", hosts=[host]) as etcd,
        cluster_on(lab, etcd, [host], [host]) as cluster,
    ):
        unused_ca = f"https://{host.address}:14000/dir"
        cluster.dray("ingress", "enable", "--image", CADDY, "--acme-url", unused_ca)
        yield Sites(cluster)
