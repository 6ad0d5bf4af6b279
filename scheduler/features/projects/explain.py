"""Handles `dray explain`: reports why a service is not in its desired state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.crash_loops import describe_interruption
from dray.cluster.problem_kinds import ProblemKind
from dray.errors import InvalidRequest
from dray.model import ServiceKey
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.preview import truncate_slots
from dray.scheduler.features.projects.core.causes import list_repeated_reasons
from dray.scheduler.features.projects.core.problems import find_newest_runs, list_service_symptoms
from dray.scheduler.features.projects.core.set_notes import list_set_problems
from dray.scheduler.features.projects.core.volume_notes import list_volume_problems
from dray.scheduler.features.projects.jobs import job_view
from dray.scheduler.features.projects.log_tails import add_log_tails, read_log_tail
from dray.scheduler.features.usage.core.explanation import advise_on_resources, explain_nodes
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.lookup import find_service
from dray.scheduler.state.core.route_failures import describe_failing_routes, list_route_symptoms
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.views import (
    Diagnosis,
    ExplainServiceResponse,
    LogLine,
    LogQuery,
    PendingExplanation,
    RestartExplanation,
    SlotState,
    Task,
)
from dray.views.text import format_last_output

LOG_LINES_DEFAULT: Final = 10
LOG_LINES_MAX: Final = 100
LOG_TIMEOUT_S: Final = 1.5  # for the log tails; the rest is reported without them
LISTED_ATTEMPTS_MAX: Final = 10
REPLACED_TASKS_MAX: Final = 3
RESTARTING_TASKS_MAX: Final = 10  # tasks whose logs are read
_FAILING_STATES: Final = frozenset({SlotState.FAILED, SlotState.UNHEALTHY})
_FOREIGN_KINDS: Final = frozenset({ProblemKind.CERTIFICATE, ProblemKind.DATABASE})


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
        repeated = list_repeated_reasons(state, key, tasks)
        kept = (text for text in service.problems if text not in repeated)
        service = replace(service, problems=(*kept, *notes))
        planned = await self._app.previews.preview_plan(state.leader_state, state.snapshot, key)
        pending = planned.unplaced or _pending_explanations(tasks)
        troubled = [task for task in tasks if _is_failing(task)][:RESTARTING_TASKS_MAX]
        tails = await asyncio.gather(*(self._read_log_tail(task, wanted) for task in troubled))
        restarting = [
            _explain_restart(state, task, tail[-wanted:])
            for task, tail in zip(troubled, tails, strict=True)
        ]
        diagnosis = await self._states.run_in_thread_if_large(
            state, lambda state: _diagnose_service(state, key)
        )
        failing = (
            tail
            for task, tail in zip(troubled, tails, strict=True)
            if tail
            and (task.state in _FAILING_STATES or task.is_crash_looping or _is_watched(task))
        )
        diagnosis = await self._add_output(state, diagnosis, next(failing, ()), wanted)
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
            diagnosis=diagnosis,
        )
        problems = "\n".join(service.problems)
        causes = [problem.cause for problem in diagnosis.problems if problem.cause]
        warnings = (
            warning
            for warning in planned.warnings
            if warning.split(": ", 1)[-1] not in problems
            and not any(cause in warning for cause in causes)
        )
        return HandlerResult(reply, state, tuple(warnings))

    async def _read_log_tail(self, task: Task, lines_max: int) -> tuple[LogLine, ...]:
        """Return a task's log tail, as far as its node sends it in time."""
        assert task.node_id is not None
        if not lines_max:
            return ()
        slot, now_unix_s = task.slot, self._environment.clock.unix_s()
        query = LogQuery(
            slot.project, (slot.service,), (slot.slot,), lines_max, removed_since_unix_s=now_unix_s
        )
        lines = await read_log_tail(self._environment.relays, task.node_id, query, LOG_TIMEOUT_S)
        return tuple(line for line in lines if line.task_id == task.task_id)

    async def _add_output(
        self,
        state: ClusterState,
        diagnosis: Diagnosis,
        tail: Sequence[LogLine],
        lines_max: int,
    ) -> Diagnosis:
        """Give the first problem the output of a failing task, or of one that is gone."""
        first, others = diagnosis.problems[:1], diagnosis.problems[1:]
        if not (first and lines_max):
            return diagnosis
        if tail:
            problem = replace(first[0], log_lines=format_last_output(tail, lines_max))
        else:
            relays = self._environment.relays
            (problem,) = await add_log_tails(relays, state, first, lines_max, LOG_TIMEOUT_S)
        return replace(diagnosis, problems=(problem, *others))


def _diagnose_service(state: ClusterState, key: ServiceKey) -> Diagnosis:
    """Check the service anew; what other features have found about it is in the problem log."""
    tracked = (state.snapshot.problem_log or ProblemLog()).problems
    symptoms = [
        Symptom(item.topic, 0.0, item.problem)
        for item in tracked
        if item.problem.kind in _FOREIGN_KINDS and not item.problem.ended_unix_s
    ]
    if state.leader_state is not None:
        symptoms += list_service_symptoms(state, key, find_newest_runs(state))
        symptoms += list_route_symptoms(state, key)
    return diagnose(
        state,
        symptoms,
        tracked,
        is_wanted=lambda problem: ServiceKey(problem.project, problem.service) == key,
    )


def _explain_restart(
    state: ClusterState, task: Task, lines: tuple[LogLine, ...]
) -> RestartExplanation:
    """Return the attempts and log tail of a task that keeps restarting."""
    assert task.task_id is not None
    earlier = state.list_earlier_attempts(task.task_id)
    attempts = (*((task.observed,) if task.observed else ()), *earlier)[:LISTED_ATTEMPTS_MAX]
    return RestartExplanation(task.slot, task.task_id, task.node_name, attempts, lines)


def _is_watched(task: Task) -> bool:
    """Return whether a task has crashed so recently that its reason still says so."""
    return bool(task.observed and task.observed.short_runs_s and task.reason)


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
