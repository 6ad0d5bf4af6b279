"""Runs the site under dray and under Compose, and visits it."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.cluster.clustered.cluster import Cluster
from benchmarks.cluster.visitor.orders import Order, is_served, summarize_orders
from tests.e2e.cluster import Failed
from tests.lab import Host, upstream
from tests.lab.errors import LabError
from tests.lab.wait import wait_for

TIMEOUT_S: Final = 120.0
FILE: Final = str(Path(__file__).with_name("site") / "compose.yaml")
CLIENT: Final = (sys.executable, "-I", str(Path(__file__).with_name("client.py")))
SERVICES: Final = ("cache", "db", "proxy", "web")
VOLUMES: Final = 2
DRAY_PORT: Final = 8080
COMPOSE_PORT: Final = 8081


def get_address(host: Host) -> str:
    """Return where a node publishes the site."""
    return f"{host.address}:{DRAY_PORT}"


@dataclass(frozen=True, slots=True)
class Visitor:
    """A client that places orders through some addresses, and records them in a file."""

    addresses: Sequence[str]
    path: Path

    def read_orders(self) -> list[Order]:
        """Return the orders that have finished."""
        return [Order(*json.loads(line)) for line in self.path.read_text().split("\n")[:-1]]

    def wait_until_served(self, timeout_s: float = TIMEOUT_S) -> bool:
        """Return whether new orders succeed through every address within the timeout."""
        since_s = time.monotonic()

        def is_served_everywhere() -> bool:
            orders = self.read_orders()
            return all(is_served(orders, address, since_s) for address in self.addresses)

        try:
            return wait_for(is_served_everywhere, "it serves", deadline_s=timeout_s, poll_s=0.5)
        except LabError:
            return False


class Site:
    """The site on a cluster, and its copy under Compose on the first host."""

    def __init__(self, cluster: Cluster) -> None:
        """Wrap a cluster whose nodes have the image."""
        self.cluster, self.lab = cluster, cluster.lab

    def deploy(self) -> None:
        """Deploy a new release of the web server."""
        self.cluster.dray("up", "-f", FILE, RELEASE=str(time.time_ns()))
        self.fetch(get_address(self.lab.host(1)), "/setup")

    def fetch(self, address: str, path: str) -> str:
        """Request a path until the site responds."""
        return wait_for(
            lambda: self.lab.switch_exec([*CLIENT, "get", address, path], check=False).stdout,
            f"{address}{path} responds",
            deadline_s=TIMEOUT_S,
            poll_s=0.5,
        )

    def list_containers(self) -> list[tuple[str, int]]:
        """Return the service and host of each running container, according to the engines."""
        return sorted(
            (container.labels["dray.service"], host.index)
            for host in self.lab.hosts
            for container in host.containers("dray.project=site")
        )

    def locate_services(self) -> dict[str, int]:
        """Wait until each service runs once, and return its host."""

        def locate() -> dict[str, int] | None:
            containers = self.list_containers()
            return dict(containers) if tuple(name for name, _ in containers) == SERVICES else None

        return wait_for(locate, "each service runs once", deadline_s=TIMEOUT_S, poll_s=0.5)

    def list_hosts(self) -> list[Host]:
        """Return the hosts, beginning with the project's node: the one that runs its database."""
        index = self.locate_services()["db"]
        return sorted(self.lab.hosts, key=lambda host: host.index != index)

    def wait_until_protected(self) -> None:
        """Wait until every node serves the site, and both volumes could fail over."""

        def is_protected() -> bool:
            listing = self.cluster.dray("volume", "ls")
            return listing.count("failover ready") == VOLUMES and "DEGRADED" not in listing

        for host in self.lab.hosts:
            self.fetch(get_address(host), "/page")
        wait_for(is_protected, "it can fail over", deadline_s=TIMEOUT_S, poll_s=1, ignore=(Failed,))

    def compose(self, *arguments: str) -> str:
        """Run a command of Docker Compose on the copy, and return its output."""
        program = upstream.build("compose") / "docker-compose"
        return self.lab.switch_exec(
            [program, "-H", self.lab.host(1).docker_url, "-p", "peer", "-f", FILE, *arguments],
            environment={"PORT": str(COMPOSE_PORT)},
            timeout_s=TIMEOUT_S,
        ).stdout

    @contextlib.contextmanager
    def run_under_compose(self) -> Iterator[str]:
        """Run the copy during the block, and yield its address."""
        address = f"{self.lab.host(1).address}:{COMPOSE_PORT}"
        self.compose("up", "-d")
        self.fetch(address, "/setup")
        yield address
        self.compose("stop")

    def time_pages(self, samples: int) -> dict[str, float]:
        """Return the page times through the project's node and another, beside Compose's."""
        own, other, _ = map(get_address, self.list_hosts())
        with self.run_under_compose() as peer:
            command = [*CLIENT, "pages", str(samples), peer, own, other]
            output = self.lab.switch_exec(command, timeout_s=TIMEOUT_S + samples).stdout
        compose_ms, own_ms, other_ms = json.loads(output)
        return {
            "compose_ms": compose_ms,
            "project_node_ms": own_ms,
            "other_node_ms": other_ms,
            "project_node_ratio": own_ms / compose_ms,
            "other_node_ratio": other_ms / compose_ms,
            "nodes_used": len(set(self.locate_services().values())),
        }

    @contextlib.contextmanager
    def place_orders(self, addresses: Sequence[str]) -> Iterator[Visitor]:
        """Place orders during the block, which begins once they succeed."""
        visitor = Visitor(addresses, self.cluster.logs / time.strftime("orders-%H%M%S.jsonl"))
        with visitor.path.open("ab") as output:
            client = self.lab.switch_popen([*CLIENT, "orders", *addresses], stdout=output)
        try:
            if not visitor.wait_until_served():
                raise Failed("the site takes no orders before the event")
            yield visitor
        finally:
            client.terminate()
            client.wait(TIMEOUT_S)

    def check_orders(self, visitor: Visitor) -> dict[str, float]:
        """Return the figures of a visitor who has finished."""
        stored = json.loads(self.fetch(visitor.addresses[0], "/orders"))
        return summarize_orders(visitor.read_orders(), set(stored["rows"]), set(stored["uploads"]))
