"""Replaces a container's Docker socket mount with the cluster's Docker API socket.

The node substitutes it at container creation, so the stored spec still matches the Compose file.
The scheduler uses this module to find containers that call the API as the user who deployed them.
"""

from __future__ import annotations

import posixpath
from dataclasses import dataclass, replace
from typing import Final

from dray.model import ContainerSpec, Mount, MountKind

ALL_CALLS: Final = "docker.sock"
QUESTIONS: Final = "docker-questions.sock"
"""File names of the full-access and read-only sockets in the node's runtime directory."""

_SOCKET_DIRECTORIES: Final = frozenset({"/run", "/var/run"})
_DOCKER_SOCKET_PATHS: Final = frozenset(
    {*(f"{directory}/{ALL_CALLS}" for directory in _SOCKET_DIRECTORIES), "/run/dray/docker.sock"}
)
_SHARED_PROPAGATIONS: Final = frozenset({"shared", "rshared"})


@dataclass(frozen=True, slots=True)
class Access:
    """A container's access level to the cluster's Docker API.

    Attributes:
        is_read_only: The container may only make read requests.
    """

    is_read_only: bool


@dataclass(frozen=True, slots=True)
class ClusterSockets:
    """The paths at which a node serves the cluster's Docker API.

    Attributes:
        all_calls: The full-access socket.
        questions: The read-only socket.
    """

    all_calls: str
    questions: str

    def of(self, mount: Mount) -> str:
        """Return the socket for a mount."""
        return self.questions if mount.read_only else self.all_calls


def reaches_docker(container: ContainerSpec) -> bool:
    """Return whether a container mounts Docker's socket, the cluster's or the engine's own."""
    return bool(_socket_mounts(container))


def access_of(container: ContainerSpec) -> Access | None:
    """Return a container's access level; None if it has none, or only to its node's engine."""
    mounts = _socket_mounts(container)
    if not mounts or container.engine_socket:
        return None
    return Access(all(mount.read_only for mount in mounts))


def with_cluster(
    mounts: tuple[Mount, ...], sockets: ClusterSockets, *, in_folders: bool
) -> tuple[Mount, ...]:
    """Return mounts with the cluster's socket where the engine's would be.

    Args:
        mounts: The container's mounts.
        sockets: What to mount.
        in_folders: The engine's socket is in its usual directory. Mounting over it needs an
            existing file, and would otherwise create one on the node.
    """
    result: list[Mount] = []
    mount_targets = {_normalize_path(mount.target) for mount in mounts}
    for mount in mounts:
        if is_socket_mount(mount):
            mount = replace(mount, source=sockets.of(mount))
        result.append(mount)
        socket_target = posixpath.join(_normalize_path(mount.target), ALL_CALLS)
        if in_folders and _is_socket_directory_mount(mount) and socket_target not in mount_targets:
            result.append(
                Mount(MountKind.BIND, sockets.of(mount), socket_target, read_only=mount.read_only)
            )
    return tuple(result)


def _socket_mounts(container: ContainerSpec) -> list[Mount]:
    return [
        mount
        for mount in container.mounts
        if is_socket_mount(mount) or _is_socket_directory_mount(mount)
    ]


def is_socket_mount(mount: Mount) -> bool:
    """Return whether a mount is Docker's socket itself."""
    return mount.kind is MountKind.BIND and _normalize_path(mount.source) in _DOCKER_SOCKET_PATHS


def _is_socket_directory_mount(mount: Mount) -> bool:
    """Return whether a mount is the directory that contains the socket.

    Shared propagation is excluded: a nested mount would change the node's own directory.
    """
    if mount.kind is not MountKind.BIND or _normalize_path(mount.source) not in _SOCKET_DIRECTORIES:
        return False
    return mount.bind is None or mount.bind.propagation not in _SHARED_PROPAGATIONS


def _normalize_path(path: str) -> str:
    """Normalize an absolute path; `normpath` alone keeps two leading slashes."""
    return "/" + posixpath.normpath(path).lstrip("/")
