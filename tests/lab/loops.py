"""Waits for the loop devices of a host's storage pools, which go with its mount namespace."""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from tests.lab.wait import wait_for


def list_pool_devices(pid: int) -> dict[str, str]:
    """Return the loop devices that a process has mounted and we have not, with their state."""
    devices = _list_mounted(str(pid)) - _list_mounted("self")
    return {device: state for device in devices if (state := _read_attachment(device))}


def wait_until_detached(devices: Mapping[str, str]) -> None:
    """Wait for the kernel: the next boot sees the files through a new overlay, without locks."""
    wait_for(
        lambda: all(_read_attachment(device) != state for device, state in devices.items()),
        f"the loop devices {', '.join(devices)} are detached",
        deadline_s=30,
    )


def _list_mounted(process: str) -> set[str]:
    with contextlib.suppress(OSError):
        mounts = [
            line.split() for line in Path("/proc", process, "mounts").read_text().splitlines()
        ]
        return {
            source.removeprefix("/dev/")
            for source, point, kind, *_ in mounts
            if source.startswith("/dev/loop") and kind == "btrfs" and point.endswith("/mount")
        }
    return set()


def _read_attachment(device: str) -> str:
    """Return what identifies a device's present use; empty: it is detached."""
    directory = Path("/sys/block", device)
    with contextlib.suppress(OSError):
        if (directory / "loop").exists():
            return (directory / "diskseq").read_text()
    return ""
