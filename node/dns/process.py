"""Spawns the DNS server process and passes it its sockets.

By default it is a child of the daemon, which kills it on stop. A server that must outlive the
daemon (`handover`) daemonizes itself. Under systemd it also gets its own scope, because stopping a
unit kills everything in its control group.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import sys
from collections.abc import AsyncIterator
from typing import Final

from dray.errors import Unavailable
from dray.node.dns.handover import HandoverPaths
from dray.node.dns.sockets import BoundSockets
from dray.node.system.systemd import wrap_in_systemd_scope
from dray.utils.processes import start_process, stop_process

__all__ = ["spawn_server_process"]

SYSTEMD_SCOPE_DESCRIPTION: Final = "dray DNS server; keeps running while the node daemon restarts"


@contextlib.asynccontextmanager
async def spawn_server_process(
    bound: BoundSockets, staying: HandoverPaths | None
) -> AsyncIterator[tuple[asyncio.subprocess.Process | None, socket.socket]]:
    """Yield the server process (None if it daemonizes) and our end of the control socket.

    Raises:
        Unavailable: It cannot be started.
    """
    daemon_end, server_end = socket.socketpair()
    with daemon_end, server_end:
        daemon_end.setblocking(False)
        arguments = {
            "parent": os.getpid(),
            "control": server_end.fileno(),
            "udp": [sock.fileno() for sock in bound.udp],
            "tcp": [sock.fileno() for sock in bound.tcp],
            "staying": None
            if staying is None
            else [str(staying.socket_path), str(staying.clients_dir)],
        }
        command = (sys.executable, "-P", "-m", "dray.node.dns.child", json.dumps(arguments))
        inherited_fds = (server_end.fileno(), *arguments["udp"], *arguments["tcp"])  # type: ignore[misc]
        if staying is not None:
            await _start_detached(command, inherited_fds)
            server_end.close()
            yield None, daemon_end
            return
        process = await _start_process(command, inherited_fds)
        server_end.close()
        try:
            yield process, daemon_end
        finally:
            await stop_process(process)


async def _start_detached(command: tuple[str, ...], inherited_fds: tuple[int, ...]) -> None:
    """Start a server that goes into the background, and wait until it has."""
    scoped_command = await asyncio.to_thread(
        wrap_in_systemd_scope, command, "dray-names", SYSTEMD_SCOPE_DESCRIPTION
    )
    for candidate in dict.fromkeys((scoped_command, command)):  # unscoped if systemd refuses
        process = await _start_process(candidate, inherited_fds)
        if await process.wait() == 0:
            return
    raise Unavailable(f"the DNS server failed to start: exit status {process.returncode}")


async def _start_process(
    command: tuple[str, ...], inherited_fds: tuple[int, ...]
) -> asyncio.subprocess.Process:
    try:
        return await start_process(command, pass_fds=inherited_fds)
    except OSError as error:
        raise Unavailable(f"the DNS server failed to start: {error.strerror}") from error
