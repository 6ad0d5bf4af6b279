"""Runs the operator's `on_scale` command when the cluster needs more nodes or has idle ones."""

from __future__ import annotations

import dataclasses
import json
import shlex
from collections.abc import Callable
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import EventKind, EventLevel
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.planning.rebalance.node_autoscaling import NodeRecommendation, NodeRecommender
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.interface import Compare, Store
from dray.scheduler.store.mirror import StoreCache
from dray.utils.processes import run_and_get_error

POLL_INTERVAL_S: Final = 5.0
COMMAND_TIMEOUT_S: Final = 120.0  # per call; calls never overlap


class OnScaleHook:
    """Calls the `on_scale` command during one leader term, one call at a time."""

    def __init__(
        self,
        command: str,
        fence: Compare,
        *,
        store: Store,
        mirror: StoreCache,
        memory: Callable[[], LeaderState | None],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Store the dependencies; `run` does the work.

        Args:
            command: The command line, split as by a shell. It reads a recommendation as JSON.
            fence: A comparison that holds while this scheduler leads.
            memory: Returns the leader's in-memory state; None after the term.
        """
        self._argv = shlex.split(command)
        self._leader_fence = fence
        self._store = store
        self._mirror = mirror
        self._get_leader_state = memory
        self._clock = clock
        self._log = log
        self._recommender = NodeRecommender()

    async def run(self) -> None:
        """Poll for recommendations, and call the command for each, until cancelled."""
        while True:
            await self._clock.sleep(POLL_INTERVAL_S)
            try:
                await self._run_command_if_recommended()
            except DrayError as error:
                self._log.warning("cannot check whether to add or remove nodes", error=str(error))

    async def _run_command_if_recommended(self) -> None:
        memory, now_s = self._get_leader_state(), self._clock.monotonic_s()
        if memory is None:
            return
        pending = memory.pending_reasons
        recommendation = self._recommender.next_recommendation(
            self._mirror.snapshot, memory.observed, pending, now_s
        )
        if recommendation is not None:
            await self._run_command(recommendation)

    async def _run_command(self, recommendation: NodeRecommendation) -> None:
        """Run the command, and store an event with the recommendation and any error."""
        payload = json.dumps(dataclasses.asdict(recommendation)).encode()
        failure = await run_and_get_error(self._argv, COMMAND_TIMEOUT_S, payload)
        self._log.info("on_scale was called", wish=recommendation.wish, error=failure)
        names = [str(service["service"]) for service in recommendation.services]
        names += [str(node["name"]) for node in recommendation.machines]
        reason = f"{'waiting' if recommendation.services else 'idle'}: {', '.join(names[:5])}"
        message = f"{recommendation.wish} nodes recommended ({reason})"
        level = EventLevel.WARNING if failure else EventLevel.INFO
        message += f"; on_scale failed: {failure}" if failure else ""
        draft = EventDraft(
            EventKind.CLUSTER, level, "cluster", message, f"{recommendation.wish} machines"
        )
        now_unix_s = self._clock.unix_s()
        await commit_with_events(
            self._store, self._mirror.snapshot, self._leader_fence, now_unix_s, (), (draft,)
        )
