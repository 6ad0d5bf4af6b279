"""Adds their IPv6 addresses to containers once these run, and retries what failed."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from dray.errors import DrayError, Unavailable
from dray.names import TaskId
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.faults import NetworkFaults
from dray.node.network.ipv6.host import configure_container
from dray.node.network.ipv6.router import ContainerRouter

__all__ = ["ContainerConnector"]


class ContainerConnector:
    """The containers that still lack their IPv6 address; a failure is a fault of the node."""

    def __init__(self, router: ContainerRouter, faults: NetworkFaults) -> None:
        """Start without containers."""
        self._router = router
        self._faults = faults
        self._pending_pids: dict[TaskId, int] = {}
        self._errors: dict[TaskId, str] = {}

    async def connect(self, task_id: TaskId, pid: int, task: AttachedTask | None) -> None:
        """Add a task's address to its container; without `task` it is left to `retry`."""
        self._pending_pids[task_id] = pid
        if task is None:
            return
        info = task.firewall_info
        try:
            if info.address6 in self._router.isolated_addresses:
                await asyncio.to_thread(configure_container, pid, info.address, info.address6)
            elif info.address6:
                raise Unavailable("the node's IPv6 filter is not ready")
        except (DrayError, OSError) as error:
            name = f"{task.service.project}/{task.service.service}"
            self._errors[task_id] = f"a container of {name} has no IPv6 address: {error}"
            self._faults.replace_faults("container ipv6", self._errors.values())
        else:
            if self._pending_pids.get(task_id) == pid:
                self.forget(task_id)

    async def retry(self, tasks: Mapping[TaskId, AttachedTask]) -> None:
        """Connect the containers that are still waiting."""
        for task_id in list(self._pending_pids):
            if pid := self._pending_pids.get(task_id):
                await self.connect(task_id, pid, tasks.get(task_id))

    def forget(self, task_id: TaskId) -> None:
        """Stop retrying for a task."""
        self._pending_pids.pop(task_id, None)
        if self._errors.pop(task_id, ""):
            self._faults.replace_faults("container ipv6", self._errors.values())
