"""Keeps tasks from starting on a replicated volume whose write lease is expiring.

The fence (`dray.node.fence`) is a separate process that stops the volume's running containers.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Protocol

from dray.errors import InvalidRequest
from dray.model import MountKind
from dray.node.agent.core.anonymous_volumes import list_pinned_volumes
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.runtime.core.exits import signal_number

LEASE_POLL_INTERVAL_S: Final = 0.5


class VolumeFence(Protocol):
    """Stops the writers of volumes at lease expiry; see `dray.node.fence`."""

    async def find_expiring(self, volumes: Collection[str]) -> str:
        """Return the first of these volumes on which no container may start; empty: none."""
        ...

    def has_stopped(self, container_id: str) -> bool:
        """Return whether the fence has signalled a container; may block briefly."""
        ...

    def forget_stop(self, container_id: str) -> None:
        """Forget that it has, before the container runs again; may block briefly."""
        ...

    def set_stop_signals(self, signals: Mapping[str, int]) -> None:
        """Replace the stop signals, by container id."""
        ...


class NullFence:
    """Fences nothing: for nodes without replicated volumes."""

    async def find_expiring(self, volumes: Collection[str]) -> str:
        """Return no volume."""
        return ""

    def has_stopped(self, container_id: str) -> bool:
        """Return False."""
        return False

    def forget_stop(self, container_id: str) -> None:
        """Do nothing."""

    def set_stop_signals(self, signals: Mapping[str, int]) -> None:
        """Do nothing."""


def _list_volume_names(work: AttemptSpec) -> list[str]:
    """Return Docker's names of the project volumes that an attempt mounts."""
    keys = {
        mount.source
        for mount in work.spec_entry.template.container.mounts
        if mount.kind in (MountKind.VOLUME, MountKind.CLUSTER)
    }
    keys |= {volume.key for volume in list_pinned_volumes(work).values()}
    return [volume.name for volume in work.project_parts.volumes if volume.key in keys]


class WriteLeaseGate:
    """Consults the fence about the tasks that mount named volumes; others cost nothing."""

    def __init__(self, fence: VolumeFence) -> None:
        self._fence = fence

    async def describe_wait(self, work: AttemptSpec) -> str:
        """Return why an attempt may not start now; empty: it may."""
        names = _list_volume_names(work)
        if names and (name := await self._fence.find_expiring(names)):
            return f"waits for the write lease of volume {name}: its witnesses do not respond"
        return ""

    async def has_stopped(self, work: AttemptSpec, container_id: str) -> bool:
        """Return whether the fence has signalled an attempt's container."""
        return bool(_list_volume_names(work) and await self.filter_stopped([container_id]))

    async def forget_stop(self, work: AttemptSpec, container_id: str) -> None:
        """Keep the fence's stop of an earlier run from explaining a container's next exit."""
        if await self.has_stopped(work, container_id):
            await asyncio.to_thread(self._fence.forget_stop, container_id)

    async def filter_stopped(self, container_ids: Collection[str]) -> set[str]:
        """Return those of the containers that the fence has signalled."""
        if not container_ids or isinstance(self._fence, NullFence):
            return set()
        return await asyncio.to_thread(set, filter(self._fence.has_stopped, container_ids))

    @staticmethod
    def has_stop_signal(work: AttemptSpec) -> bool:
        """Return whether the fence needs to know the stop signal of an attempt's container."""
        return bool(work.spec_entry.template.container.stop_signal and _list_volume_names(work))

    def set_containers(self, containers: Iterable[tuple[str, AttemptSpec]]) -> None:
        """Pass the stop signals of all containers of the node, given by id, to the fence."""
        signals = {}
        for container_id, work in containers:
            if self.has_stop_signal(work):
                with contextlib.suppress(InvalidRequest):  # Docker rejects it too
                    name = work.spec_entry.template.container.stop_signal
                    signals[container_id] = signal_number(name)
        self._fence.set_stop_signals(signals)
