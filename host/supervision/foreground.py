"""Runs this host's daemons under one foreground process, for `dray daemon` without systemd."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from typing import Final

from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.supervision.control import open_control_socket, serve_control_requests
from dray.host.supervision.daemons import DAEMON_STOP_ORDER, list_daemons
from dray.host.supervision.processes import try_lock_file
from dray.host.supervision.services import control_socket_path, has_systemd
from dray.host.supervision.supervisor import ProcessSupervisor

NOT_IN_CLUSTER_MESSAGE: Final = "this host is not in a cluster yet: `dray init` or `dray join`"


async def run_daemons(layout: HostLayout, report: Callable[[str], None]) -> None:
    """Run the configured daemons until cancelled, then stop them in order.

    Raises:
        FailedPrecondition: systemd or another `dray daemon` manages them.
    """
    lock = await asyncio.to_thread(_acquire_supervisor_lock, layout)
    daemons = list_daemons(layout)
    supervisor = ProcessSupervisor(daemons, layout.log_directory, report, random.Random())

    async def handle_request(request: str) -> str:
        verb, name, argument, *_ = (*request.split(" ", 2), "", "")
        if not any(daemon.name == name for daemon in daemons):
            return ""  # a daemon of a later release
        match verb:
            case "has" | "can-try":  # the previous release asks "has" before some requests
                return name
            case "try":
                return str(await supervisor.restart_on_trial(name, argument))
            case "start":
                await supervisor.start(name)
            case "stop":
                await supervisor.stop(name)
            case "restart":
                await supervisor.restart(name)
            case "failure":
                return await supervisor.describe_failure(name)
        return ""

    is_in_cluster = await asyncio.to_thread(lambda: any(daemon.is_enabled() for daemon in daemons))
    try:
        async with (
            open_control_socket(control_socket_path(layout)) as server,
            asyncio.TaskGroup() as group,
        ):
            if not is_in_cluster:  # only now, since the suggested commands look for the socket
                report(NOT_IN_CLUSTER_MESSAGE)
            group.create_task(supervisor.run_forever(), name="supervisor")
            group.create_task(serve_control_requests(server, handle_request), name="control")
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    finally:
        await supervisor.stop_all(first=DAEMON_STOP_ORDER)
        os.close(lock)


def _acquire_supervisor_lock(layout: HostLayout) -> int:
    """Check that nothing else manages the daemons; take the lock and return its descriptor."""
    if has_systemd(layout):
        raise FailedPrecondition(
            "systemd runs the daemons of this host", hint="systemctl status 'dray-*'"
        )
    try:
        layout.log_directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = try_lock_file(control_socket_path(layout).with_suffix(".lock"))
    except PermissionError as error:
        raise FailedPrecondition(
            f"{error.filename}: {error.strerror}", hint="run it as root"
        ) from None
    if lock is None:
        raise FailedPrecondition("another `dray daemon` already runs the daemons of this host")
    return lock
