"""Declares the RPCs that preview, start and stop rebalancing, and the leader's loops for it."""

from __future__ import annotations

from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import InvalidRequest, NotLeader
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers, LeadingDaemon, Loops
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.features.rebalancing import core
from dray.scheduler.features.rebalancing.loop import RebalancingLoop
from dray.scheduler.features.rebalancing.on_scale_hook import OnScaleHook
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.records import RebalancingRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import GetRebalancingResponse, RebalanceGoal, RebalanceSettings

__all__ = ["RebalancingHandlers"]

MOVES_DEFAULT: Final = 100
MOVES_MAX: Final = 10_000


class RebalancingHandlers(Handlers):
    """One scheduler's handlers of the rebalancing RPCs."""

    @Rpc("PlanRebalance", Right.INSPECT, Routing.LEADER)
    async def plan_rebalance(self, request: cluster_pb2.PlanRebalanceRequest) -> HandlerResult:
        """Return the moves that would rebalance the nodes, or empty some of them."""
        goal, moves_max = _parse_goal(request.goal, "goal"), _parse_moves_max(request)
        state = self._states.current()
        if state.leader_state is None:
            raise NotLeader("there is no leader to plan with", hint="try again in a moment")
        reply = await self._app.previews.preview_rebalance(
            state.leader_state, state.snapshot, goal, moves_max
        )
        return HandlerResult(reply, state)

    @Rpc("GetRebalancing", Right.INSPECT)
    async def get_rebalancing(self, _: cluster_pb2.GetRebalancingRequest) -> HandlerResult:
        """Return the automatic rebalancing settings, and the progress of the last run."""
        state = self._states.current()
        record, moves = state.snapshot.rebalancing, state.snapshot.moves
        run = None if moves is None or moves.run is None else moves.run
        reply = GetRebalancingResponse(
            settings=(record or RebalancingRecord()).settings,
            run=None if run is None else core.describe_rebalance_run(state.snapshot, run),
        )
        return HandlerResult(reply, state)

    @Rpc("UpdateRebalancing", Right.OPERATE)
    async def update_rebalancing(
        self, request: cluster_pb2.UpdateRebalancingRequest
    ) -> HandlerResult:
        """Start or stop a rebalancing run, or change the automatic rebalancing settings."""
        change = core.RebalancingChange(
            from_proto(request.settings, RebalanceSettings, name="settings")
            if request.HasField("settings")
            else None,
            _parse_goal(request.start, "start") if request.start else None,
            _parse_moves_max(request),
            request.stop,
        )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return core.update_rebalancing(snapshot, change, call)

        return await self._writer.commit_or_dry_run(request, draft)


def _parse_goal(number: int, field: str) -> RebalanceGoal:
    try:
        return RebalanceGoal(number)
    except ValueError as error:
        raise InvalidRequest(
            f"goal {number} is not known to this version of dray", context={"field": field}
        ) from error


def _parse_moves_max(
    request: cluster_pb2.PlanRebalanceRequest | cluster_pb2.UpdateRebalancingRequest,
) -> int:
    moves_max = request.moves_max if request.HasField("moves_max") else MOVES_DEFAULT
    if not 1 <= moves_max <= MOVES_MAX:
        raise InvalidRequest(
            f"moves_max is {moves_max}; it must be from 1 to {MOVES_MAX}",
            context={"field": "moves_max"},
        )
    return moves_max


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    environment, fence = daemon.app.environment, daemon.term.fence
    loop = RebalancingLoop(
        fence,
        store=environment.store,
        mirror=environment.mirror,
        memory=daemon.leadership.leader_state,
        clock=environment.clock,
        log=environment.log,
        ids=environment.ids,
        rules=environment.placement_rules,
    )
    if not daemon.settings.on_scale:
        return {"rebalancing": loop.run}
    hook = OnScaleHook(
        daemon.settings.on_scale,
        fence,
        store=environment.store,
        mirror=environment.mirror,
        memory=daemon.leadership.leader_state,
        clock=environment.clock,
        log=environment.log,
    )
    return {"rebalancing": loop.run, "on_scale": hook.run}


REBALANCING: Final = Feature(handlers=(RebalancingHandlers,), leader_loops=_list_leader_loops)
