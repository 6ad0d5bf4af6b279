"""Finds the anonymous volumes that a service would not miss on another node."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.node_messages import NodeVolume
from dray.errors import DrayError
from dray.model import AttemptState, SlotKey
from dray.node.agent.core.task import TaskState
from dray.node.runtime.interface import Runtime

__all__ = ["AnonymousVolumeInspector", "has_files"]

ENTRIES_MAX: Final = 256  # a volume with more directories than this counts as having data


def has_files(directory: str) -> bool:
    """Return False only if a directory certainly has no regular file at any depth; blocks."""
    pending, count = [directory], 0
    try:
        while pending:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    count += 1
                    if count > ENTRIES_MAX or entry.is_file(follow_symlinks=False):
                        return True
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
    except OSError:
        return True
    return False


class AnonymousVolumeInspector:
    """Looks into the node's anonymous volumes. Whatever it cannot check counts as data.

    Attributes:
        empty: The directories of those without files, by name.
    """

    def __init__(
        self, runtime: Runtime, list_slot_tasks: Callable[[SlotKey], Sequence[TaskState]]
    ) -> None:
        """Store the dependencies."""
        self._runtime = runtime
        self._list_slot_tasks = list_slot_tasks
        self._directories: dict[str, str] = {}
        self.empty: Mapping[str, str] = {}

    async def list_dispensable(self, volumes: Iterable[NodeVolume]) -> set[str]:
        """Return the names of those that have no files, or that their slot now runs without."""
        slots = {
            volume.name: SlotKey(volume.project, key.service, key.slot)
            for volume in volumes
            if (key := parse_anonymous_key(volume.key)) is not None
        }
        known = self._directories = {n: d for n, d in self._directories.items() if n in slots}
        for name in slots.keys() - known.keys():
            with contextlib.suppress(DrayError):
                known[name] = await self._runtime.find_volume_directory(name)
        self.empty = await asyncio.to_thread(_filter_empty, known) if known else {}
        unused = [name for name, slot in slots.items() if await self._is_unused(name, slot)]
        return {*self.empty, *unused}

    async def has_new_files(self) -> bool:
        """Return whether one of the empty volumes has got a file; the engine is not asked."""
        return await asyncio.to_thread(_filter_empty, self.empty) != self.empty

    async def _is_unused(self, name: str, slot: SlotKey) -> bool:
        """Return whether a slot runs without a volume, such as that of an earlier image."""
        tasks = [task for task in self._list_slot_tasks(slot) if not task.is_finished]
        if len(tasks) != 1 or tasks[0].state is not AttemptState.RUNNING:
            return False
        try:  # the mounts of a container never change
            container = await self._runtime.inspect(tasks[0].container_id, seen_within_s=3_600.0)
        except DrayError:
            return False
        return container is not None and all(mount.name != name for mount in container.volumes)


def _filter_empty(directories: Mapping[str, str]) -> dict[str, str]:
    return {name: path for name, path in directories.items() if path and not has_files(path)}
