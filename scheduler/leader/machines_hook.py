"""Tells the operator's own tool when machines are missing or idle (the setting `on_scale`)."""

from __future__ import annotations

import dataclasses
import json
import shlex
from collections.abc import Callable
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError
from dray.log import Logger
from dray.model import EventKind, EventLevel
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.api.core.interfaces import LeaderMemory
from dray.scheduler.commands import failure_of
from dray.scheduler.leader.telling import store_told
from dray.scheduler.planning.rebalance.machines import Wish, Wishes
from dray.scheduler.store.interface import Compare, Store
from dray.scheduler.store.mirror import Mirror

__all__ = ["MachinesHook"]

EVERY_S: Final = 5.0
LIMIT_S: Final = 120.0  # for one call; the next one waits for its end


class MachinesHook:
    """The calls of that tool in one term, one at a time."""

    def __init__(
        self,
        command: str,
        fence: Compare,
        *,
        store: Store,
        mirror: Mirror,
        memory: Callable[[], LeaderMemory | None],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Prepare it; `run` does it.

        Args:
            command: The command, as in a shell. It reads the wish as JSON.
            fence: Holds as long as this scheduler leads.
            store: Takes the events.
            mirror: Copy of the store.
            memory: Returns what the leader knows; None: it does not lead any more.
            clock: Its clocks.
            log: Gets a line for each call.
        """
        self._argv = shlex.split(command)
        self._fence = fence
        self._store = store
        self._mirror = mirror
        self._memory = memory
        self._clock = clock
        self._log = log
        self._wishes = Wishes()

    async def run(self) -> None:
        """Look every `EVERY_S`, and call the tool when there is a wish, until cancelled."""
        while True:
            await self._clock.sleep(EVERY_S)
            try:
                await self._look()
            except DrayError as error:
                self._log.warning("cannot check the need for machines", error=str(error))

    async def _look(self) -> None:
        memory, now_s = self._memory(), self._clock.monotonic_s()
        if memory is None:
            return
        pending = memory.pending_reasons
        wish = self._wishes.next(self._mirror.snapshot, memory.observed, pending, now_s)
        if wish is not None:
            await self._tell(wish)

    async def _tell(self, wish: Wish) -> None:
        """Call the tool; an event says what was wished for, and whether it failed."""
        told = json.dumps(dataclasses.asdict(wish)).encode()
        failure = await failure_of(self._argv, LIMIT_S, told)
        self._log.info("on_scale was called", wish=wish.wish, error=failure)
        names = [str(each["service"]) for each in wish.services]
        names += [str(each["name"]) for each in wish.machines]
        why = f"{'waiting' if wish.services else 'idle'}: {', '.join(names[:5])}"
        message = f"{wish.wish} machines wanted ({why})"
        level = EventLevel.WARNING if failure else EventLevel.INFO
        message += f"; on_scale failed: {failure}" if failure else ""
        draft = EventDraft(EventKind.CLUSTER, level, "cluster", message, f"{wish.wish} machines")
        now_unix_s = self._clock.unix_s()
        await store_told(self._store, self._mirror.snapshot, self._fence, now_unix_s, (), (draft,))
