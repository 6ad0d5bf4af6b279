"""Finds a lab container's cgroup, and waits for changes to it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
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


async def wait_until(holds: Callable[[], object]) -> None:
    """Poll a blocking condition."""
    async with asyncio.timeout(40):
        while not await asyncio.to_thread(holds):
            await asyncio.sleep(0.05)
