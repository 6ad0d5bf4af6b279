"""Handles `dray explain`: reports why a service is not in its desired state."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.crash_loops import describe_interruption
from dray.cluster.node_messages import OpenRelay
from dray.errors import DrayError, InvalidRequest
from dray.model import ServiceKey
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.preview import truncate_slots
from dray.scheduler.features.projects.core.set_notes import list_set_problems
from dray.scheduler.features.projects.core.volume_notes import list_volume_problems
from dray.scheduler.features.projects.jobs import job_view
from dray.scheduler.features.usage.core.explanation import advise_on_resources, explain_nodes
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_service
from dray.scheduler.state.core.route_failures import describe_failing_routes
from dray.scheduler.state.environment import HandlerResult
from dray.views import (
    ExplainServiceResponse,
    LogLine,
    LogLines,
    LogQuery,
    PendingExplanation,
    RestartExplanation,
    SlotState,
    Task,
)

LOG_LINES_DEFAULT: Final = 10
LOG_LINES_MAX: Final = 100
LOG_TIMEOUT_S: Final = 1.5  # for the log tails; the rest is reported without them
LISTED_ATTEMPTS_MAX: Final = 10
REPLACED_TASKS_MAX: Final = 3
RESTARTING_TASKS_MAX: Final = 10  # tasks whose logs are read
_FAILING_STATES: Final = frozenset({SlotState.FAILED, SlotState.UNHEALTHY})


class ExplainHandler(Handlers):
    """One scheduler's handler of `ExplainService`."""

    @Rpc("ExplainService", Right.READ, Routing.PREFER_LEADER)
    async def explain_service(self, request: cluster_pb2.ExplainServiceRequest) -> HandlerResult:
        """Explain why a service is not in its desired state."""
        wanted = request.log_lines_max if request.HasField("log_lines_max") else LOG_LINES_DEFAULT
        if not 0 <= wanted <= LOG_LINES_MAX:
            raise InvalidRequest(
                f"log_lines_max is {wanted}; it must be from 0 to {LOG_LINES_MAX}",
                context={"field": "log_lines_max"},
            )
        state = self._states.current()
        record = find_service(state.snapshot, request.project, request.service)
        key = ServiceKey(request.project, request.service)
        service, tasks = await self._states.run_in_thread_if_large(
            state, lambda state: (state.service_view(record), state.tasks_of(key))
        )
        shared_nodes = list_set_problems(state, key, self._environment.ids)
        unprotected = list_volume_problems(state.snapshot, key)
        notes = (*describe_failing_routes(state, key), *shared_nodes, *unprotected)
        service = replace(service, problems=(*service.problems, *notes))
        planned = await self._app.previews.preview_plan(state.leader_state, state.snapshot, key)
        pending = planned.unplaced or _pending_explanations(tasks)
        troubled = [task for task in tasks if _is_failing(task)][:RESTARTING_TASKS_MAX]
        restarting = await asyncio.gather(
            *(self._explain_restart(state, task, wanted) for task in troubled)
        )
        replaced = state.leader_state.replaced_tasks.get(key, ()) if state.leader_state else ()
        reply = ExplainServiceResponse(
            service=service,
            pending=pending,
            restarting=tuple(restarting),
            scaling=state.leader_state.scaling.get(key) if state.leader_state else None,
            job=await asyncio.to_thread(job_view, state, key),
            replaced=replaced[:REPLACED_TASKS_MAX],
            placements=tuple(explain_nodes(state.snapshot, key, tasks)),
            resource_advice=tuple(advise_on_resources(record.spec, state.snapshot.usage.get(key))),
        )
        problems = "\n".join(service.problems)
        warnings = (
            warning for warning in planned.warnings if warning.split(": ", 1)[-1] not in problems
        )
        return HandlerResult(reply, state, tuple(warnings))

    async def _explain_restart(
        self, state: ClusterState, task: Task, lines_max: int
    ) -> RestartExplanation:
        """Return the attempts and log tail of a task that keeps restarting."""
        assert task.task_id is not None
        lines = await self._read_log_tail(task, lines_max) if lines_max else ()
        earlier = (
            state.leader_state.earlier_attempts.get(task.task_id, ()) if state.leader_state else ()
        )
        attempts = (*((task.observed,) if task.observed else ()), *earlier)[:LISTED_ATTEMPTS_MAX]
        return RestartExplanation(task.slot, task.task_id, task.node_name, attempts, lines)

    async def _read_log_tail(self, task: Task, lines_max: int) -> tuple[LogLine, ...]:
        """Return a task's log tail, as far as its node sends it in time."""
        assert task.node_id is not None
        slot, now_unix_s = task.slot, self._environment.clock.unix_s()
        query = LogQuery(
            slot.project, (slot.service,), (slot.slot,), lines_max, removed_since_unix_s=now_unix_s
        )
        lines: list[LogLine] = []
        try:
            async with (
                asyncio.timeout(LOG_TIMEOUT_S),
                self._environment.relays.open(task.node_id, OpenRelay(logs=query)) as relay,
            ):
                async for message in relay.output():
                    if isinstance(message, LogLines):
                        lines += [line for line in message.lines if line.task_id == task.task_id]
        except (DrayError, TimeoutError):  # the log tail is optional
            return tuple(lines[-lines_max:])
        return tuple(lines[-lines_max:])


def _is_failing(task: Task) -> bool:
    """Return whether a task has failed, is unhealthy, or has restarted."""
    report = task.observed
    has_restarted = report is not None and bool(report.restarts or describe_interruption(report))
    return task.task_id is not None and (task.state in _FAILING_STATES or has_restarted)


def _pending_explanations(tasks: list[Task]) -> tuple[PendingExplanation, ...]:
    """Return slots that have no task, grouped by the reason that the last round gave."""
    groups: dict[str, list[Task]] = {}
    for task in tasks:
        if task.state is SlotState.PENDING:
            groups.setdefault(task.reason, []).append(task)
    return tuple(
        truncate_slots(PendingExplanation(tuple(task.slot for task in group), reason))
        for reason, group in groups.items()
    )
