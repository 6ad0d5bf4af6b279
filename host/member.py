"""Reads this host's name, address and cluster id, if it has a cluster-issued certificate."""

from __future__ import annotations

import os
from dataclasses import dataclass

from dray.host.layout import HostLayout
from dray.host.settings_files import read_environment_file
from dray.host.store.members import has_etcd_data
from dray.host.store.settings import read_member_name_and_address
from dray.node.agent.disk.data_directory import DataDirectory

__all__ = ["ClusterMembership", "read_cluster_membership"]


@dataclass(frozen=True, slots=True)
class ClusterMembership:
    """This host's identity in its cluster; unknown fields are empty.

    Attributes:
        name: The node's name.
        address: Its advertise address.
        docker_host: Its Docker Engine's socket.
        cluster_id: The cluster's id.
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
    is_finished = not (
        layout.settings_directory / "unfinished"
    ).exists()  # as `SetupSteps` writes it
    if is_finished and layout.node_settings_file.is_file():
        from dray.node.settings import NodeSettings

        settings = NodeSettings.load(
            [],
            read_environment_file(layout.settings_directory / "node.env"),
            default_file=layout.node_settings_file,
        )
        files = settings.tls_files
        disk = DataDirectory(settings.data_dir)
        is_cluster_issued = files is not None and files.cert == layout.node_tls_files.cert
        if is_cluster_issued and (config := disk.read_config()) is not None:
            record = config.record
            return ClusterMembership(
                record.name, settings.advertise, settings.docker_host, record.cluster_id
            )
    return (
        ClusterMembership(*read_member_name_and_address(layout))
        if has_etcd_data(layout)
        else ClusterMembership()
    )
