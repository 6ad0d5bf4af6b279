"""Finds the running containers that mount a directory."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.node.runtime.interface import ContainerMounts, Runtime
from dray.node.volumes.capture.mounts import is_within

__all__ = ["DirectoryUser", "find_users", "list_directory_users"]

# Monitoring agents and log collectors mount these. They do not write to applications' data.
_SYSTEM_DIRECTORIES: Final = frozenset({"/", "/var", "/var/lib"})


@dataclass(frozen=True, slots=True)
class DirectoryUser:
    """A running or paused container that mounts a directory, whether dray's or not."""

    container_id: str
    name: str


async def list_directory_users(
    runtime: Runtime, directory: str, *, writers_only: bool
) -> tuple[DirectoryUser, ...]:
    """Return the containers that mount a directory, a part of it or an ancestor, sorted by name.

    Ancestors of Docker volumes do not count, nor do system-wide mounts such as `/`.
    """
    data_root = (await runtime.info()).data_root
    return await find_users(runtime, (directory,), data_root, writers_only=writers_only)


async def find_users(
    runtime: Runtime, directories: Sequence[str], data_root: str, *, writers_only: bool
) -> tuple[DirectoryUser, ...]:
    """Return the users of any of several directories; `data_root` is the engine's."""
    containers = await runtime.list_mounts()
    return await asyncio.to_thread(_select_users, containers, directories, data_root, writers_only)


def _select_users(
    containers: Sequence[ContainerMounts],
    directories: Sequence[str],
    data_root: str,
    writers_only: bool,
) -> tuple[DirectoryUser, ...]:
    data_root = os.path.realpath(data_root)
    directories = [os.path.realpath(directory) for directory in directories]
    users = []
    for container in containers:
        paths = container.writable_paths + (() if writers_only else container.read_only_paths)
        if any(
            _gives_access(source, directory, data_root)
            for source in map(os.path.realpath, paths)
            for directory in directories
        ):
            users.append(DirectoryUser(container.container_id, container.name))
    return tuple(users)


def _gives_access(source: str, directory: str, data_root: str) -> bool:
    if is_within(source, directory):
        return True
    is_system_wide = source in _SYSTEM_DIRECTORIES or is_within(data_root, source)
    return is_within(directory, source) and not (is_system_wide or is_within(directory, data_root))
