"""Starts and stops this host's daemons, through systemd or through `dray daemon`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, Protocol

from dray.errors import DrayError, FailedPrecondition
from dray.host.addresses import find_interface
from dray.host.core.log_text import render_log
from dray.host.core.units import (
    SEALS_LINK,
    SEALS_UNIT,
    SLICE_DROP_IN,
    UNIT_STATE_PROPERTIES,
    VPN_DROP_IN,
    is_unit_running,
    render_seals_unit,
    render_slice_drop_in,
    render_unit_file,
    render_vpn_drop_in,
    retarget_unit_file,
)
from dray.host.layout import HostLayout
from dray.host.settings_files import read_node_settings
from dray.host.supervision.control import send_control_request
from dray.host.supervision.daemons import Daemon, list_daemons
from dray.utils.atomic_files import link_file, write_file
from dray.utils.processes import run_process
from dray.utils.programs import STDOUT

JOURNAL_TAIL_LINES: Final = 15
COMMAND_TIMEOUT_S: Final = 300.0  # a daemon may take 90 s to stop, the node even longer
UNIT_NOT_LOADED_EXIT_CODE: Final = 5  # exit status of `systemctl stop` for an unknown unit
# A unit's boot dependencies are met by the time a user types a command. systemd would still wait
# for them, on some hosts for two minutes, such as for an unplugged network card.
IGNORE_DEPENDENCIES_FLAG: Final = "--job-mode=ignore-dependencies"
FIRST_SOCKET_FD: Final = 3  # the first descriptor that systemd passes: `sd_listen_fds`
PACKAGED_UNITS_DIRECTORY: Final = Path(__file__).parents[1] / "units"


class ServiceManager(Protocol):
    """Controls this host's daemons: "etcd", "scheduler", "docker-api" and "node"."""

    async def start(self, name: str) -> None:
        """Start a daemon, now and at every boot; do not wait until it is ready."""

    async def stop(self, name: str) -> None:
        """Stop and disable a daemon, and wait until it has exited. It may not exist."""

    async def restart(self, name: str) -> None:
        """Restart a daemon."""

    async def restart_if_running(self, name: str) -> None:
        """Restart a daemon, unless it is stopped or does not exist."""

    async def update_definitions(self) -> None:
        """Make the next start of each installed daemon use the current release."""

    async def describe_failure(self, name: str) -> str:
        """Return the last lines of a daemon's log, for an error message; empty if it runs."""


CommandRunner = Callable[..., Awaitable[tuple[int, str]]]
"""Runs a command; returns its exit status and output, errors included."""


async def run_command(*command: str) -> tuple[int, str]:
    """Run a command with a timeout; return its exit status and output, errors included."""
    try:
        result = await run_process(command, timeout_s=COMMAND_TIMEOUT_S, stderr=STDOUT)
    except TimeoutError:
        return -1, f"timed out after {COMMAND_TIMEOUT_S:.0f} s"
    return result.status, result.text.strip()


