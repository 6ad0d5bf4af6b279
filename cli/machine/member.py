"""Looks what this machine is in a cluster that has issued its certificate."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

from dray.cli.daemons import load_part
from dray.cli.machine.layout import Layout
from dray.cli.machine.settings_files import unit_variables
from dray.cli.machine.store.members import holds_data
from dray.cli.machine.store.settings import known_as

__all__ = ["Member", "member_of"]


@dataclass(frozen=True, slots=True)
class Member:
    """This machine in its cluster; what is not known is empty.

    Attributes:
        name: Its name there.
        address: IP address at which the others reach it.
        docker_host: Socket of its Docker Engine.
        cluster_id: The cluster.
    """

    name: str = ""
    address: str = ""
    docker_host: str = ""
    cluster_id: str = ""


def member_of(layout: Layout) -> Member:
    """Return what the machine's node is; without one, what its etcd is, which may be restored.

    Nothing is known of a machine that `dray init` or `dray join` has not finished, nor to somebody
    who is not root.

    Raises:
        DrayError: A setting is wrong, or a file cannot be read.
    """
    if os.geteuid() != 0:
        return Member()
    is_finished = not (layout.settings / "unfinished").exists()  # as `Steps.begin` writes it
    if is_finished and layout.node_settings.is_file():
        settings: Any = load_part("dray.node.settings", "node").NodeSettings.load(
            [], unit_variables(layout.settings / "node.env"), default_file=layout.node_settings
        )
        files = settings.tls_files
        disk: Any = load_part("dray.node.agent.disk.data_folder", "node").Disk(settings.data_dir)
        is_ours = files is not None and files.cert == layout.identity.cert
        if is_ours and (config := disk.read_config()) is not None:
            record = config.record
            return Member(record.name, settings.advertise, settings.docker_host, record.cluster_id)
    return Member(*known_as(layout)) if holds_data(layout) else Member()
