"""Runs a site with mounted files on a cluster of an earlier commit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.compatibility.mixed_cluster import FIRST, MixedCluster, list_running, run_commit
from tests.lab.fixtures import LabFactory

_COMPOSE: Final = """
name: site
services:
  proxy:
    image: dray-test/busybox:1
    init: true
    restart: always
    command: [sh, -c, 'grep -q good /etc/proxy.conf && exec sleep 9999']
    volumes: ["./proxy.conf:/etc/proxy.conf:ro"]
  app:
    image: dray-test/web:1
    stop_grace_period: 1s
    configs: [settings]
    secrets: [password]
    volumes: ["./tls.key:/tls.key:ro", "./pages:/pages:ro"]
configs: {settings: {file: settings.ini}}
secrets: {password: {file: password}}
"""
_FILES: Final = ("proxy.conf", "settings.ini", "password", "tls.key", "pages/index.html")


@dataclass
class Site:
    """A deployed checkout, and its cluster."""

    cluster: MixedCluster
    checkout: Path

    def try_up(self) -> tuple[int, str, str]:
        """Deploy the checkout with the command of the release that is set."""
        file = str(self.checkout / "compose.yaml")
        return self.cluster.try_dray("up", "-f", file, "--timeout", "80s")

    def check_up_replaces_nothing(self, before: dict[str, str]) -> None:
        """Deploy the checkout, and compare the running containers with earlier ones."""
        status, out, err = self.try_up()
        assert status == 0, out + err
        assert list_running(self.cluster.lab) == before, out + err


@contextmanager
def deploy_site(
    commit: str, lab_factory: LabFactory, directory: Path, hosts: int = 1
) -> Iterator[Site]:
    """Yield a site that the programs of a commit run on the first host; no other has joined."""
    # The network of the first commit never becomes ready with iproute2 6.4.
    lab = lab_factory(hosts, releases=("bookworm",) * hosts if commit == FIRST else ())
    checkout = directory / "site"
    (checkout / "pages").mkdir(parents=True)
    (checkout / "compose.yaml").write_text(_COMPOSE)
    for name in _FILES:
        (checkout / name).write_text("good")
    (checkout / "tls.key").chmod(0o600)
    with run_commit(commit, lab, directory, nodes=1) as cluster:
        site = Site(cluster, checkout)
        status, out, err = site.try_up()
        assert status == 0, out + err
        yield site