class SystemdServiceManager:
    """The daemons as units of systemd."""

    def __init__(self, layout: HostLayout, call: CommandRunner = run_command) -> None:
        """Use `call` to run systemd's commands."""
        self._layout = layout
        self._unit_directory = layout.root / "etc/systemd/system"
        self._daemons_by_name = {daemon.name: daemon for daemon in list_daemons(layout)}
        self._run_command = call

    async def start(self, name: str) -> None:
        """Install, enable and start a unit.

        Raises:
            FailedPrecondition: systemd refuses, or the administrator has written a unit of that
                name.
        """
        if name == "docker-api" and await asyncio.to_thread(
            has_custom_docker_api_unit, self._unit_directory
        ):
            raise FailedPrecondition(
                f"{self._unit_directory / _service_unit_name(name)} was not written by dray and "
                "is kept, so this node does not serve the Docker API of its cluster",
                hint="rename yours, and run `systemctl restart dray-node`",
            )
        await asyncio.to_thread(self._install_units, self._daemons_by_name[name])
        first, *_ = self._list_unit_names(name)
        await self._run_systemctl("daemon-reload")
        await self._run_systemctl("enable", first)
        await self._run_systemctl("start", IGNORE_DEPENDENCIES_FLAG, first)

    async def stop(self, name: str) -> None:
        """Stop, disable and remove a unit.

        Raises:
            FailedPrecondition: systemd refuses.
        """
        if name == "docker-api" and await asyncio.to_thread(
            has_custom_docker_api_unit, self._unit_directory
        ):
            return
        units = self._list_unit_names(name)
        await self._run_systemctl("stop", *units, allowed_status=UNIT_NOT_LOADED_EXIT_CODE)
        files = [self._unit_directory / unit for unit in units]
        if await asyncio.to_thread(files[0].exists):
            await self._run_systemctl("disable", units[0])
            if name == "node":
                others = (SLICE_DROP_IN, VPN_DROP_IN, SEALS_LINK, SEALS_UNIT)
                files += [self._unit_directory / path for path in others]
            for file in files:
                await asyncio.to_thread(file.unlink, missing_ok=True)
            await self._run_systemctl("daemon-reload")

    async def restart(self, name: str) -> None:
        """Restart a unit.

        Raises:
            FailedPrecondition: systemd refuses.
        """
        await self._run_systemctl("restart", IGNORE_DEPENDENCIES_FLAG, _service_unit_name(name))

    async def restart_if_running(self, name: str) -> None:
        """Restart a unit if it is active.

        Raises:
            FailedPrecondition: systemd refuses.
        """
        await self._run_systemctl(
            *("try-restart", IGNORE_DEPENDENCIES_FLAG, _service_unit_name(name)),
            allowed_status=UNIT_NOT_LOADED_EXIT_CODE,
        )

    async def update_definitions(self) -> None:
        """Point the installed units that dray wrote at the current release; restart nothing.

        Raises:
            DrayError: A unit cannot be written, or systemd refuses.
        """
        if await asyncio.to_thread(self._retarget_units):
            await self._run_systemctl("daemon-reload")

    async def describe_failure(self, name: str) -> str:
        """Return the end of a unit's journal; an empty text if the unit runs."""
        properties = ",".join(UNIT_STATE_PROPERTIES)
        _, state = await self._run_command(
            "systemctl", "show", f"--property={properties}", _service_unit_name(name)
        )
        if is_unit_running(state, time.monotonic()):
            return ""
        options = ("--quiet", "--no-pager", "--output=cat", f"--lines={JOURNAL_TAIL_LINES}")
        # The daemon's own output; else systemd's messages, such as a failure to execute it.
        for selector in (
            f"_SYSTEMD_UNIT={_service_unit_name(name)}",
            f"--unit={_service_unit_name(name)}",
        ):
            _, lines = await self._run_command("journalctl", *options, selector)
            if lines:
                return render_log(lines)
        return f"{_service_unit_name(name)} is not running, and its log is empty"

    def _list_unit_names(self, name: str) -> tuple[str, ...]:
        """Return a daemon's units; the first is what starts with the host."""
        sockets = (f"dray-{name}.socket",) if self._daemons_by_name[name].activation_sockets else ()
        return (*sockets, _service_unit_name(name))

    def _retarget_units(self) -> bool:
        """Return whether the host has any unit."""
        has_units = False
        for name, daemon in self._daemons_by_name.items():
            if (file := self._unit_directory / _service_unit_name(name)).is_file():
                has_units, text = True, file.read_text("utf-8")
                if (updated := retarget_unit_file(text, daemon.resolve_command()[0])) != text:
                    write_file(file, updated.encode(), 0o644)
                if name == "node":
                    self._write_slice_drop_in()
                    self._write_vpn_drop_in()
                    self._write_seals_unit(daemon)
        return has_units

    def _write_slice_drop_in(self) -> None:
        file = self._unit_directory / SLICE_DROP_IN
        file.parent.mkdir(exist_ok=True)
        memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        write_file(file, render_slice_drop_in(memory_bytes).encode(), 0o644)

    def _write_vpn_drop_in(self) -> None:
        file, interface = self._unit_directory / VPN_DROP_IN, ""
        with contextlib.suppress(DrayError):  # the daemon reports its own settings
            interface = find_interface(read_node_settings(self._layout).advertise)
        if interface or not file.exists():  # the VPN may be down just now
            file.parent.mkdir(exist_ok=True)
            write_file(file, render_vpn_drop_in(interface).encode(), 0o644)

    def _write_seals_unit(self, node: Daemon) -> None:
        file, link = self._unit_directory / SEALS_UNIT, self._unit_directory / SEALS_LINK
        if not file.is_symlink():  # otherwise the administrator has masked it
            link.parent.mkdir(exist_ok=True)
            link_file(link, file)
            write_file(file, render_seals_unit(node.resolve_command()[0]).encode(), 0o644)

    def _install_units(self, daemon: Daemon) -> None:
        self._unit_directory.mkdir(parents=True, exist_ok=True)
        *sockets, name = self._list_unit_names(daemon.name)
        command = daemon.resolve_command()
        if sockets:
            numbers = range(FIRST_SOCKET_FD, FIRST_SOCKET_FD + len(daemon.activation_sockets))
            command = (*command, "--listeners", ",".join(map(str, numbers)))
        (packaged,) = PACKAGED_UNITS_DIRECTORY.rglob(name)
        (self._unit_directory / name).write_text(
            render_unit_file(packaged.read_text("utf-8"), command), "utf-8"
        )
        if daemon.name == "node":
            self._write_slice_drop_in()
            self._write_vpn_drop_in()
            self._write_seals_unit(daemon)
        for socket_unit in sockets:
            (packaged,) = PACKAGED_UNITS_DIRECTORY.rglob(socket_unit)
            (self._unit_directory / socket_unit).write_text(packaged.read_text("utf-8"), "utf-8")

    async def _run_systemctl(self, *words: str, allowed_status: int = 0) -> None:
        status, output = await self._run_command("systemctl", "--quiet", *words)
        if status not in (0, allowed_status):
            raise FailedPrecondition(f"systemctl {' '.join(words)}: {output}")


