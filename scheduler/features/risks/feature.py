"""Serves the RPCs that predict losses, in short slices between the leader's planning rounds."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from dray.api.v1 import cluster_pb2
from dray.cluster.notices import Notice, NoticeKind, format_notices
from dray.errors import DrayError, InvalidRequest, NotLeader
from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.visibility import find_tenant_scope
from dray.scheduler.application.feature import Application, Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.risks.core.drains import check_drain
from dray.scheduler.features.risks.core.effects import (
    ASSUMPTION,
    DEGRADED,
    INTERRUPTION,
    OUTAGE,
    SEVERITIES,
    UNKNOWN,
)
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.risks.core.open_ports import list_open_databases
from dray.scheduler.features.risks.core.prediction import (
    list_failure_domains,
    list_project_nodes,
    predict_risks,
)
from dray.scheduler.features.risks.core.rehearsal import Steps, rehearse_deployment
from dray.scheduler.features.risks.survey import gather_facts
from dray.scheduler.features.volumes.core.backups.first import list_unsaved_risks
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_node, find_project, project_spec
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import CheckDrainResponse, ListRisksResponse, Risk
from dray.views.text import describe_risk

TIMEOUT_S: Final = 60.0
QUICK_TIMEOUT_S: Final = 0.3
QUICK_TASKS_MAX: Final = 2_000  # with more, a quick prediction is not even tried
CACHE_TTL_S: Final = 600.0
PREVIEW_TIMEOUT_S: Final = 1.5  # a forwarded dry run has 3 s
CONFIRMATION_S: Final = 3.0  # longer than it takes to notice that another node has gone down
RISKS_MAX: Final = 5_000
_PREVIEW_RISKS_MAX: Final = 10
_CONCURRENT_PREDICTIONS_MAX: Final = 4
_SLICE_S: Final = 0.02
_ROUND_WAIT_MAX_S: Final = 2.0  # a round that fails does not report its end


class _Prediction(NamedTuple):
    """The risks of the whole cluster, kept for callers that cannot wait for new ones."""

    made_at_s: float
    layout: int
    risks: list[Risk]

    def is_current(self, state: ClusterState, now_s: float) -> bool:
        """Return whether it is recent, and nothing was deployed, moved or lost since."""
        return now_s - self.made_at_s < CACHE_TTL_S and self.layout == _digest_layout(state)


def _digest_layout(state: ClusterState) -> int:
    snapshot = state.snapshot
    observed = state.leader_state.observed.nodes if state.leader_state else {}
    facts = (
        *(
            (key, item.revision)
            for key, item in snapshot.services.items()
            if not item.spec.dray.run
        ),
        *(
            (key, pin.node_id, pin.replication and pin.replication.holders)
            for key, pin in snapshot.volume_pins.items()
        ),
        *((node_id, node.availability) for node_id, node in snapshot.nodes.items()),
        *((node_id, node.condition) for node_id, node in observed.items()),
    )
    return hash(frozenset(facts))


class RiskHandlers(Handlers):
    """The predictions of one scheduler."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._slice_lock = asyncio.Lock()
        self._admission = asyncio.Semaphore(_CONCURRENT_PREDICTIONS_MAX)
        self._cached: _Prediction | None = None

    @Rpc("ListRisks", Right.READ, Routing.LEADER, forward_timeout_s=TIMEOUT_S + 3)
    async def list_risks(self, request: cluster_pb2.ListRisksRequest) -> HandlerResult:
        """Return what the loss of each node and each zone would take down."""
        state, now_s = self._states.current(), self._environment.clock.monotonic_s()
        if request.project:
            find_project(state.snapshot, request.project)
        tenant = find_tenant_scope(state.snapshot, request.header.caller)

        def is_wanted(project: str) -> bool:
            is_visible = not tenant or tenant.has_project(project)
            return is_visible and state.snapshot.is_in_scope(project, request.project)

        risks, age_s, project_nodes = None, 0.0, []
        if not request.is_quick or state.task_index.task_count <= QUICK_TASKS_MAX:
            with contextlib.suppress(TimeoutError):
                timeout_s = QUICK_TIMEOUT_S if request.is_quick else TIMEOUT_S
                async with asyncio.timeout(timeout_s), self._admission:
                    base = await self._survey(self._build_context(state), is_wanted)
                    risks = await self._run(predict_risks(base))
                    if not request.is_quick:
                        project_nodes = await asyncio.to_thread(list_project_nodes, base)
        if risks is not None:
            if not (request.project or tenant):
                self._cached = _Prediction(now_s, _digest_layout(state), risks)
        elif request.is_quick and self._cached and self._cached.is_current(state, now_s):
            age_s, risks = now_s - self._cached.made_at_s, self._cached.risks
        else:
            risks = [
                Risk("", UNKNOWN, "state", "the prediction took too long", "dray cluster risks")
            ]
        risks = [*risks, *list_unsaved_risks(state.snapshot)]
        risks.sort(key=lambda risk: SEVERITIES.index(risk.severity))
        risks = [risk for risk in risks if not risk.project or is_wanted(risk.project)]
        reply = ListRisksResponse(
            risks=tuple(risks[:RISKS_MAX]),
            is_safe=not any(map(_is_lasting, risks)),
            omitted=max(0, len(risks) - RISKS_MAX),
            age_s=age_s,
            projects=tuple(item for item in project_nodes if is_wanted(item.project))[:RISKS_MAX],
        )
        if request.is_quick:
            return HandlerResult(reply, state)
        projects = list(filter(is_wanted, sorted(state.snapshot.projects)))
        warnings = await asyncio.to_thread(_describe_open_databases, state.snapshot, projects)
        return HandlerResult(reply, state, warnings)

    @Rpc("CheckDrain", Right.INSPECT, Routing.LEADER, forward_timeout_s=TIMEOUT_S + 3)
    async def check_drain(self, request: cluster_pb2.CheckDrainRequest) -> HandlerResult:
        """Return whether drained nodes may be switched off now."""
        if not request.nodes:
            raise InvalidRequest("name at least one node", context={"field": "nodes"})
        reply = await self._check_nodes(request.nodes)
        if request.is_quick:
            reply = replace(reply, is_safe=False)
        elif reply.is_drained and not reply.waits:
            await self._environment.clock.sleep(CONFIRMATION_S)
            first, reply = reply, await self._check_nodes(request.nodes)
            if first.is_safe != reply.is_safe and not reply.waits:
                reply = replace(reply, is_safe=False, waits=("the cluster is changing",))
        return HandlerResult(reply, self._states.current())

    async def _check_nodes(self, names: Sequence[str]) -> CheckDrainResponse:
        state = self._states.current()
        nodes = frozenset(find_node(state.snapshot, name).node_id for name in set(names))
        label = ", ".join(sorted(state.snapshot.nodes[node_id].name for node_id in nodes))
        base = await self._survey(self._build_context(state), lambda _: True, {label: nodes})
        arrivals = state.leader_state.image_arrivals if state.leader_state else {}
        return await self._run(check_drain(base, arrivals))

    async def preview_risks(
        self, state: ClusterState, project: str, *, is_brief: bool
    ) -> list[str]:
        """Return warnings about the risks that a project would have in the state of a dry run.

        Args:
            is_brief: One warning names the services whose outage loses no data.
        """
        if len(state.snapshot.nodes) < 2:
            return []  # everything depends on the only node
        try:
            async with asyncio.timeout(PREVIEW_TIMEOUT_S):
                context = self._build_context(state)
                columns = ClusterViewBuilder(self._environment.placement_rules)
                after = await self._run(rehearse_deployment(context, columns, project))
                context = after.build_context()
                keys = (key for key in after.tasks if key.project == project)
                used = {item.node_id for key in keys for item in after.tasks.tasks_of_service(key)}
                domains = list_failure_domains(after.snapshot)
                if after.tasks.task_count > QUICK_TASKS_MAX:
                    domains = {name: nodes for name, nodes in domains.items() if nodes <= used}
                base = await self._survey(context, lambda p: p == project, domains, is_preview=True)
                risks = await self._run(predict_risks(base))
        except TimeoutError, DrayError:  # the result says so
            return [
                f"its risks are unknown; after deploying, run `dray cluster risks -p {project}`"
            ]
        texts: list[str] = []
        outages: list[Notice] = []
        for risk in filter(_is_lasting, risks):
            is_own = risk.project == project
            if is_own and is_brief and risk.services and risk.severity in (OUTAGE, DEGRADED):
                outages += [Notice(NoticeKind.OUTAGE, name) for name in risk.services]
            elif is_own or (not risk.project and risk.severity == UNKNOWN):
                texts.append(describe_risk(risk))
        more = len(texts) - _PREVIEW_RISKS_MAX
        return [
            *texts[:_PREVIEW_RISKS_MAX],
            *([f"{more} more risks"] if more > 0 else []),
            *format_notices(outages, is_labelled=False),
        ]

    def _build_context(self, state: ClusterState) -> PlanningContext:
        memory = state.leader_state
        if memory is None:
            raise NotLeader("there is no leader to plan with", hint="try again in a moment")
        nodes = dict(memory.observed.nodes)
        for node_id, node in nodes.items():
            if node_id in memory.silent_nodes and node.condition is NodeCondition.READY:
                nodes[node_id] = replace(node, condition=NodeCondition.UNKNOWN)
            elif node.anonymous_volumes:  # no failover depends on them, and each plan sorts them
                nodes[node_id] = replace(node, anonymous_volumes={})
        observed, ids = replace(memory.observed, nodes=nodes), self._environment.ids
        return PlanningContext(state.snapshot, observed, state.now_unix_s, ids, state.task_index)

    async def _survey(
        self,
        context: PlanningContext,
        is_wanted: Callable[[str], bool],
        domains: Mapping[str, frozenset[NodeId]] | None = None,
        *,
        is_preview: bool = False,
    ) -> Baseline:
        domains = list_failure_domains(context.snapshot) if domains is None else domains
        base = Baseline(context, domains, self._environment.placement_rules)
        await self._run(base.index_tasks())
        base.facts = await gather_facts(self._app, base, is_wanted, is_preview=is_preview)
        return base

    async def _run[T](self, steps: Steps[T]) -> T:
        """Run a computation while no round does: threads share the GIL, so it would slow one."""
        clock, idle = self._environment.clock, self._environment.between_rounds

        def advance() -> list[T]:
            end_s = clock.monotonic_s() + _SLICE_S
            try:
                next(steps)
                while idle.is_set() and clock.monotonic_s() < end_s:
                    next(steps)
            except StopIteration as end:
                return [end.value]
            return []

        while True:
            async with self._slice_lock:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_ROUND_WAIT_MAX_S):
                        await idle.wait()
                if results := await asyncio.to_thread(advance):
                    return results[0]


def _describe_open_databases(snapshot: Snapshot, projects: Sequence[str]) -> tuple[str, ...]:
    """Return what `dray up` has warned of once, and is still so."""
    return tuple(
        f"project {project}: {line}"
        for project in projects
        for line in format_notices(
            list_open_databases(None, project_spec(snapshot, project)), is_labelled=False
        )
    )


def _is_lasting(risk: Risk) -> bool:
    return risk.severity not in (ASSUMPTION, INTERRUPTION)


RISKS: Final = Feature(handlers=(RiskHandlers,))
