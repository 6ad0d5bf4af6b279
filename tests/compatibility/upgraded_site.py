"""Runs a site with mounted files on a cluster of an earlier commit, and upgrades that cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.compatibility.mixed_cluster import OLD_PACKAGES, MixedCluster, list_running, unpack
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

FIRST: Final = "3e6b784"
COMMITS: Final = (FIRST, "6a298c4b", "8a848b55", "8eed1854", "70e288b2", "85678aa7", "df158fcf")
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
    """A deployed checkout, and its cluster of one host."""

    cluster: MixedCluster
    checkout: Path

    def try_up(self) -> tuple[int, str, str]:
        """Deploy the checkout with the command of the release that is set."""
        file = str(self.checkout / "compose.yaml")
        return self.cluster.try_dray("up", "-f", file, "--timeout", "80s")

    def upgrade(self) -> None:
        """Replace the scheduler and then the node by this release."""
        cluster, host = self.cluster, self.cluster.lab.host(1)
        cluster.programs = {}
        for daemons, start in (
            (cluster.schedulers, cluster.start_scheduler),
            (cluster.nodes, cluster.start_node),
        ):
            daemons[1].kill()
            start(host)
            cluster.wait_ready(1)

    def check_up_replaces_nothing(self, before: dict[str, str]) -> None:
        """Deploy the checkout, and compare the running containers with earlier ones."""
        status, out, err = self.try_up()
        assert status == 0, out + err
        assert list_running(self.cluster.lab) == before, out + err


@contextmanager
def deploy_site(commit: str, lab_factory: LabFactory, directory: Path) -> Iterator[Site]:
    """Give a site that the programs of a commit have deployed, and run."""
    # The network of the first commit never becomes ready with iproute2 6.4.
    lab = lab_factory(1, releases=("bookworm",)) if commit == FIRST else lab_factory(1)
    (host,) = lab.hosts
    programs = unpack(commit, directory / "programs", OLD_PACKAGES if commit == FIRST else ())
    checkout = directory / "site"
    (checkout / "pages").mkdir(parents=True)
    (checkout / "compose.yaml").write_text(_COMPOSE)
    for name in _FILES:
        (checkout / name).write_text("good")
    (checkout / "tls.key").chmod(0o600)
    with EtcdCluster(1, directory / "etcd", hosts=[host]) as etcd:
        cluster = MixedCluster(lab, etcd, programs, "cli" if commit == FIRST else "dray.cli")
        try:
            cluster.init(host)
            cluster.start_scheduler(host)
            cluster.start_node(host)
            cluster.wait_ready(1)
            site = Site(cluster, checkout)
            status, out, err = site.try_up()
            assert status == 0, out + err
            yield site
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()
