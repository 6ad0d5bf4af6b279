"""Starts a stopped service whose container a user has started with `docker start`.

The container runs already, because the leader has marked its kept task as startable. The service is
scaled up as by `dray start`, with the same rules; the planner then assigns that task again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.errors import DrayError
from dray.names import RequestId
from dray.scheduler.application.feature import Application
from dray.scheduler.commands.commit import Committer, WriteIntent
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.projects import scale_services
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.kept_records import KeptTask
from dray.scheduler.store.core.keys import kept_task_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import ScaleServicesResponse

POLL_INTERVAL_S: Final = 0.2  # of the nodes' reports in memory, while a task is startable
IDLE_INTERVAL_S: Final = 60.0
RETRY_INTERVAL_S: Final = 1.0


class EngineStartLoop:
    """Follows the startable tasks during one leader term."""

    def __init__(self, app: Application, fence: Compare) -> None:
        environment = self._environment = app.environment
        self._fence = fence
        self._committer = Committer(
            environment.store, environment.mirror, clock=environment.clock, ids=environment.ids
        )

    async def run(self) -> None:
        """Start such services until cancelled."""
        mirror, clock = self._environment.mirror, self._environment.clock
        await mirror.wait_revision(self._fence.revision)
        while True:
            snapshot = mirror.snapshot
            tasks = [task for task in snapshot.kept_tasks.values() if _is_stopped(snapshot, task)]
            for task in filter(self._is_reported, tasks):
                try:
                    await self._start(task)
                except DrayError as error:
                    self._environment.log.warning("service not started", error=str(error))
                    await clock.sleep(RETRY_INTERVAL_S)
            most_s = POLL_INTERVAL_S if tasks else IDLE_INTERVAL_S
            await mirror.sleep_until_next_poll(snapshot.revision, clock, POLL_INTERVAL_S, most_s)

    def _is_reported(self, task: KeptTask) -> bool:
        state = self._environment.leadership.leader_state()
        node = state.observed.nodes.get(task.node_id) if state else None
        return node is not None and task.task_id in node.started_kept_tasks

    async def _start(self, task: KeptTask) -> None:
        environment = self._environment
        request_id = RequestId(environment.ids.new())
        call = WriteContext(request_id, environment.clock.unix_s())

        def draft(snapshot: Snapshot) -> Draft:
            if snapshot.kept_tasks.get(task.slot) != task or not _is_stopped(snapshot, task):
                return Draft((), (), snapshot, ScaleServicesResponse())
            try:
                made = scale_services(snapshot, task.slot.project, {task.slot.service: 1}, call)
            except DrayError as error:
                environment.log.warning("docker start refused", error=str(error))
                made = _refuse(snapshot, task)
            return replace(made, compares=(*made.compares, self._fence))

        outcome = await self._committer.write(WriteIntent(request_id, "ScaleServices", b""), draft)
        await environment.mirror.wait_revision(outcome.revision)


def _is_stopped(snapshot: Snapshot, task: KeptTask) -> bool:
    """Return whether a task is startable, and its service has yet to be started."""
    record = snapshot.services.get(task.slot.service_key)
    return task.is_startable and record is not None and record.spec.is_stopped


def _refuse(snapshot: Snapshot, task: KeptTask) -> Draft:
    """Return the write that makes a task's node stop its container again."""
    key = kept_task_key(task.slot)
    is_unchanged = Compare(key, CompareField.MOD_REVISION, snapshot.mod_revisions[key])
    put = Put(key, encode(replace(task, is_startable=False, is_start_refused=True)))
    return Draft((is_unchanged,), (put,), snapshot, ScaleServicesResponse())