class ForegroundServiceManager:
    """Controls the daemons through `dray daemon`, on a host without systemd.

    The settings files determine which daemons a host has, so no other state is kept.
    """

    def __init__(self, layout: HostLayout) -> None:
        """Use the host's control socket."""
        self._control_socket_path = control_socket_path(layout)
        self._daemons_by_name = {daemon.name: daemon for daemon in list_daemons(layout)}

    async def is_supervisor_running(self) -> bool:
        """Return whether `dray daemon` runs on this host now."""
        return await send_control_request(self._control_socket_path, "") is not None

    async def start(self, name: str) -> None:
        """Let `dray daemon` start a daemon now; without it, do nothing."""
        await send_control_request(self._control_socket_path, f"start {name}")

    async def stop(self, name: str) -> None:
        """Stop a daemon until it is started again, or its settings are recreated."""
        await send_control_request(self._control_socket_path, f"stop {name}")

    async def restart(self, name: str) -> None:
        """Let `dray daemon` restart a daemon."""
        await send_control_request(self._control_socket_path, f"restart {name}")

    async def restart_if_running(self, name: str) -> None:
        """Restart a daemon; `dray daemon` runs all that have settings."""
        if await asyncio.to_thread(self._daemons_by_name[name].is_enabled):
            await self.restart(name)

    async def update_definitions(self) -> None:
        """Do nothing: `dray daemon` looks up the current release at each start."""

    async def describe_failure(self, name: str) -> str:
        """Return the end of a daemon's log; an empty text if it runs."""
        response = await send_control_request(self._control_socket_path, f"failure {name}")
        return "nothing starts it on this host: run `dray daemon`" if response is None else response


def detect_service_manager(layout: HostLayout) -> ServiceManager:
    """Return systemd's units where systemd is the init system, else what `dray daemon` runs."""
    return (
        SystemdServiceManager(layout) if has_systemd(layout) else ForegroundServiceManager(layout)
    )


def has_systemd(layout: HostLayout) -> bool:
    """Return whether systemd is the init system."""
    return (layout.root / "run/systemd/system").is_dir()


def has_custom_docker_api_unit(units: Path) -> bool:
    """Return whether the Docker API's unit was written by hand, as an older manual advised.

    Such a unit serves a socket that the user's containers have mounted.

    Args:
        units: The directory of the host's units.
    """
    file = units / _service_unit_name("docker-api")
    return file.is_file() and "--listeners" not in file.read_text("utf-8", "replace")


def control_socket_path(layout: HostLayout) -> Path:
    """Return where `dray daemon` listens to other commands."""
    return layout.root / "run/dray-run.sock"


def _service_unit_name(name: str) -> str:
    return f"dray-{name}.service"
