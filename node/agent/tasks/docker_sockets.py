"""Replaces a container's Docker socket mount with the cluster-wide Docker API socket."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass
from pathlib import Path

from dray.cluster.docker_sockets import (
    ALL_CALLS,
    QUESTIONS,
    ClusterSockets,
    access_of,
    with_cluster,
)
from dray.errors import Unavailable
from dray.model import ContainerSpec, Mount

API_NOT_SERVED_WARNING = (
    "it gets the local Docker socket: this node does not serve the cluster's Docker API"
)
_DEFAULT_SOCKET = Path("/run/docker.sock")


@dataclass(frozen=True, slots=True)
class DockerSockets:
    """The Docker API sockets of a node.

    Attributes:
        engine_socket: The engine's own.
        api_socket_directory: Where the cluster's API is served, if it is; `dray docker-api` makes
            them.
    """

    engine_socket: Path
    api_socket_directory: Path

    def rewrite_mounts(
        self, spec: ContainerSpec, mounts: tuple[Mount, ...]
    ) -> tuple[Mount, ...] | None:
        """Return the mounts of a container; None: the cluster's API is not served. Blocks.

        Args:
            mounts: Its mounts as they are so far.

        Raises:
            Unavailable: A socket has just gone; the engine's does while dockerd ends.
        """
        if access_of(spec) is None:
            return mounts
        sockets = [self.api_socket_directory / name for name in (ALL_CALLS, QUESTIONS)]
        if not all(path.is_socket() for path in sockets):
            return None
        # Non-root programs get access through the group of the engine's socket. On the host itself
        # the directory keeps other users out.
        try:
            engine_status = self.engine_socket.stat()
            for path in sockets:
                os.chown(path, engine_status.st_uid, engine_status.st_gid)
                os.chmod(path, stat.S_IMODE(engine_status.st_mode))
        except OSError as error:
            raise Unavailable(f"Docker's socket: {error.strerror}: {error.filename}") from error
        cluster_sockets = ClusterSockets(*map(str, sockets))
        return with_cluster(mounts, cluster_sockets, in_folders=_DEFAULT_SOCKET.is_socket())
