"""Names where the files of a local path are, and reads that from a stored project. Pure.

The first deployment chooses the place, and stores it as the form of the service's mount. Every
release has written those forms, so its projects are read alike.
"""

from __future__ import annotations

import enum

from dray.model import MountKind, ServiceSpec


class LocalPlace(enum.StrEnum):
    """Where the files of a local path are; `dray up --place` takes two of the values."""

    VOLUME = "volume"  # on one node, which may have it at the path itself
    SERVER = "server"  # a read-only directory of one node, with mirrors on others
    COPY = "copy"  # read-only, on any node
    EMPTY = "empty"  # nowhere: it is read-only, and did not exist
    NODE_PATH = "bind mount"  # at that path on the node of its service


def read_place(service: ServiceSpec | None, target: str) -> LocalPlace | None:
    """Return the place of the local path at a service's target; None: nothing is mounted there."""
    if service is None:
        return None
    container = service.task.container
    files = [file.target for file in (*container.configs, *container.secrets)]
    mount = next((mount for mount in container.mounts if mount.target == target), None)
    if mount is None:
        return LocalPlace.COPY if target in files else None
    if mount.kind is not MountKind.TMPFS:
        return LocalPlace.NODE_PATH if mount.kind is MountKind.BIND else LocalPlace.VOLUME
    if mount.server_directory is not None:
        return LocalPlace.SERVER
    has_files = mount.files_digest or any(f.startswith(f"{target.rstrip('/')}/") for f in files)
    return LocalPlace.COPY if has_files else LocalPlace.EMPTY
