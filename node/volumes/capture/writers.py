"""Finds the containers that a snapshot must pause, through /proc while the engine fails."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from dray.errors import Unavailable
from dray.node.guard.process import find_main_pid
from dray.node.guard.writers import find_writers
from dray.node.runtime.brief_questions import ask_briefly
from dray.node.runtime.interface import Container, ContainerState, Runtime
from dray.node.volumes.capture.coordinator import locate_writers
from dray.node.volumes.capture.pauses import PauseRegistry


@dataclass(frozen=True, slots=True)
class Writers:
    """The containers that can write to some volumes.

    Attributes:
        cgroups: Their freezers, by name.
        is_from_engine: Otherwise they include readers, and have neither names nor identities.
    """

    containers: list[Container]
    cgroups: dict[str, str]
    is_from_engine: bool


async def find_pool_writers(
    runtime: Runtime,
    pauses: PauseRegistry,
    subvolumes: Sequence[Path],
    *,
    asks_engine: bool = True,
) -> Writers:
    """Return the writers of a pool's subvolumes, without waiting for the engine."""

    async def ask_engine() -> Writers:
        directories = [str(subvolume / "data") for subvolume in subvolumes]
        data_root = (await runtime.info()).data_root
        return Writers(*await locate_writers(runtime, pauses, directories, data_root), True)

    names = {subvolume.name for subvolume in subvolumes}
    if asks_engine:
        with contextlib.suppress(Unavailable):  # /proc is read instead
            return await ask_briefly(runtime, ask_engine())
    return await asyncio.to_thread(_scan_for_writers, names, pauses)


def _scan_for_writers(names: Collection[str], pauses: PauseRegistry) -> Writers:
    writers = Writers([], {}, is_from_engine=False)
    for container in filter(None, map(_find_running, find_writers(names))):
        if cgroup := pauses.find_cgroup(container):
            writers.containers.append(container)
            writers.cgroups[container.name] = cgroup
    return writers


async def inspect_without_waiting(runtime: Runtime, container_id: str) -> Container | None:
    """Like `Runtime.inspect`, but while the engine fails, /proc describes one that runs."""
    try:
        return await ask_briefly(runtime, runtime.inspect(container_id))
    except Unavailable:  # the runtime has recorded it
        running = await asyncio.to_thread(_find_running, container_id)
    return running or await runtime.inspect(container_id)


def _find_running(container_id: str) -> Container | None:
    if not (pid := find_main_pid(container_id)):
        return None
    name = f"container {container_id[:12]}"
    return Container(container_id, name, None, ContainerState.RUNNING, pid=pid)
