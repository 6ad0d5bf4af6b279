"""Finds a lab container's cgroup from outside its host."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path

from dray.node.runtime.interface import Container
from dray.node.volumes.capture.freezer import find_cgroup


def find_cgroup_from_outside(container: Container) -> str | None:
    """Translate the process id, which is that of the lab host's namespace."""
    for path in Path("/proc").glob("[0-9]*/cgroup"):
        with contextlib.suppress(OSError):
            if container.container_id in path.read_text():
                return find_cgroup(replace(container, pid=int(path.parent.name)))
    return None
