"""Starts and stops the daemons of this machine: by systemd, or by whoever runs `dray run`."""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, Protocol

from dray.cli.machine.core.units import STATE_PROPERTIES, runs, unit_text
from dray.cli.machine.layout import Layout
from dray.cli.machine.supervision.control import ask
from dray.cli.machine.supervision.daemons import Daemon, daemons_of
from dray.errors import FailedPrecondition

__all__ = [
    "Services",
    "Systemd",
    "Unattended",
    "control_socket",
    "has_own_api",
    "has_systemd",
    "services_of_this_machine",
]

LOG_LINES_SHOWN: Final = 15
CALL_LIMIT_S: Final = 300.0  # a daemon may take a minute and a half to end, the node's also longer
NOT_LOADED: Final = 5  # exit status of `systemctl stop` for a unit that there is not
# What a unit comes after when the machine starts is there when somebody types a command. systemd
# would still wait for it, on some machines two minutes: for a network card without a cable.
AT_ONCE: Final = "--job-mode=ignore-dependencies"
FIRST_SOCKET: Final = 3  # number of the first that a unit hands over: `sd_listen_fds`
PACKAGED: Final = Path(__file__).parents[1] / "units"
# `dray run` goes on through an upgrade. One of a former release ends, with all its daemons, when it
# is to start one that it does not know.
_ALWAYS_KNOWN: Final = frozenset({"etcd", "scheduler", "node"})


class Services(Protocol):
    """The daemons of this machine: "etcd", "scheduler", "docker-api" and "node"."""

    async def start(self, name: str) -> None:
        """Start a daemon, now and whenever the machine starts; wait for nothing but the start."""

    async def stop(self, name: str) -> None:
        """End a daemon for good; return when it has ended. It may never have been there."""

    async def restart(self, name: str) -> None:
        """End a daemon and start it again."""

    async def failure(self, name: str) -> str:
        """Return the last lines of a daemon's log, for an error message; empty if it runs."""


Call = Callable[..., Awaitable[tuple[int, str]]]
"""Runs a command; returns its exit status and output, errors included."""


async def _call(*command: str) -> tuple[int, str]:
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        async with asyncio.timeout(CALL_LIMIT_S):
            output, _ = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        return -1, f"no answer within {CALL_LIMIT_S:.0f} s"
    return process.returncode or 0, output.decode(errors="replace").strip()


