"""Locates a volume's data directory, and names the staging directories used by a restore."""

from __future__ import annotations

import os
import re
import secrets
from typing import TYPE_CHECKING

from dray.errors import FailedPrecondition, NotFound
from dray.node.core.mountinfo import parse_mountinfo
from dray.utils import strict_path

if TYPE_CHECKING:
    from dray.node.runtime.interface import Runtime


def resolve_volume_directory(volume: str, mountpoint: str, *, allows_disks: bool = False) -> str:
    """Return the real directory of a volume, after undoing a swap that a crash interrupted.

    Args:
        mountpoint: `Runtime.find_volume_directory` of it.
        allows_disks: Other file systems may be mounted in it, as it is not copied or replaced.

    Raises:
        FailedPrecondition: Its files cannot be read and replaced directly.
    """
    if not mountpoint:
        raise FailedPrecondition(
            f"the data of volume {volume} is not stored by this node's Docker Engine",
            hint="copy its files with `dray volume cp`",
        )
    directory = os.path.realpath(mountpoint)
    try:
        if strict_path.isdir(old_path := old_data_path(directory)):
            os.rename(
                old_path, new_staging_path(directory) if strict_path.isdir(directory) else directory
            )
        os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
        mounts = [] if allows_disks else _read_mount_points()
    except OSError as error:
        raise FailedPrecondition(
            f"the node daemon cannot open {directory}, the data of {volume}: {error.strerror}",
            hint="run it as root in the mount namespace of the Docker Engine",
        ) from error
    # Removing the old data would reach into the mounted file system.
    if mount := next((path for path in mounts if path.startswith(f"{directory}/")), None):
        raise FailedPrecondition(
            f"another file system is mounted in volume {volume}, at {mount!r}",
            hint="unmount it, or mount it elsewhere and give the service a bind mount of it",
        )
    return directory


def resolve_bind_directory(path: str) -> str:
    """Return the real directory of a bind mount.

    Raises:
        NotFound: It does not exist.
        FailedPrecondition: It is no directory, or its files cannot be read and replaced directly.
    """
    real_path = os.path.realpath(path)
    if not strict_path.exists(real_path) and not strict_path.exists(old_data_path(real_path)):
        raise NotFound(f"{path} does not exist on this node")
    if strict_path.exists(real_path) and not strict_path.isdir(real_path):
        raise FailedPrecondition(
            f"{path} is not a directory",
            hint="mount the directory that contains it",
            context={"file": path},
        )
    return resolve_volume_directory(path, path)


def ensure_replaceable_directory(path: str) -> str:
    """Return the real directory of a bind mount, after creating a missing one.

    Raises:
        FailedPrecondition: It cannot be created, or not be exchanged for another.
    """
    try:
        directory = resolve_bind_directory(path)
    except NotFound:
        try:
            os.makedirs(path, 0o755)
        except OSError as error:
            raise FailedPrecondition(f"cannot create {path}: {error.strerror}") from error
        directory = resolve_bind_directory(path)
    if directory in _read_mount_points():
        raise FailedPrecondition(
            f"{path} is a mount point, which cannot be replaced in one step",
            hint=f"let the service mount a directory below it, such as {path}/data, and restore "
            "into that with --into",
        )
    return directory


def new_staging_path(directory: str, *, is_new_volume: bool = False) -> str:
    """Return a new path for data that is not in use: unverified new data, or replaced old data."""
    return f"{directory}.dray-staging-{'new-' * is_new_volume}{secrets.token_hex(8)}"


def is_unfinished(directory: str) -> bool:
    """Return whether a volume was created for a copy that never arrived."""
    prefix = f"{directory}.dray-staging-new-"
    is_new = any(path.startswith(prefix) for path in list_staging_directories(directory))
    return is_new and not os.listdir(directory)


def old_data_path(directory: str) -> str:
    """Return where the old data is during a swap that takes several steps."""
    return f"{directory}.dray-aside"


def list_staging_directories(directory: str) -> list[str]:
    """Return the staging directories beside a volume's data."""
    with os.scandir(os.path.dirname(directory)) as siblings:
        return [
            item.path for item in siblings if item.path.startswith(f"{directory}.dray-staging-")
        ]


def parse_userns_offset(mountpoint: str) -> tuple[int, int]:
    """Return root's user and group in containers; `userns-remap` puts them in the engine's path."""
    match = re.search(r"/(\d{4,})\.(\d{4,})/volumes/[^/]+/_data$", mountpoint)
    return (int(match[1]), int(match[2])) if match else (0, 0)


async def fetch_userns_offset(runtime: Runtime) -> tuple[int, int]:
    """Return root's user and group in the engine's containers."""
    return parse_userns_offset(f"{(await runtime.info()).data_root}/volumes/any/_data")


def _read_mount_points() -> list[str]:
    with open("/proc/self/mountinfo", "rb") as file:
        return [mount.path for mount in parse_mountinfo(os.fsdecode(file.read()))]
