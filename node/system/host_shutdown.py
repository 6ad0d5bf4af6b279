"""Detects a host reboot or power-off through systemd, and extends the daemon's stop timeout."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import socket
from collections.abc import AsyncIterator
from typing import Final

from dray.utils.processes import run_process
from dray.utils.programs import DEVNULL

__all__ = ["HostShutdownKind", "detect_host_shutdown", "extend_stop_timeout", "parse_shutdown_job"]

SYSTEMCTL_TIMEOUT_S: Final = 10.0
EXTEND_INTERVAL_S: Final = 10.0
STOP_TIMEOUT_EXTENSION_S: Final = 60.0  # from each request; then systemd kills the service


class HostShutdownKind(enum.Enum):
    """The kind of host shutdown."""

    RESTART = 1
    OFF = 2


_SHUTDOWN_KIND_BY_TARGET: Final = {
    "reboot.target": HostShutdownKind.RESTART,
    "kexec.target": HostShutdownKind.RESTART,
    "soft-reboot.target": HostShutdownKind.RESTART,
    "poweroff.target": HostShutdownKind.OFF,
    "halt.target": HostShutdownKind.OFF,
}


async def detect_host_shutdown() -> HostShutdownKind | None:
    """Return the kind of host shutdown; None if there is none or systemd does not respond."""
    argv = ("systemctl", "list-jobs", "--plain", "--no-legend", "--no-pager")
    try:
        jobs = await run_process(argv, timeout_s=SYSTEMCTL_TIMEOUT_S, stderr=DEVNULL)
    except OSError:  # includes the timeout
        return None
    return parse_shutdown_job(jobs.text)


def parse_shutdown_job(jobs: str) -> HostShutdownKind | None:
    """Find a shutdown in systemd's list of jobs, with lines such as `12 reboot.target start …`."""
    for line in jobs.splitlines():
        match line.split():
            case [_, unit, "start", *_] if unit in _SHUTDOWN_KIND_BY_TARGET:
                return _SHUTDOWN_KIND_BY_TARGET[unit]
    return None


@contextlib.asynccontextmanager
async def extend_stop_timeout() -> AsyncIterator[None]:
    """Extend systemd's stop timeout for this service while the block runs."""
    address = os.environ.get("NOTIFY_SOCKET", "")  # noqa: TID251 - systemd's, not a setting
    extending = asyncio.create_task(
        _extend_timeout_periodically(address), name="extend stop timeout"
    )
    try:
        yield
    finally:
        extending.cancel()
        await asyncio.wait({extending})


async def _extend_timeout_periodically(address: str) -> None:
    if not address:
        return
    if address.startswith("@"):  # an abstract socket
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.setblocking(False)
        while True:
            with contextlib.suppress(OSError):
                notify.sendto(
                    f"EXTEND_TIMEOUT_USEC={STOP_TIMEOUT_EXTENSION_S * 1e6:.0f}".encode(), address
                )
            await asyncio.sleep(EXTEND_INTERVAL_S)
