"""Lists jobs with their next and last runs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.errors import InvalidRequest
from dray.model import JOB_KINDS, ONLY_BY_HAND, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_project, find_service
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.records import JobVerdict, RunVerdict
from dray.views import Job, ListJobsResponse, Run, SlotState, Task
from dray.views.text import join_truncated

NODES_PER_RUN_MAX: Final = 100
_RUNS_NAMED_MAX: Final = 3
_RUN_OVERHEAD_BYTES: Final = 200  # of a run in a reply, without its reason and its nodes; about
_NODE_NAME_BYTES_MAX: Final = 65  # of a node, at most
_FINISHED_STATES: Final = frozenset({SlotState.COMPLETED, SlotState.FAILED})


class JobHandlers(Handlers):
    """The RPC that lists jobs."""

    @Rpc("ListJobs", Right.READ, Routing.PREFER_LEADER)
    async def list_jobs(self, request: cluster_pb2.ListJobsRequest) -> HandlerResult:
        """Return jobs by project and name."""
        sizes: Counter[ServiceKey] = Counter()

        def keys(state: ClusterState) -> list[ServiceKey]:
            for (key, _), verdict in state.snapshot.run_verdicts.items():
                names = min(len(verdict.node_ids), NODES_PER_RUN_MAX)
                sizes[key] += (
                    _RUN_OVERHEAD_BYTES
                    + len(verdict.reason.encode())
                    + names * _NODE_NAME_BYTES_MAX
                )
            return _requested_job_keys(state, request)

        page = self._app.paginator.paginate(
            request, keys, lambda _, key: _RUN_OVERHEAD_BYTES + sizes[key]
        )

        def jobs_of(state: ClusterState) -> tuple[Job, ...]:
            runs = _JobRunIndex(state)
            return tuple(runs.job_view(key) for key in page.items)

        jobs = await asyncio.to_thread(jobs_of, page.state)  # time zones are read from files
        return HandlerResult(
            ListJobsResponse(jobs=jobs, next_page_token=page.next_token), page.state
        )


def job_view(state: ClusterState, key: ServiceKey) -> Job | None:
    """Return a job with its runs; None for a service that is no job and has none. Reads files."""
    job = _JobRunIndex(state).job_view(key)
    is_job = state.snapshot.services[key].spec.mode.kind in JOB_KINDS
    return job if is_job or job.runs else None


def describe_other_runs(state: ClusterState, key: ServiceKey, number: int) -> tuple[str, ...]:
    """Return a warning if a job has runs in progress besides a new one. Reads files."""
    record = state.snapshot.services.get(key)
    if record is None or record.spec.mode.kind not in JOB_KINDS:  # one-off commands often overlap
        return ()
    runs = _JobRunIndex(state).job_view(key).runs
    others = [run for run in runs if run.exit_code is None and run.number != number]
    if not others:
        return ()
    names = (f"run {run.number}" if run.number else "the run of its deployment" for run in others)
    listed = join_truncated([*names], _RUNS_NAMED_MAX)
    return (f"{key.project}/{key.service} has not finished {listed}; the new run does not wait",)


def _requested_job_keys(
    state: ClusterState, request: cluster_pb2.ListJobsRequest
) -> list[ServiceKey]:
    """Return the requested jobs, and services that have had a one-off run."""
    if request.project:
        find_project(state.snapshot, request.project)
    services, wanted = state.snapshot.services, frozenset(request.services)
    ran = {key for key, _ in state.snapshot.run_verdicts} | {
        ServiceKey(key.project, run.job)
        for key, record in services.items()
        if (run := record.spec.dray.run) is not None
    }
    for name in request.services:
        if ServiceKey(request.project, name) not in ran:
            find_service(state.snapshot, request.project, name)
    jobs = {
        key
        for key, record in services.items()
        if record.spec.dray.run is None and record.spec.mode.kind in JOB_KINDS
    }
    return sorted(
        key
        for key in jobs | ran
        if (not request.project or key.project == request.project)
        and (not wanted or key.service in wanted)
    )


class _JobRunIndex:
    """The runs of all jobs of one state."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        snapshot = state.snapshot
        self._finished_runs: dict[ServiceKey, list[RunVerdict]] = {}
        for (key, _), verdict in snapshot.run_verdicts.items():
            self._finished_runs.setdefault(key, []).append(verdict)
        self._active_runs: dict[ServiceKey, list[ServiceRecord]] = {}
        for key, record in snapshot.services.items():
            if (run := record.spec.dray.run) is not None:
                job = ServiceKey(key.project, run.job)
                self._active_runs.setdefault(job, []).append(record)
        self._slot_results: dict[ServiceKey, list[JobVerdict]] = {}
        for slot, end in snapshot.job_verdicts.items():
            self._slot_results.setdefault(slot.service_key, []).append(end)

    def job_view(self, key: ServiceKey) -> Job:
        """Return the API's view of a job."""
        runs = [*map(self._run_from_service, self._active_runs.get(key, ()))]
        runs += map(self._run_from_verdict, self._finished_runs.get(key, ()))
        runs.sort(key=lambda run: run.number, reverse=True)  # a wrong clock may have dated some
        record = self._state.snapshot.services.get(key)
        if record is None:
            return Job(key.project, key.service, runs=tuple(runs))
        dray, cron = record.spec.dray, self._state.snapshot.cron_verdicts.get(key)
        if record.spec.mode.kind in JOB_KINDS and not dray.schedule and record.spec.scale:
            initial = self._run_from_service(record)  # it has no number
            runs.insert(sum(run.created_unix_s >= initial.created_unix_s for run in runs), initial)
        return Job(
            key.project,
            key.service,
            dray.schedule,
            dray.schedule_timezone,
            self._next_run_unix_s(record),
            cron.waits_unix_s if cron else 0.0,
            cron.skipped_unix_s if cron else 0.0,
            cron.skipped_reason if cron else "",
            tuple(runs),
        )

    def _next_run_unix_s(self, record: ServiceRecord) -> float:
        dray = record.spec.dray
        if dray.schedule in ("", ONLY_BY_HAND) or not record.spec.scale:
            return 0.0
        try:
            schedule = Schedule.parse(dray.schedule, dray.schedule_timezone)
        except InvalidRequest:  # the leader's note tells what is wrong
            return 0.0
        return schedule.next_time_after(self._state.now_unix_s) or 0.0

    def _run_from_verdict(self, verdict: RunVerdict) -> Run:
        return Run(
            verdict.run.number,
            verdict.run.due_unix_s,
            verdict.created_unix_s,
            verdict.started_unix_s,
            verdict.ended_unix_s,
            verdict.exit_code,
            verdict.reason,
            self._node_names(verdict.node_ids),
            verdict.by,
        )

    def _run_from_service(self, record: ServiceRecord) -> Run:
        """Return a run that is under way, or that of a job that runs once when it is applied."""
        key, run = ServiceKey(record.project, record.spec.name), record.spec.dray.run
        results, tasks = self._slot_results.get(key, []), self._state.tasks_of(key)
        started = [result.started_unix_s for result in results]
        started += [task.observed.started_unix_s for task in tasks if task.observed]
        node_ids = [*(item.node_id for item in results), *(item.node_id for item in tasks)]
        is_finished = run is None and bool(results) and all(map(_is_finished, tasks))
        failed = next((result for result in results if result.exit_code), None)
        pending_reason = next(
            (task.reason for task in tasks if not _is_finished(task) and task.reason), ""
        )
        return Run(
            run.number if run else 0,
            run.due_unix_s if run else 0.0,
            record.created_unix_s,
            min(filter(None, started), default=0.0),
            max(result.ended_unix_s for result in results) or record.created_unix_s
            if is_finished
            else 0.0,
            (failed.exit_code if failed else 0) if is_finished else None,
            failed.reason if failed else pending_reason,
            self._node_names(node_ids),
            record.by,
        )

    def _node_names(self, node_ids: Iterable[NodeId | None]) -> tuple[str, ...]:
        nodes = self._state.snapshot.nodes
        names = {
            nodes[node_id].name if node_id in nodes else str(node_id)
            for node_id in node_ids
            if node_id
        }
        return tuple(sorted(names)[:NODES_PER_RUN_MAX])


def _is_finished(task: Task) -> bool:
    return task.state in _FINISHED_STATES and task.task_id is None
