"""A port that nobody publishes is reached from the machine where somebody types."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import DRAY, Cluster
from tests.lab import Host

# The program listens on its own loopback address alone, as those for debugging do.
COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    command: ["httpd", "-f", "-p", "127.0.0.1:80", "-h", "/www"]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname == host2]}, update_config: {monitor: 0s}}
"""
ASK: Final = """
import sys, urllib.request
print(urllib.request.urlopen(sys.argv[1] + "/cgi-bin/who", timeout=10).read().decode())
"""


@pytest.mark.timeout(300)
def test_port_forward_reaches_a_container_on_another_node(cluster: Cluster, tmp_path: Path) -> None:
    """The command prints where it listens, carries connections, and ends well when told to."""
    cluster.up(COMPOSE, "--timeout", "60s")
    here = cluster.lab.host(1)
    said = tmp_path / "said"
    command = [*DRAY, "port-forward", "shop/web", ":80", ":81"]
    with said.open("wb") as file:
        process = here.popen(command, stdout=file, stderr=file, environment=cluster.access)
    try:
        cluster.wait(lambda: said.read_text().count(" -> ") == 2, "it listens")
        first, second = [line.split()[0] for line in said.read_text().splitlines()]
        assert _asked(here, first).startswith("web-1 127.0.0.1")
        assert _asked(here, second) == ""
        cluster.wait(lambda: "port 81 of the container" in said.read_text(), "it says why")
    finally:
        process.terminate()
    assert process.wait(60.0) == 0


def _asked(host: Host, address: str) -> str:
    return host.exec([sys.executable, "-c", ASK, f"http://{address}"], check=False).stdout
