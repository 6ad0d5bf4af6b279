"""Implements the hooks that the OS packages run on upgrade and removal, beyond systemd calls.

`python -m dray.cli.machine.packaged restart` after an upgrade, and `stop` before removal, make
`dray daemon` restart or stop its daemons. `complete` adds what a node set up by an older release
lacks, and is idempotent.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

from dray.errors import DrayError
from dray.host.layout import Layout
from dray.host.supervision.daemons import daemons_of
from dray.host.supervision.services import ForegroundServices, detect_services

__all__ = ["main"]


async def control_daemons(verb: str, layout: Layout) -> None:
    """Restart or stop all daemons that the host has, except etcd."""
    services = ForegroundServices(layout)
    action = {"restart": services.restart, "stop": services.stop}[verb]
    for daemon in daemons_of(layout):
        if daemon.name != "etcd" and await asyncio.to_thread(daemon.settings.exists):
            await action(daemon.name)


async def complete(layout: Layout) -> None:
    """Start the Docker API service on a host that was set up without it."""
    if await asyncio.to_thread(layout.node_settings.exists):
        try:
            services = await asyncio.to_thread(detect_services, layout)
            await services.start("docker-api")
        except DrayError as error:  # everything else is there
            print(f"dray: {error}", file=sys.stderr)


def main(arguments: Sequence[str]) -> None:
    """Run the action that the only argument names."""
    (verb,), layout = arguments, Layout()
    asyncio.run(complete(layout) if verb == "complete" else control_daemons(verb, layout))
