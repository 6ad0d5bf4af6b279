"""Lists a host's daemons with their settings files and command lines."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Final

from dray.cluster.docker_sockets import ALL_CALLS, QUESTIONS
from dray.host.layout import HostLayout
from dray.host.supervision.processes import DRAY

# The node reports its shutdown to the next leader, which stores it in etcd.
DAEMON_STOP_ORDER: Final = ("docker-api", "scheduler", "node", "etcd")


@dataclass(frozen=True, slots=True)
class Program:
    """A command that a supervisor keeps running.

    Attributes:
        name: Its name in messages, in its log's file name and in `ServiceManager`.
        activation_sockets: The first connection to one of these starts the program, which gets them
            through `--listeners`, and they outlive it. Empty if it always runs.
        stop_timeout_s: From SIGTERM to SIGKILL, as in a systemd unit.
        readiness_probe: Polled after each start until it succeeds. A program with a probe must
            become ready: any other outcome of a start is fatal for the supervisor.
        ready_timeout_s: Counts only idle time, so that a slow host does not time out.
    """

    name: str
    command: tuple[str, ...]
    _: KW_ONLY
    activation_sockets: tuple[Path, ...] = ()
    stop_timeout_s: float = 90.0
    readiness_probe: Callable[[], Awaitable[bool]] | None = None
    ready_timeout_s: float = 30.0

    def is_enabled(self) -> bool:
        """Return whether it should run. Overrides may read the disk."""
        return True

    def resolve_command(self) -> tuple[str, ...]:
        """Return the command line for its next start. Overrides may read the disk."""
        return self.command


@dataclass(frozen=True, slots=True)
class Daemon(Program):
    """A Python program that a host runs if its settings file exists.

    Attributes:
        current_python: The Python of the host's current release; it exists only with a bundle.
    """

    settings_file: Path
    current_python: Path

    def is_enabled(self) -> bool:
        """Return whether its settings file exists."""
        return self.settings_file.exists()

    def resolve_command(self) -> tuple[str, ...]:
        """Start from the current release if there is one, whichever release this process is."""
        python = str(self.current_python) if self.current_python.exists() else self.command[0]
        return (python, *self.command[1:])


def list_daemons(layout: HostLayout) -> tuple[Daemon, ...]:
    """Return all daemons that a host may run, in start order."""
    python = layout.current_release_link / "bin/python"
    store = layout.etcd_settings_file
    start = (sys.executable, "-P", "-m", "dray.cli.machine.store.start", str(store))
    etcd = Daemon("etcd", start, store, python, stop_timeout_s=10.0)
    settings = layout.node_settings_file
    api = Daemon(
        "docker-api",
        (*DRAY, "docker-api", "--config", str(settings)),
        settings,
        python,
        activation_sockets=tuple(
            layout.root / "run/dray" / name for name in (ALL_CALLS, QUESTIONS)
        ),
    )
    return (
        etcd,
        _define_dray_daemon("scheduler", layout.scheduler_settings_file, python),
        api,
        _define_dray_daemon("node", settings, python),
    )


def _define_dray_daemon(name: str, settings: Path, python: Path) -> Daemon:
    return Daemon(name, (*DRAY, name, "run", "--config", str(settings)), settings, python)
