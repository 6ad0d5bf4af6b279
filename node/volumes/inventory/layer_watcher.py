"""Reports the tasks that keep a database in their containers, at little cost to an idle node.

The reports may be late. They only tell users and steer planning: before the leader moves a task,
it asks for a new inspection.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.node_messages import LayerReport, TaskLayer
from dray.errors import DrayError
from dray.names import TaskId
from dray.node.runtime.interface import Runtime
from dray.node.runtime.setups import ContainerSetup
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.inventory.layers import LayerScan, list_changed_files, scan_layer
from dray.views.changed_files import ChangedFiles

POLL_INTERVAL_S: Final = 15.0
_BUSY_SHARE_MAX: Final = 0.000_2  # of one core, for all containers together
_PAUSE_MAX_S: Final = 3_600.0
_CONCURRENT_SCANS_MAX: Final = 4  # each takes a thread of the daemon's shared pool


@dataclass(slots=True)
class _Container:
    """What is known about one container; times are monotonic."""

    finding: TaskLayer
    first_seen_at_s: float
    check_at_s: float = 0.0
    scan_at_s: float = 0.0
    setup: ContainerSetup | None = None
    scan: LayerScan = field(default_factory=LayerScan)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class LayerWatcher:
    """Inspects the writable layers of the node's tasks."""

    def __init__(
        self, runtime: Runtime, clock: Clock, list_containers: Callable[[], Mapping[TaskId, str]]
    ) -> None:
        """Watch the tasks that `list_containers` returns with the ids of their containers."""
        self._runtime = runtime
        self._clock = clock
        self._list_containers = list_containers
        self._containers: dict[str, _Container] = {}
        self._scans = asyncio.Semaphore(_CONCURRENT_SCANS_MAX)
        self._changed = ChangeSignal()
        self.report = LayerReport()

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await sleep_in_step(self._clock, POLL_INTERVAL_S)
            await self.poll()

    async def send_reports(self, send: Callable[[LayerReport], Awaitable[None]]) -> None:
        """Send each new report on one stream, beginning after the first inspection."""
        version = 0
        while True:
            version = await self._changed.wait(version)
            await send(self.report)

    async def poll(self) -> None:
        """Read the layers that are new, and those that have changed and whose turn has come."""
        running = self._list_containers().items()
        self._containers = {key: self._track(task_id, key) for task_id, key in running}
        now_s = self._clock.monotonic_s()
        due = {key: item for key, item in self._containers.items() if now_s >= item.check_at_s}
        for container_id in await asyncio.to_thread(self._list_changed, due) if due else ():
            if now_s >= due[container_id].scan_at_s:
                await self._scan(container_id, due[container_id])
        self._publish()
        if not self._changed.version:  # even an empty first report tells the leader something
            self._changed.notify()

    async def inspect(self, task_id: TaskId) -> TaskLayer:
        """Read a task's layer now."""
        if (container_id := self._list_containers().get(task_id)) is None:
            return TaskLayer(task_id)
        container = self._track(task_id, container_id)
        await self._scan(container_id, container)
        self._publish()
        return container.finding

    async def list_files(self, container_id: str) -> ChangedFiles:
        """Return what a container has changed outside its mounts."""
        return await list_changed_files(self._runtime, container_id, self._scans)

    def _track(self, task_id: TaskId, container_id: str) -> _Container:
        if container_id not in self._containers:
            self._containers[container_id] = _Container(
                TaskLayer(task_id), self._clock.monotonic_s()
            )
        return self._containers[container_id]

    def _list_changed(self, containers: Mapping[str, _Container]) -> list[str]:
        """Return the containers whose last scan is outdated; blocks."""
        changed = []
        for container_id, container in containers.items():
            before_s = time.thread_time()
            if not container.scan.is_current():
                changed.append(container_id)
            container.check_at_s = self._schedule(container, time.thread_time() - before_s)
        return changed

    async def _scan(self, container_id: str, container: _Container) -> None:
        async with container.lock, self._scans:
            try:
                # Without `layers`, they are found by the pid, which changes with each start.
                if container.setup is None or not container.setup.layers:
                    container.setup = await self._runtime.read_setup(container_id)
                setup = container.setup
                container.scan = await scan_layer(self._runtime, setup) if setup else LayerScan()
            except DrayError as error:  # the databases of the last scan are still reported
                container.scan = LayerScan(cost_s=POLL_INTERVAL_S)
                container.finding = replace(container.finding, problem=error.message[:200])
            else:
                databases = tuple(container.scan.databases)
                container.finding = TaskLayer(
                    container.finding.task_id,
                    databases,
                    created_unix_s=setup.created_unix_s if setup else 0.0,
                )
            container.scan_at_s = self._schedule(container, container.scan.cost_s)

    def _schedule(self, container: _Container, cost_s: float) -> float:
        """Return when to repeat some work. It is sooner at first, when most databases appear."""
        now_s = self._clock.monotonic_s()
        affordable_s = cost_s * len(self._containers) / _BUSY_SHARE_MAX
        return now_s + min(affordable_s, now_s - container.first_seen_at_s, _PAUSE_MAX_S)

    def _publish(self) -> None:
        findings = (container.finding for container in self._containers.values())
        report = LayerReport(tuple(item for item in findings if item.databases or item.problem))
        if report != self.report:
            self.report = report
            self._changed.notify()
