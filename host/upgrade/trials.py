"""Starts a daemon once from another release, under systemd or under `dray daemon`.

Nothing durable changes: the daemon's next start, after a crash or a reboot, uses the host's current
release again.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final, Protocol

from dray.errors import FailedPrecondition
from dray.host.core.units import render_trial_drop_in
from dray.host.layout import HostLayout
from dray.host.processes import LOG_TAIL_LINES, read_log_tail
from dray.host.supervision.control import send_control_request
from dray.host.supervision.services import (
    CommandRunner,
    SystemdServiceManager,
    control_socket_path,
    has_systemd,
    run_command,
)
from dray.utils.atomic_files import write_file

__all__ = ["SupervisorTrials", "SystemdTrials", "Trials", "detect_trials"]

_BY_HAND: Final = "upgrade this host by hand: docs/guides/upgrade.md"


class Trials(Protocol):
    """Trial starts of "node" and "scheduler". All methods may raise `DrayError`."""

    async def check(self, name: str) -> None:
        """Raise FailedPrecondition unless the daemon can be started on trial."""

    async def start(self, name: str, python: Path) -> int:
        """Restart a daemon with another Python; return its process id, or 0 if it has exited."""

    async def reset(self, name: str) -> None:
        """Remove what an interrupted `start` has left."""

    async def read_log(self, name: str, pid: int) -> str:
        """Return the last lines that a process of the daemon has logged."""


class SystemdTrials:
    """Overrides a unit's command with a drop-in in /run, which exists only during the restart."""

    def __init__(self, layout: HostLayout, call: CommandRunner = run_command) -> None:
        """Use `call` to run systemd's commands."""
        self._root = layout.root
        self._call = call
        self._services = SystemdServiceManager(layout, call)

    async def check(self, name: str) -> None:
        """Refuse a unit whose command dray did not write."""
        await asyncio.to_thread(self._render, name, Path("/"))

    async def start(self, name: str, python: Path) -> int:
        """Restart a unit with another Python; return its process id, or 0 if it has exited."""
        try:
            await asyncio.to_thread(self._write_drop_in, name, python)
            await self._reload()
            await self._services.restart(name)
            _, output = await self._call(
                "systemctl", "show", "--property=MainPID", "--value", f"dray-{name}.service"
            )
        finally:
            await self.reset(name)
        return int(output) if output.isdecimal() else 0

    async def reset(self, name: str) -> None:
        """Remove the drop-in; the running process is not affected."""
        await asyncio.to_thread(self._drop_in(name).unlink, missing_ok=True)
        await self._reload()

    async def read_log(self, name: str, pid: int) -> str:
        """Return the end of a process's journal, or of the unit's if it had none."""
        options = ("--quiet", "--no-pager", "--boot", "--output=cat", f"--lines={LOG_TAIL_LINES}")
        unit = f"dray-{name}.service"
        matches = (f"_SYSTEMD_UNIT={unit}", f"_PID={pid}") if pid else (f"--unit={unit}",)
        status, lines = await self._call("journalctl", *options, *matches)
        return "" if status else lines

    def _drop_in(self, name: str) -> Path:
        return self._root / f"run/systemd/system/dray-{name}.service.d/zz-trial.conf"

    def _write_drop_in(self, name: str, python: Path) -> None:
        file = self._drop_in(name)
        file.parent.mkdir(exist_ok=True)
        write_file(file, self._render(name, python).encode(), 0o644, is_lasting=False)

    def _render(self, name: str, python: Path) -> str:
        unit = self._root / f"etc/systemd/system/dray-{name}.service"
        for file in unit.with_suffix(".service.d").glob("*.conf"):
            if "\nExecStart=" in file.read_text("utf-8", "replace"):
                raise FailedPrecondition(f"{file} replaces the daemon's command", hint=_BY_HAND)
        installed = unit.read_text("utf-8", "replace") if unit.is_file() else ""
        if not (text := render_trial_drop_in(installed, str(python))):
            raise FailedPrecondition(f"{unit} is missing, or dray did not write it", hint=_BY_HAND)
        return text

    async def _reload(self) -> None:
        status, output = await self._call("systemctl", "daemon-reload")
        if status:
            raise FailedPrecondition(f"systemctl daemon-reload: {output}")


class SupervisorTrials:
    """Asks `dray daemon`, which keeps the other command in memory for one start."""

    def __init__(self, layout: HostLayout) -> None:
        """Use the host's control socket and logs."""
        self._socket = control_socket_path(layout)
        self._log_directory = layout.log_directory

    async def check(self, name: str) -> None:
        """Refuse unless a `dray daemon` runs that knows trials."""
        response = await send_control_request(self._socket, f"can-try {name}")
        if response is None:
            raise FailedPrecondition(
                "neither systemd nor `dray daemon` runs this host's daemons", hint=_BY_HAND
            )
        if not response:
            raise FailedPrecondition(
                "the `dray run` or `dray daemon` of an earlier release runs here, and starts only "
                "its own Python",
                hint="stop it, run `dray install --activate --force` from the bundle, and start "
                "`dray daemon` at once",
            )

    async def start(self, name: str, python: Path) -> int:
        """Restart a daemon with another Python; return its process id, or 0 if it has exited."""
        response = await send_control_request(self._socket, f"try {name} {python}") or ""
        return int(response) if response.isdecimal() else 0

    async def reset(self, name: str) -> None:
        """Do nothing: a start leaves nothing."""

    async def read_log(self, name: str, pid: int) -> str:
        """Return the end of the daemon's log, which all its processes share."""
        return "\n".join(
            await asyncio.to_thread(read_log_tail, self._log_directory / f"{name}.log")
        )


def detect_trials(layout: HostLayout) -> Trials:
    """Return the trials of whatever runs this host's daemons. Blocks."""
    return SystemdTrials(layout) if has_systemd(layout) else SupervisorTrials(layout)
