"""Runs the leader's rebalancing loop, which stores the moves that `planning.rebalance` chooses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.names import IdFactory
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.rebalance import (
    RebalancingStep,
    advance_rebalancing,
    is_rebalancing_due,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import REBALANCING_STATUS_KEY
from dray.scheduler.store.interface import Compare, Put, Store
from dray.scheduler.store.mirror import StoreCache

__all__ = ["RebalancingLoop"]

STEP_INTERVAL_S: Final = 1.0
STARTUP_DELAY_S: Final = 5.0  # by then a new leader has node reports, and has resumed stored moves
PAUSE_TO_STEP_TIME_RATIO: Final = (
    5  # in a large cluster, pause this many times as long as a step takes
)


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
            store: The store.
            mirror: The in-memory copy of the store.
            memory: Returns the leader's in-memory state; None after the term.
            ids: Generates ids of rebalancing runs.
            clock: The clock.
            log: Logs each failure.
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
