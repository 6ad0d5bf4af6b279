"""The daemons of a machine: which settings each needs, and what starts it."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

from dray.cli.machine.layout import Layout
from dray.cli.processes import DRAY
from dray.docker_sockets import ALL_CALLS, QUESTIONS

__all__ = ["Daemon", "daemons_of"]


@dataclass(frozen=True, slots=True)
class Daemon:
    """A daemon that a machine may have.

    Attributes:
        name: What people and `Services` call it.
        settings: Its file; a machine that has the file has the daemon.
        command: Its command line.
        sockets: Where others connect to it: it is started by the first who does, and given them by
            `--listeners`. They stay when it ends. Empty: it always runs.
        stop_limit_s: From SIGTERM to SIGKILL, as in its systemd unit.
    """

    name: str
    settings: Path
    command: tuple[str, ...]
    sockets: tuple[Path, ...] = ()
    stop_limit_s: float = 90.0


def daemons_of(layout: Layout) -> tuple[Daemon, ...]:
    """Return all that a machine may have, in the order of their start."""
    store = layout.store_settings
    start = (sys.executable, "-P", "-m", "dray.cli.machine.store.start", str(store))
    etcd = Daemon("etcd", store, start, stop_limit_s=10.0)
    settings = layout.node_settings
    api = Daemon(
        "docker-api",
        settings,
        (*DRAY, "docker-api", "--config", str(settings)),
        tuple(layout.root / "run/dray" / name for name in (ALL_CALLS, QUESTIONS)),
    )
    return etcd, _own("scheduler", layout.scheduler_settings), api, _own("node", settings)


def _own(name: str, settings: Path) -> Daemon:
    return Daemon(name, settings, (*DRAY, name, "run", "--config", str(settings)))
