"""Gives containers the socket of Docker's API that they are to have on this machine."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass
from pathlib import Path

from dray.docker_sockets import ALL_CALLS, QUESTIONS, ClusterSockets, access_of, with_cluster
from dray.errors import Unavailable
from dray.model import ContainerSpec, Mount

__all__ = ["NOT_SERVED", "DockerSockets"]

NOT_SERVED = "Docker's socket is this machine's own: the API of the cluster is not served here"
_USUAL = Path("/run/docker.sock")


@dataclass(frozen=True, slots=True)
class DockerSockets:
    """The sockets of a machine.

    Attributes:
        engine: The engine's own.
        folder: Where the cluster's API is served, if it is; `dray docker-api` makes them.
    """

    engine: Path
    folder: Path

    def mounts(self, spec: ContainerSpec, mounts: tuple[Mount, ...]) -> tuple[Mount, ...] | None:
        """Return the mounts of a container; None: the cluster's API is not served. Blocks.

        Args:
            spec: What it runs.
            mounts: Its mounts as they are so far.

        Raises:
            Unavailable: A socket has just gone; the engine's does while dockerd ends.
        """
        if access_of(spec) is None:
            return mounts
        sockets = [self.folder / name for name in (ALL_CALLS, QUESTIONS)]
        if not all(each.is_socket() for each in sockets):
            return None
        # Programs that are not root find their way by the group that may use the engine's. On the
        # machine itself the folder keeps everybody else out.
        try:
            like = self.engine.stat()
            for each in sockets:
                os.chown(each, like.st_uid, like.st_gid)
                os.chmod(each, stat.S_IMODE(like.st_mode))
        except OSError as error:
            raise Unavailable(f"Docker's socket: {error.strerror}: {error.filename}") from error
        found = ClusterSockets(*map(str, sockets))
        return with_cluster(mounts, found, in_folders=_USUAL.is_socket())
