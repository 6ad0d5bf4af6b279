"""Lists a host's daemons with their settings files and command lines."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

from dray.cluster.docker_sockets import ALL_CALLS, QUESTIONS
from dray.host.layout import Layout
from dray.host.processes import DRAY

__all__ = ["Daemon", "daemons_of"]


@dataclass(frozen=True, slots=True)
class Daemon:
    """A daemon that a host may run.

    Attributes:
        name: Its name in messages and in `Services`.
        settings: Its settings file; a host runs the daemon if the file exists.
        command: Its command line.
        sockets: For socket activation: the first connection starts the daemon, which gets them
            through `--listeners`, and they outlive it. Empty if it always runs.
        stop_limit_s: From SIGTERM to SIGKILL, as in its systemd unit.
    """

    name: str
    settings: Path
    command: tuple[str, ...]
    sockets: tuple[Path, ...] = ()
    stop_timeout_s: float = 90.0


def daemons_of(layout: Layout) -> tuple[Daemon, ...]:
    """Return all daemons that a host may run, in start order."""
    store = layout.store_settings
    start = (sys.executable, "-P", "-m", "dray.cli.machine.store.start", str(store))
    etcd = Daemon("etcd", store, start, stop_timeout_s=10.0)
    settings = layout.node_settings
    api = Daemon(
        "docker-api",
        settings,
        (*DRAY, "docker-api", "--config", str(settings)),
        tuple(layout.root / "run/dray" / name for name in (ALL_CALLS, QUESTIONS)),
    )
    return (
        etcd,
        _dray_daemon("scheduler", layout.scheduler_settings),
        api,
        _dray_daemon("node", settings),
    )


def _dray_daemon(name: str, settings: Path) -> Daemon:
    return Daemon(name, settings, (*DRAY, name, "run", "--config", str(settings)))
