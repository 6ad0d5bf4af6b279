"""Adapts the plugin's process to those who start it: Docker's CLI, systemd and cron."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import time
from collections.abc import Mapping
from typing import Final

_SIGNAL_DELAY_S: Final = 0.2  # by then, a signal to the whole group has ended the watcher
_BOOT_TIMEOUT_S: Final = 75.0  # systemd gives a unit's command 90 s
_POLL_INTERVAL_S: Final = 1.0


def find_config_variables(docker_config: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that lead to the user's logins, which a unit without HOME needs.

    HOME itself stays unset, because a Compose file may refer to it.
    """
    variables = {}
    if not environment.get("HOME"):
        home = os.path.expanduser("~")
        defaults = {"XDG_CONFIG_HOME": f"{home}/.config", "DOCKER_CONFIG": f"{home}/.docker"}
        variables = {name: path for name, path in defaults.items() if not environment.get(name)}
    # cron's PATH may lack the `docker` that a job has called by its path; builds and `exec` run it.
    docker = environment.get("DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND", "")
    path = environment.get("PATH", os.defpath)
    if os.path.isabs(docker) and not shutil.which("docker", path=path):
        variables["PATH"] = f"{path}:{os.path.dirname(docker)}"
    return variables | ({"DOCKER_CONFIG": docker_config} if docker_config else {})


def forward_termination(environment: Mapping[str, str]) -> None:
    """Send this process SIGTERM when Docker's CLI is told to end. Call it before any thread starts.

    The CLI passes no signal on, but closes a socket. A child watches that. A signal to the whole
    group or unit ends the child, so this process never gets a second one, which would abort it.
    """
    address, parent = environment.get("DOCKER_CLI_PLUGIN_SOCKET", ""), os.getpid()
    if not address or os.fork():
        return
    try:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.closerange(0, 256)  # or a reader of the command's output would wait for this child
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(f"\0{address[1:]}" if address.startswith("@") else address)
            with contextlib.suppress(ConnectionResetError):  # that closes it too
                connection.recv(1)
        time.sleep(_SIGNAL_DELAY_S)
        if os.getppid() == parent:
            os.kill(parent, signal.SIGTERM)
    finally:
        os._exit(0)


def wait_for_node(node_id: str, context: str, environment: Mapping[str, str]) -> None:
    """Wait a while for a node that has just booted: no unit is ordered after dray's daemons."""
    import asyncio

    from dray.contexts.connection import open_connection
    from dray.contexts.settings import ConnectionSettings
    from dray.errors import DeadlineExceeded, DrayError, Unavailable
    from dray.model import NodeCondition
    from dray.utils.polling import poll_blocking

    async def is_starting() -> bool:
        settings = ConnectionSettings.load({"context": context or None}, environment)
        async with open_connection(settings) as client:
            nodes = (await client.list_nodes()).nodes
        return any(
            node.record.node_id == node_id and node.condition is not NodeCondition.READY
            for node in nodes
        )

    for _ in poll_blocking(_POLL_INTERVAL_S, _BOOT_TIMEOUT_S):
        try:
            if not asyncio.run(is_starting()):
                return
        except Unavailable, DeadlineExceeded:  # the managers are still starting
            continue
        except DrayError:  # the command reports what concerns it
            return
