"""Evens out the nodes while this scheduler leads: stores what `planning.rebalance` decides."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.errors import DrayError
from dray.log import Logger
from dray.names import IdFactory
from dray.scheduler.api.core.interfaces import LeaderMemory
from dray.scheduler.leader.telling import store_told
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.rebalance import Advance, advanced, is_due
from dray.scheduler.planning.reconcile.inputs.situation import Situation
from dray.scheduler.planning.round.node_columns import NodeColumns
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import MOVES
from dray.scheduler.store.interface import Compare, Put, Store
from dray.scheduler.store.mirror import Mirror

__all__ = ["Rebalancing"]

EVERY_S: Final = 1.0
FIRST_S: Final = 5.0  # a new leader has heard from the nodes then, and begun what was decided
SHARE: Final = 5  # in a large cluster: this many times as long as a decision takes


class Rebalancing:
    """The moves of one term that even out the nodes."""

    def __init__(
        self,
        fence: Compare,
        *,
        store: Store,
        mirror: Mirror,
        memory: Callable[[], LeaderMemory | None],
        ids: IdFactory,
        clock: Clock,
        log: Logger,
        rules: PlacementRules | None = None,
        executor: Executor | None = None,
    ) -> None:
        """Prepare it; `run` does it.

        Args:
            fence: Holds as long as this scheduler leads.
            store: Takes the commits.
            mirror: Copy of the store.
            memory: Returns what the leader knows; None: it does not lead any more.
            ids: Makes ids of runs.
            clock: Its clocks.
            log: Gets a line for each failure.
            rules: The operator's rules for placement, or None.
            executor: Where it is decided, beside the event loop; None: the loop's own.
        """
        self._fence = fence
        self._store = store
        self._mirror = mirror
        self._memory = memory
        self._ids = ids
        self._clock = clock
        self._log = log
        self._executor = executor
        self._fleet = NodeColumns(rules)

    async def run(self) -> None:
        """Take one step after another until cancelled."""
        pause_s = FIRST_S
        while True:
            await sleep_in_step(self._clock, pause_s)
            start_s = self._clock.monotonic_s()
            try:
                await self._step()
            except DrayError as error:
                self._log.warning("nodes are not evened out", error=str(error))
            pause_s = max(EVERY_S, SHARE * (self._clock.monotonic_s() - start_s))

    async def _step(self) -> None:
        """Decide and store. What is in conflict with another write is decided again."""
        snapshot, memory, now_unix_s = self._mirror.snapshot, self._memory(), self._clock.unix_s()
        if memory is None or memory.tasks is None:
            return  # nothing was planned yet in this term
        observed, tasks = memory.observed, memory.tasks
        if not is_due(Situation(snapshot, observed, now_unix_s, self._ids, {})):
            return

        def decide() -> Advance:
            held = tasks.copy()
            held.update(snapshot)
            return advanced(Situation(snapshot, observed, now_unix_s, self._ids, held), self._fleet)

        loop = asyncio.get_running_loop()
        found = await loop.run_in_executor(self._executor, decide)
        if found.record != snapshot.moves:
            put = Put(MOVES, encode(found.record))
            await store_told(self._store, snapshot, self._fence, now_unix_s, (put,), found.events)
