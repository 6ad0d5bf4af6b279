"""Rejoins this node to its cluster after the cluster has switched to mTLS certificates.

It runs `dray join`, which restarts this daemon. So the command runs outside the daemon: under
systemd as its own unit, because stopping a unit kills everything in it.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
from pathlib import Path
from typing import Final

from dray.cluster.node_messages import Rejoin
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.utils.atomic_files import write_file
from dray.utils.programs import run_program, start_program

__all__ = ["build_join_command", "rejoin"]

JOIN_TIMEOUT: Final = "10m"  # for the scheduler there: a large cluster is copied first
START_TIMEOUT_S: Final = 30.0
_SYSTEMD_RUNTIME_DIRECTORY: Final = Path("/run/systemd/system")


def build_join_command(message: Rejoin, token: Path, *, has_systemd: bool) -> tuple[str, ...]:
    """Return the join command; it reads the token from a file, never from an argument."""
    join = (sys.executable, "-P", "-m", "dray.cli", "join", str(message.scheduler), "--token", "-")
    join += ("--wait", JOIN_TIMEOUT, *(("--manager",) if message.is_manager else ()))
    if not has_systemd:
        return join
    # `exec`: once it returns, the file is open and can go.
    unit = ("--quiet", "--collect", "--service-type=exec", "--description=dray join")
    return ("systemd-run", *unit, f"--property=StandardInput=file:{token}", *join)


async def rejoin(message: Rejoin, *, run_dir: Path, log: Logger) -> None:
    """Start the join, and log whether that worked."""
    try:
        await asyncio.to_thread(_start_join, message, run_dir / "join.token")
    except (OSError, DrayError) as error:
        log.error("this node cannot rejoin its cluster", error=str(error))
    else:
        log.info("the cluster now uses certificates: rejoining it", address=str(message.scheduler))


def _start_join(message: Rejoin, token: Path) -> None:
    has_systemd = _SYSTEMD_RUNTIME_DIRECTORY.is_dir() and shutil.which("systemd-run") is not None
    argv = build_join_command(message, token, has_systemd=has_systemd)
    token.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(token, f"{message.token}\n".encode(), is_lasting=False)
    try:
        if has_systemd:
            run_program(argv, timeout_s=START_TIMEOUT_S, stdout=None, stderr=None, check=True)
        else:
            with token.open("rb") as token_file:
                start_program(argv, stdin=token_file, start_new_session=True)
    finally:
        token.unlink()
