"""Serves the shared dashboard on a node: `python -m dray.cli.web.hosted DESCRIPTOR`.

The node daemon passes it a listening socket, and its settings as a line of JSON on standard input,
again when they change. It writes one line when it is ready, and then one for each error. It exits
at the end of its input, or when it is idle.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import sys
from dataclasses import replace
from typing import Any, Final

import starlette

import dray
from dray.access.token import Token
from dray.addresses import parse_host_port
from dray.cli.web.cluster_login import ClusterGate
from dray.cli.web.serving import create_guarded_app, create_server
from dray.client import Client
from dray.clock import SystemClock
from dray.cluster.node_messages import WebServerConfig
from dray.utils.timeouts import cancel_and_wait

IDLE_TIMEOUT_S: Final = 600.0  # it exits after one to two of these without a request
_SETTINGS_BYTES_MAX: Final = 1 << 20
_ERROR_CHARS_MAX: Final = 4_000
_NOBODY: Final = 65_534


class _OneLineFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return super().format(record)[-_ERROR_CHARS_MAX:].replace("\n", " | ")


def main() -> None:
    """Serve on the inherited socket."""
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(_OneLineFormatter())
    logging.basicConfig(level=logging.ERROR, handlers=[handler])
    _drop_root()
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        asyncio.run(_serve(listener))


def _drop_root() -> None:
    """Become `nobody`, unless only root can read this installation, as in root's own directory."""
    if os.geteuid() != 0:
        return
    os.setgroups([])
    os.setgid(_NOBODY)
    os.seteuid(_NOBODY)
    paths = (str(module.__file__) for module in (os, starlette, dray))
    is_readable = all(os.access(path, os.R_OK, effective_ids=True) for path in paths)
    os.seteuid(0)
    if is_readable:
        os.setuid(_NOBODY)


async def _serve(listener: socket.socket) -> None:
    clock, lines = SystemClock(), asyncio.StreamReader(_SETTINGS_BYTES_MAX)
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(lines), sys.stdin
    )
    settings: dict[str, Any] = json.loads(await lines.readline())
    config = WebServerConfig(settings["host"], settings["key"], settings["has_provider"])

    def connect(token: str) -> Client:
        tls = Token.parse(config.key).create_tls_credentials(clock.unix_s())
        return Client(
            [parse_host_port(address) for address in settings["schedulers"]],
            tls=replace(tls, ca=settings["authorities"].encode()),  # the node follows CA rotations
            web_session=token,
        )

    async def follow_settings() -> None:
        while line := await lines.readline():
            settings.update(json.loads(line))
            gate.sessions.reconnect()
        server.should_exit = True

    async def exit_when_idle() -> None:
        state, is_active = server.server_state, True
        while is_active:
            request_count = state.total_requests
            await clock.sleep(IDLE_TIMEOUT_S)
            is_active = bool(state.tasks) or state.total_requests != request_count
        server.should_exit = True

    gate = ClusterGate(config, connect, clock)
    server = create_server(create_guarded_app(gate, gate.routes))
    server.config.load()
    tasks = [asyncio.create_task(follow_settings()), asyncio.create_task(exit_when_idle())]
    print("ready", flush=True)
    try:
        await server.serve([listener])
    finally:
        await cancel_and_wait(*tasks)
        await gate.sessions.close()


if __name__ == "__main__":
    main()
