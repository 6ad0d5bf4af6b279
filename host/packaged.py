"""Implements the hooks that the OS packages run on upgrade and removal, beyond systemd calls.

`python -m dray.cli.machine.packaged restart` after an upgrade, and `stop` before removal, make
`dray daemon` restart or stop its daemons. `start_missing_docker_api` adds what a node set up by an
older release lacks, and is idempotent.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

from dray.errors import DrayError
from dray.host.layout import HostLayout
from dray.host.supervision.daemons import list_daemons
from dray.host.supervision.services import ForegroundServiceManager, detect_service_manager

__all__ = ["main"]


async def restart_or_stop_daemons(verb: str, layout: HostLayout) -> None:
    """Restart or stop all daemons that the host has, except etcd."""
    services = ForegroundServiceManager(layout)
    action = {"restart": services.restart, "stop": services.stop}[verb]
    for daemon in list_daemons(layout):
        if daemon.name != "etcd" and await asyncio.to_thread(daemon.settings_file.exists):
            await action(daemon.name)


async def start_missing_docker_api(layout: HostLayout) -> None:
    """Start the Docker API service on a host that was set up without it."""
    if await asyncio.to_thread(layout.node_settings_file.exists):
        try:
            services = await asyncio.to_thread(detect_service_manager, layout)
            await services.start("docker-api")
        except DrayError as error:  # everything else is there
            print(f"dray: {error}", file=sys.stderr)


def main(arguments: Sequence[str]) -> None:
    """Run the action that the only argument names."""
    (verb,), layout = arguments, HostLayout()
    asyncio.run(
        start_missing_docker_api(layout)
        if verb == "complete"
        else restart_or_stop_daemons(verb, layout)
    )