class Systemd:
    """The daemons as units of systemd."""

    def __init__(self, layout: Layout, call: Call = _call) -> None:
        """Change nothing yet; `call` runs systemd's commands."""
        self._units = layout.root / "etc/systemd/system"
        self._daemons = {daemon.name: daemon for daemon in daemons_of(layout)}
        self._call = call

    async def start(self, name: str) -> None:
        """Install, enable and start a unit.

        Raises:
            FailedPrecondition: Its program is missing, systemd refuses, or somebody has written a
                unit of that name.
        """
        if name == "docker-api" and await asyncio.to_thread(has_own_api, self._units):
            raise FailedPrecondition(
                f"{self._units / _unit(name)} is not dray's own and is kept, so this machine "
                "does not serve the Docker API of its cluster",
                hint=f"rename yours, and run `{sys.executable} -P -m dray.cli.machine.packaged "
                "complete`",
            )
        await asyncio.to_thread(self._install, self._daemons[name])
        first, *_ = self._units_of(name)
        await self._control("daemon-reload")
        await self._control("enable", first)
        await self._control("start", AT_ONCE, first)

    async def stop(self, name: str) -> None:
        """Stop, disable and remove a unit.

        Raises:
            FailedPrecondition: systemd refuses.
        """
        if name == "docker-api" and await asyncio.to_thread(has_own_api, self._units):
            return
        units = self._units_of(name)
        await self._control("stop", *units, also=NOT_LOADED)
        files = [self._units / each for each in units]
        if await asyncio.to_thread(files[0].exists):
            await self._control("disable", units[0])
            for file in files:
                await asyncio.to_thread(file.unlink, missing_ok=True)
            await self._control("daemon-reload")

    async def restart(self, name: str) -> None:
        """Restart a unit.

        Raises:
            FailedPrecondition: systemd refuses.
        """
        await self._control("restart", AT_ONCE, _unit(name))

    async def failure(self, name: str) -> str:
        """Return the end of a unit's journal; an empty text if the unit runs."""
        properties = ",".join(STATE_PROPERTIES)
        _, state = await self._call("systemctl", "show", f"--property={properties}", _unit(name))
        if runs(state, time.monotonic()):
            return ""
        shown = ("--quiet", "--no-pager", "--output=cat", f"--lines={LOG_LINES_SHOWN}")
        # What the daemon says; else what systemd says of it, such as that it cannot be run.
        for whose in (f"_SYSTEMD_UNIT={_unit(name)}", f"--unit={_unit(name)}"):
            _, lines = await self._call("journalctl", *shown, whose)
            if lines:
                return lines
        return f"{_unit(name)} does not run, and has no output"

    def _units_of(self, name: str) -> tuple[str, ...]:
        """Return a daemon's units; the first is what starts with the machine."""
        sockets = (f"dray-{name}.socket",) if self._daemons[name].sockets else ()
        return (*sockets, _unit(name))

    def _install(self, daemon: Daemon) -> None:
        program = shutil.which(daemon.command[0])
        if program is None:
            raise FailedPrecondition(
                f"there is no {daemon.command[0]} on this machine's PATH",
                hint="install it: apt install etcd-server",
            )
        self._units.mkdir(parents=True, exist_ok=True)
        *sockets, name = self._units_of(daemon.name)
        command = (program, *daemon.command[1:])
        if sockets:
            numbers = range(FIRST_SOCKET, FIRST_SOCKET + len(daemon.sockets))
            command = (*command, "--listeners", ",".join(map(str, numbers)))
        (packaged,) = PACKAGED.rglob(name)
        (self._units / name).write_text(unit_text(packaged.read_text("utf-8"), command), "utf-8")
        for each in sockets:
            (packaged,) = PACKAGED.rglob(each)
            (self._units / each).write_text(packaged.read_text("utf-8"), "utf-8")

    async def _control(self, *words: str, also: int = 0) -> None:
        status, output = await self._call("systemctl", "--quiet", *words)
        if status not in (0, also):
            raise FailedPrecondition(f"systemctl {' '.join(words)}: {output}")


class Unattended:
    """The daemons on a machine without systemd: `dray run` runs them, once somebody starts it.

    What a machine has is what it has settings for, so nothing else is kept.
    """

    def __init__(self, layout: Layout) -> None:
        """Change nothing yet."""
        self._socket = control_socket(layout)

    async def is_attended(self) -> bool:
        """Return whether `dray run` runs on this machine now."""
        return await ask(self._socket, "") is not None

    async def start(self, name: str) -> None:
        """Let `dray run` start a daemon now; without it, or if it knows none, nothing happens."""
        if await self._is_known(name):
            await ask(self._socket, f"start {name}")

    async def stop(self, name: str) -> None:
        """Let `dray run` end a daemon until it is started, or its settings are recreated."""
        await ask(self._socket, f"stop {name}")

    async def restart(self, name: str) -> None:
        """Let `dray run` end a daemon and start it again, if it knows it."""
        if await self._is_known(name):
            await ask(self._socket, f"restart {name}")

    async def failure(self, name: str) -> str:
        """Return the end of a daemon's log; an empty text if it runs."""
        answer = await ask(self._socket, f"failure {name}")
        return "nothing starts it on this machine: run `dray run`" if answer is None else answer

    async def _is_known(self, name: str) -> bool:
        return name in _ALWAYS_KNOWN or bool(await ask(self._socket, f"has {name}"))


def services_of_this_machine(layout: Layout) -> Services:
    """Return systemd's units where systemd is the init system, else what `dray run` runs."""
    return Systemd(layout) if has_systemd(layout) else Unattended(layout)


def has_systemd(layout: Layout) -> bool:
    """Return whether systemd is the init system."""
    return (layout.root / "run/systemd/system").is_dir()


def has_own_api(units: Path) -> bool:
    """Return whether somebody has written the unit of Docker's API, as the manual once told them.

    It serves a socket that their containers have mounted.

    Args:
        units: Folder of the machine's units.
    """
    file = units / _unit("docker-api")
    return file.is_file() and "--listeners" not in file.read_text("utf-8", "replace")


def control_socket(layout: Layout) -> Path:
    """Return where `dray run` listens to other commands."""
    return layout.root / "run/dray-run.sock"


def _unit(name: str) -> str:
    return f"dray-{name}.service"
