"""Reads this host's membership in a cluster, or in one that `dray secure` has yet to migrate."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from dray.addresses import HostPort
from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.settings_files import (
    read_node_settings,
    read_scheduler_settings,
)
from dray.host.store.members import has_etcd_data
from dray.host.store.settings import read_member_name_and_address
from dray.node.agent.disk.data_directory import DataDirectory
from dray.utils.environment_file import read_environment_file

if TYPE_CHECKING:
    from dray.scheduler.settings import SchedulerSettings


@dataclass(frozen=True, slots=True)
class ClusterMembership:
    """This host's identity in its cluster; unknown fields are empty.

    Attributes:
        name: The node's name.
        address: Its advertise address.
        docker_host: Its Docker Engine's socket.
    """

    name: str = ""
    address: str = ""
    docker_host: str = ""
    cluster_id: str = ""


def read_cluster_membership(layout: HostLayout) -> ClusterMembership:
    """Return the local node's identity, or else that of the local etcd, as after a restore.

    Nothing is known if `dray init` or `dray join` has not finished, or the caller is not root.

    Raises:
        DrayError: A setting is wrong, or a file cannot be read.
    """
    if os.geteuid() != 0:
        return ClusterMembership()
    if not layout.setup_marker_file.exists() and layout.node_settings_file.is_file():
        settings = read_node_settings(layout)
        files = settings.tls_files
        disk = DataDirectory(settings.data_dir)
        is_cluster_issued = files is not None and files.cert == layout.node_tls_files.cert
        if is_cluster_issued and (config := disk.read_config()) is not None:
            record = config.record
            return ClusterMembership(
                record.name, settings.advertise, settings.docker_host, record.cluster_id
            )
    if not has_etcd_data(layout):
        return ClusterMembership()
    return ClusterMembership(*read_member_name_and_address(layout))


@dataclass(frozen=True, slots=True)
class LegacyNode:
    """This host's node in a cluster with an external etcd.

    Attributes:
        docker_host: Its Docker Engine's socket.
        schedulers: The schedulers that it knows.
    """

    name: str
    advertise_address: str
    docker_host: str
    schedulers: tuple[HostPort, ...]
    data_directory: Path


def read_legacy_node(layout: HostLayout) -> LegacyNode | None:
    """Return this host's node; None: it has none, or the cluster issued its certificate.

    Raises:
        DrayError: A setting is wrong, or a file cannot be read.
    """
    variables = read_environment_file(layout.settings_directory / "node.env")
    if not any(name.startswith("DRAY_NODE_SCHEDULER") for name in variables) and not (
        layout.node_settings_file.is_file()
    ):
        return None
    settings = read_node_settings(layout)
    files = settings.tls_files
    unfinished = layout.setup_marker_file
    is_interrupted = unfinished.is_file() and unfinished.read_text() == "dray secure\n"
    if files is not None and files.cert == layout.node_tls_files.cert and not is_interrupted:
        return None
    disk = DataDirectory(settings.data_dir)
    config = disk.read_config()
    if config is None:  # it never joined anything
        return None
    return LegacyNode(
        config.record.name,
        settings.advertise,
        settings.docker_host,
        tuple(dict.fromkeys((*settings.scheduler, *config.schedulers))),
        settings.data_dir,
    )


def read_legacy_scheduler(layout: HostLayout) -> SchedulerSettings:
    """Return the settings of this host's scheduler (`SchedulerSettings`).

    Raises:
        FailedPrecondition: It has none.
        DrayError: A setting is wrong.
    """
    variables = read_environment_file(layout.settings_directory / "scheduler.env")
    if not variables and not layout.scheduler_settings_file.is_file():
        raise FailedPrecondition(
            "there is no scheduler on this host", hint="run it on a host that has a scheduler"
        )
    return read_scheduler_settings(layout)


def check_can_migrate(
    legacy_node: LegacyNode, layout: HostLayout, host: HostPort | None = None
) -> None:
    """Refuse a host whose node cannot migrate to the cluster with certificates.

    Args:
        host: Scheduler of the cluster that it is to join.

    Raises:
        FailedPrecondition: The message says why.
    """
    if host is not None and host.host not in {
        scheduler.host for scheduler in legacy_node.schedulers
    }:
        raise FailedPrecondition(
            f"this host belongs to a cluster, and {host.host} is not one of its schedulers",
            hint=(
                "use the address by which this host knows the scheduler, or leave the "
                "cluster first: dray leave"
            ),
        )
    if legacy_node.data_directory != layout.node_data_directory:
        raise FailedPrecondition(
            f"the node's files are in {legacy_node.data_directory}",
            hint=f"stop it, move them to {layout.node_data_directory}, and start it there first",
        )
