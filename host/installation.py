"""Switches this host to an installed release: the links, the systemd units and the daemons."""

from __future__ import annotations

import asyncio

from dray.host.layout import HostLayout
from dray.host.releases import activate_release, link_command
from dray.host.supervision.services import detect_service_manager
from dray.utils import strict_path


def is_node(layout: HostLayout) -> bool:
    """Return whether this host has the settings of a daemon. Blocks."""
    files = (layout.node_settings_file, layout.scheduler_settings_file, layout.etcd_settings_file)
    return any(strict_path.exists(file) for file in files)


async def switch_release(layout: HostLayout, version: str) -> None:
    """Make `dray` and the next start of each daemon use an installed release. Idempotent.

    Raises:
        DrayError: It cannot be activated, or systemd refuses.
    """
    await asyncio.to_thread(activate_release, layout, version)
    await asyncio.to_thread(link_command, layout)
    services = await asyncio.to_thread(detect_service_manager, layout)
    await services.update_definitions()


async def restart_daemons(layout: HostLayout) -> None:
    """Restart dray's daemons on this host. Containers and etcd keep running.

    Raises:
        DrayError: A daemon cannot be restarted.
    """
    services = await asyncio.to_thread(detect_service_manager, layout)
    for name in ("scheduler", "docker-api", "node"):
        await services.restart_if_running(name)
