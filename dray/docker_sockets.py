"""Finds Docker's socket among the mounts of a container, and puts the cluster's in its place.

The node does it when it makes a container, so that what is stored stays what the file says. The
scheduler asks here which containers have access to the API in the name of who applied them.
"""

from __future__ import annotations

import posixpath
from dataclasses import dataclass, replace
from typing import Final

from dray.model import ContainerSpec, Mount, MountKind

__all__ = [
    "ALL_CALLS",
    "QUESTIONS",
    "Access",
    "ClusterSockets",
    "access_of",
    "reaches_docker",
    "with_cluster",
]

ALL_CALLS: Final = "docker.sock"
QUESTIONS: Final = "docker-questions.sock"
"""Names of the cluster's sockets in the node's folder in memory."""

_FOLDERS: Final = frozenset({"/run", "/var/run"})
_SOCKETS: Final = frozenset(
    {*(f"{each}/{ALL_CALLS}" for each in _FOLDERS), "/run/dray/docker.sock"}
)
_SHARED: Final = frozenset({"shared", "rshared"})


@dataclass(frozen=True, slots=True)
class Access:
    """What a container may do through the cluster's socket.

    Attributes:
        is_read_only: It may only ask.
    """

    is_read_only: bool


@dataclass(frozen=True, slots=True)
class ClusterSockets:
    """Where Docker's API of the cluster is served on a node.

    Attributes:
        all_calls: Socket that carries out everything.
        questions: Socket that refuses what changes something.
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
    """Return what a container may do; None: it has no access, or only to its node's engine."""
    found = _socket_mounts(container)
    if not found or container.engine_socket:
        return None
    return Access(all(each.read_only for each in found))


def with_cluster(
    mounts: tuple[Mount, ...], sockets: ClusterSockets, *, in_folders: bool
) -> tuple[Mount, ...]:
    """Return mounts with the cluster's socket where the engine's would be.

    Args:
        mounts: Those of a container.
        sockets: What to mount.
        in_folders: The engine's socket is in its usual folder: a mount needs a file below it, and
            would make one on the node.
    """
    found: list[Mount] = []
    taken = {_plain(each.target) for each in mounts}
    for mount in mounts:
        if _is_socket(mount):
            mount = replace(mount, source=sockets.of(mount))
        found.append(mount)
        inside = posixpath.join(_plain(mount.target), ALL_CALLS)
        if in_folders and _has_socket(mount) and inside not in taken:
            found.append(
                Mount(MountKind.BIND, sockets.of(mount), inside, read_only=mount.read_only)
            )
    return tuple(found)


def _socket_mounts(container: ContainerSpec) -> list[Mount]:
    return [each for each in container.mounts if _is_socket(each) or _has_socket(each)]


def _is_socket(mount: Mount) -> bool:
    return mount.kind is MountKind.BIND and _plain(mount.source) in _SOCKETS


def _has_socket(mount: Mount) -> bool:
    """Return whether a mount is the folder with the socket.

    A mount inside one that the node sees as well would change the node's own folder.
    """
    if mount.kind is not MountKind.BIND or _plain(mount.source) not in _FOLDERS:
        return False
    return mount.bind is None or mount.bind.propagation not in _SHARED


def _plain(path: str) -> str:
    """Return the one way to write an absolute path; `normpath` keeps two slashes at its start."""
    return "/" + posixpath.normpath(path).lstrip("/")
