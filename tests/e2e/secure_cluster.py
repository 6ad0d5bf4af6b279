"""A cluster as `dray init` and `dray join` make it: every link of it shows certificates.

The commands make it while `dray daemon` runs on every host. Then its daemons run by themselves,
with the settings and certificates that they have got, so that a fault can be done to each of them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from dray.cluster.ports import PEER_PORT, STORE_PORT
from dray.host.layout import HostLayout
from dray.host.supervision.daemons import list_daemons
from tests.e2e.cluster import Cluster, running
from tests.e2e.hosts import machines
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster, Member

__all__ = ["JoinedCluster", "formed_cluster", "joined_cluster_on"]

LAYOUT: Final = HostLayout()


class JoinedEtcd(EtcdCluster):
    """The etcd of managers, whose members have found each other when they joined."""

    def __init__(self, directory: Path, managers: Sequence[Host]) -> None:
        """Describe it; `start` starts it."""
        own = LAYOUT.etcd_tls_files
        shown = {"--cert": own.cert, "--key": own.key, "--cacert": own.ca}
        super().__init__(
            len(managers),
            directory,
            hosts=managers,
            client_scheme="https",
            client_args=[
                f"{flag}={managers[0].outside_path(file)}" for flag, file in shown.items()
            ],
        )

    def placed(self, hosts: Sequence[Host]) -> list[Member]:
        """Return a member for each host."""
        return [
            Member(
                index=index,
                name=host.name,
                endpoint=f"{host.address}:{STORE_PORT}",
                peer_url=f"https://{host.address}:{PEER_PORT}",
                data=LAYOUT.etcd_data_directory,
                host=host,
            )
            for index, host in enumerate(hosts)
        ]

    def command(self, member: Member) -> list[str]:
        """Return what starts a member: the same on all."""
        etcd, *_ = list_daemons(LAYOUT)
        return list(etcd.command)


class JoinedCluster(Cluster):
    """A cluster whose daemons find settings and certificates where the commands have put them."""

    def scheduler_flags(self, host: Host) -> tuple[str, ...]:
        """Return where a scheduler has its settings."""
        return "--config", str(LAYOUT.scheduler_settings_file)

    def node_flags(self, host: Host) -> tuple[str, ...]:
        """Return where a node daemon has its settings."""
        return "--config", str(LAYOUT.node_settings_file)

    @property
    def access(self) -> dict[str, str]:
        """The variables that let a command in as the first user."""
        return {"DRAY_HOST": self.all_api, "XDG_CONFIG_HOME": str(self.lab.directory)}


def formed_cluster(lab: Lab, managers: int) -> JoinedCluster:
    """Make a cluster of all hosts, the first of them managers; its daemons and etcd do not run."""
    with machines(lab) as made:
        made.form(managers, home=str(lab.directory))
    return JoinedCluster(lab, JoinedEtcd(lab.directory / "etcd", lab.hosts[:managers]))


@contextlib.contextmanager
def joined_cluster_on(lab: Lab, managers: int) -> Iterator[JoinedCluster]:
    """Make a cluster of all hosts, the first of them managers, and give it with its nodes ready."""
    cluster = formed_cluster(lab, managers)
    with cluster.etcd, running(cluster, lab.hosts[:managers], lab.hosts):
        yield cluster
