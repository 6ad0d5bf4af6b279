"""Starts the server of the node's health URL, and gives it the daemon's verdict."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from pathlib import Path

from dray.errors import FailedPrecondition, Unavailable
from dray.node.features.ingress import health_server
from dray.node.system.files import lock_directory, make_directory, read_file
from dray.node.system.systemd import start_detached
from dray.utils.atomic_files import write_file


def update_health_url(directory: Path, port: int, *, is_passing: bool | None) -> bool:
    """Make the URL respond on a port (0: on none), and return whether it passes. Blocks.

    Args:
        directory: On a tmpfs, so that no verdict outlasts a boot.
        is_passing: None keeps the previous daemon's verdict, and fails without one.

    Raises:
        DrayError: The server cannot be started.
    """
    path = directory / health_server.VERDICT_FILE
    if not port:
        path.unlink(missing_ok=True)
        return False
    make_directory(directory / str(port))
    written = read_file(path)
    if is_passing is None:
        is_passing = False
        with contextlib.suppress(ValueError, KeyError, TypeError):  # a damaged file counts as none
            is_passing = bool(written and json.loads(written)["is_passing"])
    if (verdict := json.dumps({"port": port, "is_passing": is_passing}).encode()) != written:
        write_file(path, verdict, is_lasting=False)
    try:
        os.close(lock_directory(directory / str(port)))
    except FailedPrecondition:  # a running server holds the lock
        return is_passing
    try:
        health_server.open_listener(port).close()
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise FailedPrecondition(f"cannot listen on port {port}: {reason}") from error
    command = (sys.executable, "-P", "-m", health_server.__name__, str(directory), str(port))
    if not start_detached(command, "dray-health", "dray health URL for load balancers"):
        raise Unavailable("its server has failed to start")
    return is_passing
