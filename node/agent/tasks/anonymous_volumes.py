"""Keeps the anonymous volumes of a slot, and hands them to the slot's next container.

The node creates them as labelled volumes, so Docker does not remove them with a container. Labels
are the only stored state: they name the slot, the path, and when containers started or exited.
A volume that the leader has pinned takes precedence, since it may have come from another node.
A task that replaces none on this node, as after `dray down`, inherits only a written volume,
because an unwritten one would hide the files of its image.
Jobs and standalone Swarm services are left to Docker (`AttemptSpec.has_task_scoped_volumes`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from dray.errors import DrayError
from dray.model import SlotKey, string_map
from dray.names import TaskId
from dray.node.agent.core.anonymous_volumes import (
    build_anonymous_volume_request,
    build_last_used_labels,
    describe_dropped_volume,
    find_filled_unix_s,
    find_inherited_volume,
    list_anonymous_mount_paths,
    list_pinned_volumes,
)
from dray.node.agent.core.container_request import (
    AttemptSpec,
    format_attempt_container_name,
    format_container_name,
)
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.images import TaskImageProvider
from dray.node.runtime.core.volumes import LABEL_VOLUME_CLUSTER
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import Container, RefusalKind, Refused, Runtime, Volume
from dray.node.volumes.inventory.written_files import has_files
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

INSPECT_CACHE_MAX_AGE_S: Final = 5.0  # the mounts of a container never change
NEW_VOLUMES_WARNING: Final = (
    "its anonymous volumes are new: the previous container was still using the old ones"
)


@dataclass(frozen=True, slots=True)
class TaskVolumes:
    """The anonymous volumes of a task: their names by path, and a remark for users."""

    names_by_path: Mapping[str, str] = field(default_factory=dict)
    warning: str = ""


class AnonymousVolumeManager:
    """The anonymous volumes of the node's tasks."""

    def __init__(
        self,
        runtime: Runtime,
        images: TaskImageProvider,
        tasks_of: Callable[[SlotKey], Sequence[TaskState]],
        changed: Callable[[], None],
    ) -> None:
        """Take the node's tasks from `tasks_of`; `changed` is called when a volume has changed."""
        self._runtime = runtime
        self._images = images
        self._list_slot_tasks = tasks_of
        self._on_volume_changed = changed
        self._volumes_by_task: dict[TaskId, TaskVolumes] = {}
        self._successors: set[TaskId] = set()  # they were assigned while their slot had a task
        self._lock = asyncio.Lock()  # two tasks of a slot must not choose the same volume

    async def ensure_volumes(
        self, work: AttemptSpec, previous_id: str, files: Iterable[str]
    ) -> TaskVolumes | Refused:
        """Return the volumes for an attempt's container, creating those that the slot lacks.

        Args:
            previous_id: The container of the previous attempt; empty: there is none.
            files: The paths of its configs and secrets.
        """
        if work.has_task_scoped_volumes:
            return TaskVolumes()
        if previous_id and work.task.task_id not in self._volumes_by_task:
            await self.record_volume_use(work, previous_id)
        known = self._volumes_by_task.get(work.task.task_id)
        if known is not None and all(
            [await self._runtime.volume_exists(name) for name in known.names_by_path.values()]
        ):
            return known
        spec = work.spec_entry.template.container
        declared = await self._images.list_declared_volumes(work)
        if isinstance(declared, Refused):
            return declared
        targets = list_anonymous_mount_paths(spec, declared, files)
        warning = describe_dropped_volume(work, targets)
        if not targets:
            return self._volumes_by_task.setdefault(work.task.task_id, TaskVolumes({}, warning))
        async with self._lock:
            chosen = await self._inherit_or_create_volumes(work, targets)
            if isinstance(chosen, TaskVolumes):
                chosen = TaskVolumes(chosen.names_by_path, chosen.warning or warning)
                self._volumes_by_task[work.task.task_id] = chosen
            return chosen

    async def _inherit_or_create_volumes(
        self, work: AttemptSpec, targets: Sequence[str]
    ) -> TaskVolumes | Refused:
        """Inherit the slot's volumes, unless another task of the slot may still write to them."""
        existing = await self._inspect(format_container_name(work))
        if existing is not None and existing.identity == work.identity:  # the step is repeated
            return TaskVolumes(await self._label_volumes(existing))
        others = [
            s for s in self._list_slot_tasks(work.task.slot) if s.task_id != work.task.task_id
        ]
        writers = [
            state
            for state in others
            if not state.is_finished
            and (state.container_id or state.attempt > 1 or state.task_id in self._volumes_by_task)
        ]
        if writers and not any(state.is_wanted for state in writers):
            text = "waits for the previous container to stop, to inherit its anonymous volumes"
            return Refused(RefusalKind.OTHER, text, retryable=True)
        for state in others:  # an ended task may not have been cleaned up yet
            attempts = range(max(1, state.container_number - 2), state.container_number + 1)
            references = [
                format_attempt_container_name(state.task_id, state.slot, n) for n in attempts
            ]
            if state.container_id:  # it may be renamed
                references.append(state.container_id)
            for reference in references:
                if (container := await self._inspect(reference)) is not None:
                    await self._label_volumes(container)
        volumes = await self._runtime.list_volumes((LABEL_VOLUME_CLUSTER, work.cluster_id))
        names, remark, pinned = {}, "", list_pinned_volumes(work)
        by_name = {volume.name: volume for volume in volumes}
        # Revisions begin at 1 again after `down`, which a node that was away has not seen.
        is_update = work.spec_entry.service_revision > 1 and (
            bool(others) or work.task.task_id in self._successors
        )
        for target in targets:
            name = find_inherited_volume(work, target, volumes)
            if target in pinned:  # it was checked, or created, with the named volumes
                # A large volume is pinned without a look at its files.
                pin = pinned[target].name
                is_in_use = is_update and name == pin
                if is_in_use or not await self._is_unwritten(by_name.get(pin), is_pinned=True):
                    names[target] = pin
                    continue
                name = "" if name == pin else name
            if not is_update and await self._is_unwritten(by_name.get(name), is_pinned=False):
                name = ""
            if not name or writers:
                request = build_anonymous_volume_request(work, target)
                if (refused := await self._runtime.ensure_volume(request)) is not None:
                    return refused
                self._on_volume_changed()
                remark = NEW_VOLUMES_WARNING if name else remark
                name = request.name
            names[target] = name
        return TaskVolumes(names, remark)

    async def _is_unwritten(self, volume: Volume | None, *, is_pinned: bool) -> bool:
        """Return whether a volume is known to have only the unchanged files of an image."""
        if volume is None or not (filled_unix_s := find_filled_unix_s(volume, is_pinned=is_pinned)):
            return False
        try:
            directory = await self._runtime.find_volume_directory(volume.name)
        except DrayError:  # in doubt, it has data
            return False
        return bool(directory) and not await asyncio.to_thread(
            has_files, directory, filled_unix_s, entries_max=math.inf
        )

    async def record_volume_use(self, work: AttemptSpec, container_id: str) -> None:
        """Label the volumes of a task's container, which an earlier daemon may have created."""
        known = self._volumes_by_task.get(work.task.task_id)
        if known is not None and known.warning:  # the slot now runs without one of its volumes
            self._on_volume_changed()
        if work.has_task_scoped_volumes or (known is not None and not known.names_by_path):
            return
        container = await self._inspect(container_id, INSPECT_CACHE_MAX_AGE_S)
        if container is not None:
            self._volumes_by_task[work.task.task_id] = TaskVolumes(
                await self.retain_volumes(container, work)
            )

    async def _inspect(self, reference: str, seen_within_s: float = 0.0) -> Container | None:
        """Return a container, unless it is damaged: that one stays, and so do its volumes."""
        try:
            return await self._runtime.inspect(reference, seen_within_s=seen_within_s)
        except EngineFailed:
            return None

    async def retain_volumes(
        self, container: Container, work: AttemptSpec | None = None
    ) -> dict[str, str]:
        """Label a container's anonymous volumes so that they outlive it; return them by path."""
        async with self._lock:
            return await self._label_volumes(container, work)

    async def _label_volumes(
        self, container: Container, work: AttemptSpec | None = None
    ) -> dict[str, str]:
        identity = container.identity
        if identity is None or not container.volumes:
            return {}
        if (
            container.has_task_scoped_volumes
            or identity.slot.project == STANDALONE_SERVICES_PROJECT
        ):
            return {}
        volumes = await self._runtime.list_volumes((LABEL_VOLUME_CLUSTER, identity.cluster_id))
        by_name = {volume.name: volume for volume in volumes}
        names = {}
        for mount in container.volumes:
            known = by_name.get(mount.name)
            labels = build_last_used_labels(container, mount, known, work)
            if labels is None:
                continue
            names[mount.target] = mount.name
            if known is None or labels != dict(known.labels):
                try:
                    await self._runtime.label_volume(mount.name, string_map(labels))
                except DrayError:
                    if mount.is_anonymous:
                        raise  # it would be removed with the container; others only lack the time
                self._on_volume_changed()
        return names

    def forget_task(self, task_id: TaskId, slot: SlotKey) -> None:
        """Forget a task; its volumes stay."""
        self._successors.update(s.task_id for s in self._list_slot_tasks(slot) if s.is_wanted)
        self._successors.discard(task_id)
        self._volumes_by_task.pop(task_id, None)
