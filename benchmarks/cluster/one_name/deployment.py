"""Runs a site with floating addresses and DNS records, beside plain keepalived, and visits it."""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.cluster.clustered.cluster import Cluster
from benchmarks.cluster.one_name import client
from tests.e2e.cluster import Failed
from tests.lab import WEB, Host
from tests.lab.images import Image, image_archive, program_files
from tests.lab.name_servers import NameServers
from tests.lab.wait import wait_for

NAME: Final = "shop.example.com"
CADDY: Final = "dray-test/caddy:1"
IPV6_PREFIX: Final = "2001:db8::"
PORT: Final = 8080
PEER_PORT: Final = 8081
TTL_S: Final = 5
SLOW_S: Final = 1.0  # the kernel sends a lost SYN again after this time
CALM_S: Final = 6.0
COMPOSE: Final = f"""
name: shop
services:
  web:
    image: {WEB.reference}
    ports: ["{PORT}:80"]
    x-ports: ["{NAME}:80/http"]
    deploy: {{replicas: 2}}
"""
PEER_CONFIG: Final = """
vrrp_instance plain {{
  interface eth0
  virtual_router_id 51
  priority {priority}
  virtual_ipaddress {{
    {address}
  }}
}}
"""


class Request(NamedTuple):
    """A line of the client's output."""

    target: str
    started_s: float
    duration_s: float
    error: str

    @property
    def is_disturbed(self) -> bool:
        """Whether it has failed or was delayed."""
        return bool(self.error) or self.duration_s >= SLOW_S


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Wait for a state of the cluster."""
    wait_for(condition, what, deadline_s=150, poll_s=0.5, ignore=(Failed,))


def read_requests(path: Path) -> list[Request]:
    """Return the finished requests, by target and start."""
    return sorted(Request(*json.loads(line)) for line in path.read_text().split("\n")[:-1])


def wait_until_calm(path: Path) -> None:
    """Wait until no request has been disturbed for a while."""
    since_s = time.monotonic()

    def is_calm() -> bool:
        requests = read_requests(path)
        ends_s = [item.started_s + item.duration_s for item in requests if item.is_disturbed]
        calm_since_s = max([since_s, *ends_s])
        return any(item.started_s > calm_since_s + CALM_S for item in requests)

    wait_until(is_calm, "all requests succeed")


def summarize(path: Path) -> dict[str, float]:
    """Return the figures of each target."""
    figures: dict[str, float] = {}
    for target, group in itertools.groupby(read_requests(path), lambda item: item.target):
        requests = list(group)
        good_s = [item.started_s for item in requests if not item.is_disturbed]
        bad_s = [item.started_s for item in requests if item.is_disturbed]
        figures |= {
            f"{target}_requests": len(requests),
            f"{target}_failed": sum(bool(item.error) for item in requests),
            f"{target}_down_s": max(end - start for start, end in itertools.pairwise(good_s)),
            f"{target}_disturbed_s": bad_s[-1] - bad_s[0] + client.INTERVAL_S if bad_s else 0.0,
        }
    return figures


class Site:
    """Two replicas behind a published port and a route."""

    def __init__(self, cluster: Cluster, servers: NameServers) -> None:
        """Wrap a running cluster."""
        self.cluster, self.lab, self.servers = cluster, cluster.lab, servers
        subnet = self.lab.host(1).address.rpartition(".")[0]
        self.addresses = (f"{subnet}.240", f"{IPV6_PREFIX}240")
        self.peer_address = f"{subnet}.241"

    def deploy(self) -> None:
        """Deploy the site, and check that it sees its client's address."""
        dray, file = self.cluster.dray, self.lab.directory / "compose.yaml"
        archive = image_archive([WEB, Image(CADDY, program_files("caddy"))])
        self.lab.switch_exec(["ip", "address", "add", f"{IPV6_PREFIX}fe/64", "dev", "br0"])
        for host in self.lab.hosts:
            host.load_images(archive)
            self._add_ipv6(host)
        file.write_text(COMPOSE)
        dray("ingress", "enable", "--image", CADDY)
        dray("up", "-f", str(file))
        for address in self.addresses:
            dray("ingress", "address", "add", address)
        dray(*self.servers.build_add_arguments(NAME, TTL_S))
        url = f"http://{self.addresses[0]}:{PORT}/cgi-bin/who"
        seen = self.lab.switch_exec(["curl", "-sSf", "--noproxy", "*", *[url] * 8]).stdout
        if set(seen.split()[1::2]) != {self.servers.address}:
            raise Failed(f"the site sees other client addresses: {seen}")

    def _add_ipv6(self, host: Host) -> None:
        host.exec(["ip", "address", "add", f"{IPV6_PREFIX}{host.index}/64", "dev", "eth0"])

    def boot(self, host: Host) -> None:
        """Switch a host on."""
        self.cluster.boot(host)
        self._add_ipv6(host)

    def list_holders(self, address: str) -> list[str]:
        """Return the names of the hosts whose kernels have an address."""
        command = ["ip", "address", "show", "to", address]
        return [host.name for host in self.lab.hosts if host.is_on() and host.exec(command).stdout]

    def wait_until_complete(self) -> None:
        """Wait until every node is an entry node."""

        def is_complete() -> bool:
            status = json.loads(self.cluster.dray("ingress", "status", "--format", "json"))
            counts = {len(item["standbys"]) + 1 for item in status["floating_addresses"]}
            is_any_withdrawn = any(node["reason"] for node in status["entry_nodes"])
            return counts == {len(self.lab.hosts)} and not is_any_withdrawn

        wait_until(is_complete, "all nodes are entry nodes")

    def move_addresses(self, holder: Host) -> None:
        """Stop the other hosts' keepalived, which dray restarts, until a host has the addresses."""
        script = "kill $(cat /run/dray/floating/*/keepalived.pid)"

        def move() -> bool:
            if all(self.list_holders(address) == [holder.name] for address in self.addresses):
                return True
            for host in self.lab.hosts:
                if host.index != holder.index:
                    host.exec(["sh", "-c", script], check=False)
            return False

        wait_for(move, f"{holder.name} has the addresses", deadline_s=60, poll_s=4)

    @contextlib.contextmanager
    def run_peer(self, holder: Host) -> Iterator[None]:
        """Run keepalived with its defaults, and a web server, on each host."""
        server = ["busybox", "httpd", "-f", "-p", str(PEER_PORT), "-h", "/run/www"]
        with contextlib.ExitStack() as stack:
            for host in self.lab.hosts:
                priority = 150 if host.index == holder.index else 100
                config = PEER_CONFIG.format(priority=priority, address=self.peer_address)
                script = "mkdir -p /run/www; hostname >/run/www/index.html; cat >/run/plain.conf"
                host.exec(["sh", "-c", script], stdin_text=config)
                for command in (server, ["keepalived", "-n", "-f", "/run/plain.conf"]):
                    process = host.popen(command, stderr=subprocess.DEVNULL)
                    stack.callback(process.wait)
                    stack.callback(process.terminate)
            wait_until(lambda: self.list_holders(self.peer_address) == [holder.name], "it is held")
            yield

    @contextlib.contextmanager
    def visit(self, *, has_peer: bool = False) -> Iterator[Path]:
        """Send requests from before the block until they succeed after it; yield their file."""
        ipv4, ipv6 = self.addresses
        targets = {"port": (ipv4, PORT), "route": (ipv4, 80), "ipv6": (ipv6, PORT), "dns": ("", 80)}
        if has_peer:
            targets["keepalived"] = (self.peer_address, PEER_PORT)
        resolver = (self.servers.address, str(self.servers.resolver_port))
        command = [sys.executable, "-I", client.__file__, NAME, *resolver, json.dumps(targets)]
        path = self.cluster.logs / time.strftime("requests-%H%M%S.jsonl")
        with path.open("wb") as output:
            process = self.lab.switch_popen(command, stdout=output)
        try:
            wait_until_calm(path)
            yield path
            wait_until_calm(path)
        finally:
            process.terminate()
            process.wait()
