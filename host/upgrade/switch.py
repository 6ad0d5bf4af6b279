"""Tries a release on this host's daemons, and activates it only if they become ready.

A trial changes nothing durable: the daemon's next start, after a crash or a reboot, uses the host's
current release again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from dray.clock import Clock
from dray.errors import DrayError, FailedPrecondition
from dray.host.core.log_text import render_log
from dray.host.core.units import render_trial_drop_in
from dray.host.layout import HostLayout
from dray.host.supervision.control import send_control_request
from dray.host.supervision.processes import LOG_TAIL_LINES, read_log_tail
from dray.host.supervision.services import (
    CommandRunner,
    SystemdServiceManager,
    control_socket_path,
    has_systemd,
    run_command,
)
from dray.host.upgrade.core import TrialJudge, TrialSample
from dray.node.system.files import lock_directory
from dray.utils.atomic_files import write_file

POLL_INTERVAL_S: Final = 0.1

_BY_HAND: Final = "upgrade this host by hand: docs/guides/upgrade.md"


class StepFailed(FailedPrecondition):
    """A step of an upgrade has failed, and `log_tail` shows more."""

    def __init__(self, message: str, log_tail: str) -> None:
        """Keep the last lines that the failed program wrote."""
        super().__init__(message)
        self.log_tail = log_tail


@dataclass(frozen=True, slots=True)
class TrialPlan:
    """One daemon to restart, with the arguments of its `TrialJudge`."""

    name: str
    timeout_s: float
    is_urgent: bool = False


class SwitchHost(Protocol):
    """What a switch observes and changes, beside trial starts."""

    async def sample(self, name: str, pids: dict[str, int]) -> TrialSample:
        """Observe the daemon that was started last; `pids` has all that are on trial."""

    async def is_alive(self, pid: int) -> bool:
        """Return whether a process runs."""

    async def kill(self, pid: int) -> None:
        """Kill a process, if it still runs."""

    async def restart(self, name: str) -> None:
        """Restart a daemon from the host's current release."""

    async def activate(self) -> None:
        """Make the new release the current one, atomically."""


async def switch_daemons(
    plans: Sequence[TrialPlan], python: Path, trials: Trials, host: SwitchHost, clock: Clock
) -> None:
    """Restart the daemons in turn with a release's Python, then activate that release.

    Raises:
        DrayError: It has failed; the daemons were restarted from the current release.
    """
    pids: dict[str, int] = {}
    try:
        for plan in plans:
            pids[plan.name] = 0
            pids[plan.name] = await trials.start(plan.name, python)
            name, problem = await _watch(plan, pids, host, clock)
            if problem:
                await host.kill(pids[name])  # one that hangs ignores SIGTERM
                log_tail = await trials.read_log(name, pids[name])
                raise StepFailed(f"the new {name} daemon {problem}, so it went back", log_tail)
        await host.activate()
        pids.clear()
    finally:
        for name in reversed(pids):
            with contextlib.suppress(DrayError):  # the service manager retries by itself
                await host.restart(name)


async def _watch(
    plan: TrialPlan, pids: dict[str, int], host: SwitchHost, clock: Clock
) -> tuple[str, str]:
    """Wait for the verdict; return a daemon's name and what is wrong with it, if anything."""
    judge = TrialJudge(plan.timeout_s, is_urgent=plan.is_urgent)
    while True:
        for name, pid in pids.items():
            if name != plan.name and not await host.is_alive(pid):
                return name, "exited after it was ready"
        if (verdict := judge.judge(await host.sample(plan.name, pids))) is not None:
            return plan.name, verdict
        await clock.sleep(POLL_INTERVAL_S)


class Trials(Protocol):
    """Trial starts of "node" and "scheduler". All methods may raise `DrayError`."""

    async def check(self, name: str) -> None:
        """Raise FailedPrecondition unless the daemon can be started on trial."""

    async def is_stopped(self, name: str) -> bool:
        """Return whether a daemon was stopped; one that keeps crashing was not."""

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

    async def is_stopped(self, name: str) -> bool:
        """Return whether a unit is stopped. As `check`, refuse one that dray did not write."""
        await self.check(name)
        _, state = await self._call(
            "systemctl", "show", "--property=ActiveState", "--value", f"dray-{name}.service"
        )
        return state in ("inactive", "failed")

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
        return "" if status else render_log(lines)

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
        self._node_data_directory = layout.node_data_directory

    async def check(self, name: str) -> None:
        """Refuse unless a `dray daemon` runs that knows trials."""
        if not await send_control_request(self._socket, f"can-try {name}"):
            raise FailedPrecondition(
                "neither systemd nor a supported `dray daemon` runs this host's daemons",
                hint=_BY_HAND,
            )

    async def is_stopped(self, name: str) -> bool:
        """Return whether neither `dray daemon` runs, nor a node that something else has started."""
        if await send_control_request(self._socket, "") is not None:
            return False
        return not await asyncio.to_thread(_is_directory_in_use, self._node_data_directory)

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


def _is_directory_in_use(directory: Path) -> bool:
    """Return whether a node daemon holds the lock of its data directory."""
    try:
        if directory.is_dir():
            os.close(lock_directory(directory))
    except FailedPrecondition:
        return True
    return False


def detect_trials(layout: HostLayout) -> Trials:
    """Return the trials of whatever runs this host's daemons. Blocks."""
    return SystemdTrials(layout) if has_systemd(layout) else SupervisorTrials(layout)
