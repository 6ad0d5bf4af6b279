"""Finds and signals the containers that mount a replicated volume, through /proc alone."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.node.core.mountinfo import parse_mountinfo
from dray.node.guard.process import SIGKILL_NUMBER, signal_container

STOPPED_RECORDS_MAX: Final = 1_000
_FREEZER_V1_ROOT: Final = "/sys/fs/cgroup/freezer"
# "/docker/ID" with the cgroupfs driver, "/system.slice/docker-ID.scope" with systemd's.
_CONTAINER_ID: Final = re.compile(r"[/:-]([0-9a-f]{64})(?=\.scope|/|$)", re.MULTILINE)
_FREEZER_V1_PATH: Final = re.compile(r"^\d+:freezer:(.*)$", re.MULTILINE)
_VOLUME_ROOT: Final = re.compile(r"(?=/volumes/([^/]+)/data(?:/|$))")


@dataclass(slots=True)
class Writer:
    """A container that mounts fenced volumes.

    Attributes:
        volumes: Their names.
        freezers: The directories of its processes' cgroup v1 freezers.
    """

    container_id: str
    volumes: set[str] = field(default_factory=set)
    freezers: set[str] = field(default_factory=set)


def find_container_id(cgroups: str, own_cgroups: str) -> str:
    """Return a process's container from its /proc/PID/cgroup; empty: it is a host process.

    The node may itself run in a container, whose id is then in `own_cgroups` too.
    """
    return next((found for found in _CONTAINER_ID.findall(cgroups) if found not in own_cgroups), "")


def list_mounted_volumes(mountinfo: str) -> set[str]:
    """Return the pool volumes in a /proc/PID/mountinfo, except views of the host's own mounts."""
    if "/volumes/" not in mountinfo:  # most containers; parsing would delay the signal
        return set()
    mounts = parse_mountinfo(mountinfo)
    # A monitoring agent has the host's root, and so sees the volumes at servers' directories.
    proc_points = {mount.path for mount in mounts if mount.fs_type == "proc"}
    host_roots = tuple(f"{mount.path}/" for mount in mounts if f"{mount.path}/proc" in proc_points)
    return {
        name
        for mount in mounts
        if not mount.path.startswith(host_roots)
        for name in _VOLUME_ROOT.findall(mount.root)
        if not mount.path.endswith(f"/volumes/{name}/_data")
    }


def _read_proc_file(pid: str, name: str) -> str:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # it has exited
        return ""


def find_writers(volumes: Collection[str]) -> dict[str, Writer]:
    """Return the containers that mount any of these volumes, by id."""
    own_cgroups = _read_proc_file("self", "cgroup")
    writers: dict[str, Writer] = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        cgroups = _read_proc_file(pid, "cgroup")
        if container_id := find_container_id(cgroups, own_cgroups):
            mounted = list_mounted_volumes(_read_proc_file(pid, "mountinfo")).intersection(volumes)
            if mounted:
                writer = writers.setdefault(container_id, Writer(container_id))
                writer.volumes |= mounted
                paths = _FREEZER_V1_PATH.findall(cgroups)
                writer.freezers.update(_FREEZER_V1_ROOT + p for p in paths if container_id in p)
    return writers


def stop_writer(writer: Writer, number: int, records: Path) -> None:
    """Record in a directory that the fence stops a container, then signal it.

    Under cgroup v1 a frozen process dies only when it is thawed. It is thawed after the SIGKILL,
    so it never runs its own code again.
    """
    record = records / writer.container_id
    is_new = False
    with contextlib.suppress(OSError):  # the signal matters more than its record
        record.touch(exist_ok=False)
        is_new = True
    with contextlib.suppress(OSError):  # the container has exited
        signal_container(writer.container_id, number)
        for freezer in writer.freezers if number == SIGKILL_NUMBER else ():
            Path(freezer, "freezer.state").write_bytes(b"THAWED")
    if is_new:
        with contextlib.suppress(OSError):  # the next stop prunes again
            by_age = sorted(records.iterdir(), key=lambda path: path.stat().st_mtime)
            for path in by_age[:-STOPPED_RECORDS_MAX]:
                path.unlink()
