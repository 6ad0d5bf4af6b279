"""Finds out whether a container still has a file that its server has replaced. It blocks.

A bind mount keeps the inode that its path had at the container's start. git, `sed -i` and many
editors put a new one there.
"""

from __future__ import annotations

import os
from typing import Final

from dray.node.runtime.interface import Container
from dray.node.runtime.processes import open_pidfd
from dray.node.volumes.journals.files import open_file, resolve_links

_COMPARED_BYTES_MAX: Final = 16 * 2**20  # every deployment compares an equal file again


def has_replaced_file(container: Container, path: str) -> bool:
    """Return whether a running container mounts a path, and sees other content than is there."""
    targets = [target for target, source in container.mount_sources if source == path]
    if not targets:
        return False
    try:
        if (process := open_pidfd(container.pid, container.container_id)) is None:
            # The engine's processes are not visible from here, so any edit may be a replacement.
            return os.stat(path).st_ctime > container.started_unix_s
        os.close(process)
        root = f"/proc/{container.pid}/root"
        return any(_differs(path, root, resolve_links(root, target)) for target in targets)
    except FileNotFoundError, ProcessLookupError:  # the file is gone, or the container has ended
        return False


def _differs(path: str, root: str, target: str) -> bool:
    with open_file(os.path.realpath(path)) as present, open_file(target, root) as mounted:
        if present is None or mounted is None:
            return False
        new, old = os.fstat(present.fileno()), os.fstat(mounted.fileno())
        if os.path.samestat(new, old):
            return False
        if new.st_mode != old.st_mode or max(new.st_size, old.st_size) > _COMPARED_BYTES_MAX:
            return True
        return present.read(_COMPARED_BYTES_MAX) != mounted.read(_COMPARED_BYTES_MAX)
