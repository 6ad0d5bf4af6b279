"""Declares the RPCs that preview, start and stop rebalancing, and the leader's loops for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.clock import Clock, sleep_in_step
from dray.convert import from_proto
from dray.daemon.log import Logger
from dray.errors import DrayError, InvalidRequest, NotLeader
from dray.names import IdFactory
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers, LeadingDaemon, Loops
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.rebalancing import core
from dray.scheduler.features.rebalancing.on_scale_hook import OnScaleHook
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.rebalance import (
    RebalancingStep,
    advance_rebalancing,
    is_rebalancing_due,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import REBALANCING_STATUS_KEY
from dray.scheduler.store.core.records import RebalancingRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, Put, Store
from dray.scheduler.store.mirror import StoreCache
from dray.views import GetRebalancingResponse, RebalanceGoal, RebalanceSettings

MOVES_DEFAULT: Final = 100
MOVES_MAX: Final = 10_000

STEP_INTERVAL_S: Final = 1.0
STARTUP_DELAY_S: Final = 5.0  # by then a new leader has node reports, and has resumed stored moves
PAUSE_TO_STEP_TIME_RATIO: Final = (
    5  # in a large cluster, pause this many times as long as a step takes
)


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


class RebalancingLoop:
    """The rebalancing loop of one leader term."""

    def __init__(
        self,
        fence: Compare,
        *,
        store: Store,
        mirror: StoreCache,
        memory: Callable[[], LeaderState | None],
        ids: IdFactory,
        clock: Clock,
        log: Logger,
        rules: PlacementRules | None = None,
        executor: Executor | None = None,
    ) -> None:
        """Store the dependencies; `run` does the work.

        Args:
            fence: A comparison that holds while this scheduler leads.
            memory: Returns the leader's in-memory state; None after the term.
            rules: The operator's placement rules, or None.
            executor: Runs the planning off the event loop; None: the loop's default executor.
        """
        self._leader_fence = fence
        self._store = store
        self._mirror = mirror
        self._get_leader_state = memory
        self._id_factory = ids
        self._clock = clock
        self._log = log
        self._executor = executor
        self._node_columns = ClusterViewBuilder(rules)

    async def run(self) -> None:
        """Take one step after another until cancelled."""
        pause_s = STARTUP_DELAY_S
        while True:
            await sleep_in_step(self._clock, pause_s)
            start_s = self._clock.monotonic_s()
            try:
                await self._plan_and_store_moves()
            except DrayError as error:
                self._log.warning("rebalancing step failed", error=str(error))
            pause_s = max(
                STEP_INTERVAL_S, PAUSE_TO_STEP_TIME_RATIO * (self._clock.monotonic_s() - start_s)
            )

    async def _plan_and_store_moves(self) -> None:
        """Plan the next moves and store them. After a write conflict, the next step plans again."""
        snapshot, memory, now_unix_s = (
            self._mirror.snapshot,
            self._get_leader_state(),
            self._clock.unix_s(),
        )
        if memory is None or memory.tasks is None:
            return  # nothing was planned yet in this term
        observed, tasks = memory.observed, memory.tasks
        if not is_rebalancing_due(
            PlanningContext(snapshot, observed, now_unix_s, self._id_factory, {})
        ):
            return

        def decide() -> RebalancingStep:
            current_tasks = tasks.copy()
            current_tasks.update(snapshot)
            return advance_rebalancing(
                PlanningContext(snapshot, observed, now_unix_s, self._id_factory, current_tasks),
                self._node_columns,
            )

        loop = asyncio.get_running_loop()
        result = await loop.run_in_executor(self._executor, decide)
        if result.record != snapshot.moves:
            put = Put(REBALANCING_STATUS_KEY, encode(result.record))
            await commit_with_events(
                self._store, snapshot, self._leader_fence, now_unix_s, (put,), result.events
            )
