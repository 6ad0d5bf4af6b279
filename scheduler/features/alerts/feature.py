"""Serves the RPCs for problems and alerts, and runs the leader's loop that they share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import FailedPrecondition
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.visibility import find_tenant_scope
from dray.scheduler.application.feature import Application, Feature, Handlers, LeadingDaemon, Loops
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.alerts.core import drafts, routing
from dray.scheduler.features.alerts.core.messages import TEST_MESSAGE
from dray.scheduler.features.alerts.loop import ProblemLoop, fetch_etcd_statuses
from dray.scheduler.features.alerts.sender import SEND_TIMEOUT_S, identify_service, send_message
from dray.scheduler.features.cluster.core.problems import list_cluster_symptoms
from dray.scheduler.features.cluster.status import UNCACHED_COUNT_TASKS_MAX, StatusHandlers
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.etcd_servers import etcd_statuses
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.alert_records import AlertTargetRecord, ProblemLog
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare
from dray.views import (
    AlertTarget,
    Diagnosis,
    EtcdStatus,
    ListAlertTargetsResponse,
    ListProblemsResponse,
    Problem,
    Silence,
    TestAlertTargetResponse,
)

_FORWARD_TIMEOUT_S: Final = SEND_TIMEOUT_S + 3.0


class AlertService(Handlers):
    """The problems and alerts of one scheduler."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._loop: ProblemLoop | None = None

    async def run(self, fence: Compare) -> None:
        """Track problems and send alerts until cancelled; `fence` holds while this one leads."""
        # The election's revision, so that the mirror has all writes of the previous leader.
        await self._environment.mirror.wait_revision(fence.revision)
        self._loop = ProblemLoop(self._app, fence)
        try:
            await self._loop.run()
        finally:
            self._loop = None

    def list_problems(self, snapshot: Snapshot) -> list[Problem]:
        """Return the lasting problems, and those that have ended lately."""
        if self._loop:
            return self._loop.list_problems()
        return [item.problem for item in (snapshot.problem_log or ProblemLog()).problems]

    @Rpc("ListProblems", Right.READ, Routing.PREFER_LEADER)
    async def serve_problems(self, request: cluster_pb2.ListProblemsRequest) -> HandlerResult:
        """Return the problems, with a diagnosis if that is asked for."""
        etcd = self._loop.etcd if self._loop else ()
        # Asking again would wait for a member that is known to be down.
        if request.with_diagnosis and not request.project and all(s.is_healthy for s in etcd):
            etcd = await fetch_etcd_statuses(self._environment, self._states)
        state, diagnosis = self._states.current(), None
        if request.with_diagnosis:
            diagnosis = await self._diagnose(state, etcd, request.header.caller, request.project)
        silences = routing.list_silences(state.snapshot, state.now_unix_s)
        problems = [
            replace(problem, is_silenced=routing.is_silenced(problem, silences))
            for problem in self.list_problems(state.snapshot)
            if request.project in ("", problem.project)
            and (request.with_ended or not problem.ended_unix_s)
        ]
        problems.sort(key=lambda p: (bool(p.ended_unix_s), -(p.ended_unix_s or p.since_unix_s)))
        reply = ListProblemsResponse(problems=tuple(problems), diagnosis=diagnosis)
        return HandlerResult(reply, state)

    @Rpc(
        "GetStatus",
        Right.READ,
        Routing.PREFER_LEADER,
        operator_fields=("problems", "orphans", "last_round", "upgrade", "relayed_transfers"),
    )
    async def _get_status(self, request: cluster_pb2.GetStatusRequest) -> HandlerResult:
        """Diagnose the observation that the status counts, so that they cannot disagree."""
        store, is_own = await self._environment.store_status(), self._environment.has_managed_etcd
        result = await self._app.get(StatusHandlers).get_status(request, store)
        if not request.with_diagnosis:
            return result
        state = result.state
        etcd = etcd_statuses(store, state, "", "", is_own=is_own)
        if self._loop is not None:
            self._loop.etcd = etcd  # the dashboards must not show an older poll
        is_fresh = state.task_index.task_count <= UNCACHED_COUNT_TASKS_MAX
        diagnosis = await self._diagnose(state, etcd, request.header.caller, is_fresh=is_fresh)
        return replace(result, reply=replace(result.reply, diagnosis=diagnosis))

    async def _diagnose(
        self,
        state: ClusterState,
        etcd: Sequence[EtcdStatus],
        caller: str,
        project: str = "",
        *,
        is_fresh: bool = False,
    ) -> Diagnosis:
        # The verdict must not rest on problems that the caller does not get to see.
        tenant = find_tenant_scope(state.snapshot, caller)

        def is_wanted(problem: Problem) -> bool:
            is_visible = tenant is None or tenant.has_project(problem.project)
            return is_visible and state.snapshot.is_in_scope(problem.project, project)

        if self._loop is not None and state.leader_state is not None:
            diagnosis = await self._loop.diagnose(state, etcd, is_wanted, is_fresh=is_fresh)
        else:
            unobserved = replace(state, leader_state=None)
            symptoms = list_cluster_symptoms(unobserved, etcd)
            diagnosis = diagnose(unobserved, symptoms, (), is_wanted=is_wanted)
        silences = routing.list_silences(state.snapshot, state.now_unix_s)
        marked = (
            replace(problem, is_silenced=routing.is_silenced(problem, silences))
            for problem in diagnosis.problems
        )
        return replace(diagnosis, problems=tuple(sorted(marked, key=lambda p: p.is_silenced)))

    @Rpc("ListAlertTargets", Right.INSPECT, Routing.PREFER_LEADER)
    async def _list_targets(self, _: cluster_pb2.ListAlertTargetsRequest) -> HandlerResult:
        state, loop = self._states.current(), self._loop
        records = sorted(state.snapshot.alert_targets.items())
        targets = [_align_log_options(record.target) for _, record in records]
        reply = ListAlertTargetsResponse(
            targets=tuple(map(loop.alerts.describe, targets) if loop else targets),
            silences=tuple(routing.list_silences(state.snapshot, state.now_unix_s)),
        )
        return HandlerResult(reply, state)

    # For admins, because the leader sends requests to its URL.
    @Rpc("SetAlertTarget", Right.ADMINISTER)
    async def _set_target(self, request: cluster_pb2.SetAlertTargetRequest) -> HandlerResult:
        given = from_proto(request.target, AlertTarget, name="target")
        drafts.check_url(request.url)
        service_name = await identify_service(request.url, is_heartbeat=given.is_heartbeat)
        target = replace(given, service_name=service_name, sent_unix_s=0.0, problem="")
        target = _align_log_options(target)

        def seal(named: AlertTarget) -> AlertTargetRecord:
            record = AlertTargetRecord(named, request.url.encode())
            return self._environment.sealer.seal(record)

        result = await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: drafts.set_target(
                snapshot, target, seal, call, may_replace=request.replace
            ),
        )
        unknown = [name for name in target.projects if name not in result.state.snapshot.projects]
        warnings = (f"there is no project {name} yet" for name in unknown)
        return result.with_warnings(warnings)

    @Rpc("RemoveAlertTarget", Right.ADMINISTER)
    async def _remove_target(self, request: cluster_pb2.RemoveAlertTargetRequest) -> HandlerResult:
        return await self._writer.commit_or_dry_run(
            request, lambda snapshot, call: drafts.remove_target(snapshot, request.name, call)
        )

    @Rpc("SetSilence", Right.OPERATE)
    async def _set_silence(self, request: cluster_pb2.SetSilenceRequest) -> HandlerResult:
        scope = Silence(request.project, request.service, request.node)
        return await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: drafts.set_silence(snapshot, scope, request.duration_s, call),
        )

    # From the leader, whose network is the one that counts.
    @Rpc("TestAlertTarget", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=_FORWARD_TIMEOUT_S)
    async def _test_target(self, request: cluster_pb2.TestAlertTargetRequest) -> HandlerResult:
        state = self._states.current()
        record = drafts.find_target(state.snapshot, request.name)
        url = self._environment.sealer.unseal(record).url.decode()
        try:
            await send_message(url, TEST_MESSAGE, record.target.service_name)
        except FailedPrecondition as error:
            error.message = f"{request.name} did not accept the test: {error.message}"
            raise
        return HandlerResult(TestAlertTargetResponse(), state)


def _align_log_options(target: AlertTarget) -> AlertTarget:
    """Make both options agree, since earlier leaders and clients read only `omits_logs`."""
    includes_logs = target.includes_logs and not target.omits_logs
    return replace(target, includes_logs=includes_logs, omits_logs=not includes_logs)


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    return {"problems": partial(daemon.app.get(AlertService).run, daemon.term.fence)}


ALERTS: Final = Feature(handlers=(AlertService,), leader_loops=_list_leader_loops)
