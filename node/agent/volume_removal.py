"""Removes the volumes of projects that were removed with `dray down -v`.

The leader repeats its request until the node's report shows the volumes gone, so nothing is stored
here, and a removal that fails is left to the next request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.names import ClusterId
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    filter_removable_volumes,
)
from dray.node.runtime.interface import Runtime
from dray.node.system.signals import ChangeSignal

VOLUMES_PER_REQUEST_MAX: Final = 1_000  # volumes of one project
QUEUED_PROJECTS_MAX: Final = 100  # in the queue; the leader asks again for the others


class VolumeRemover:
    """Removes volumes, one project after the other, in `run`."""

    def __init__(
        self,
        runtime: Runtime,
        tasks: TaskTable,
        log: Logger,
        removed: Callable[[], None],
        make_way: Callable[[str], Awaitable[None]],
    ) -> None:
        """Start with an empty queue.

        Args:
            removed: Called after each handled request.
            make_way: Removes the abandoned containers that have a volume.
        """
        self._make_way = make_way
        self._runtime = runtime
        self._tasks = tasks
        self._log = log
        self._on_removed = removed
        self._queued_names_by_project: dict[str, tuple[str, ...]] = {}
        self._request_added = ChangeSignal()
        self._current_project: str | None = None

    def enqueue_removal(self, project: str, names: Iterable[str]) -> None:
        """Queue volumes of a project for removal; replaces an earlier request for the project."""
        if (
            project in self._queued_names_by_project
            or len(self._queued_names_by_project) < QUEUED_PROJECTS_MAX
        ):
            self._queued_names_by_project[project] = tuple(names)[:VOLUMES_PER_REQUEST_MAX]
            self._request_added.notify()

    @property
    def is_busy(self) -> bool:
        """Whether a request is queued or being handled."""
        return bool(self._queued_names_by_project) or self._current_project is not None

    async def run(self, cluster_id: ClusterId) -> None:
        """Handle requests until cancelled."""
        number = 0
        while True:
            number = await self._request_added.wait(number)
            while self._queued_names_by_project:
                project = next(iter(self._queued_names_by_project))
                names = self._queued_names_by_project.pop(project)
                self._current_project = project
                try:
                    await self._remove_project_volumes(project, names, cluster_id)
                except DrayError as error:
                    self._log.warning("volumes not removed", project=project, error=str(error))
                finally:
                    self._current_project = None

    async def _remove_project_volumes(
        self, project: str, names: tuple[str, ...], cluster_id: ClusterId
    ) -> None:
        if any(state.slot.project == project for state in self._tasks.states.values()):
            self._log.info("volumes not removed", project=project, reason="tasks are still here")
            return
        volumes = await self._runtime.list_volumes((LABEL_VOLUME_CLUSTER, cluster_id))
        for name in filter_removable_volumes(names, volumes, project, cluster_id):
            await self._make_way(name)
            refused = await self._runtime.remove_volume(name)
            if refused is None:
                self._log.info("volume removed", project=project, volume=name)
            else:
                self._log.warning(
                    "volume not removed", project=project, volume=name, reason=refused.message
                )
        # Also if none was left: the leader asks because the last report still lists one.
        self._on_removed()
