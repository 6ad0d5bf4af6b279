"""Streams the events of the cluster and of this machine's engine as one."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray.cli.docker_api.cluster import Cluster
from dray.cli.docker_api.core.answers.swarm_events import (
    event_message,
    is_engine_wanted,
    is_swarm_wanted,
    is_wanted,
)
from dray.cli.docker_api.core.entries import Filters, parse_filters
from dray.cli.docker_api.core.routes import Target
from dray.cli.docker_api.engine import Engine
from dray.cli.docker_api.replies import Answer, Stream
from dray.clock import Clock
from dray.errors import DrayError
from dray.model import Event
from dray.views import WatchKind

__all__ = ["Events"]

_AHEAD: Final = 100  # events that wait for a slow reader
_AGAIN_S: Final = 10.0  # from a failure of the cluster's events to the next try
_Queue: TypeAlias = asyncio.Queue[bytes | None]


@dataclass(frozen=True, slots=True)
class _Period:
    """Which events are wanted, by Unix time; None: new ones only, and without an end."""

    since_s: float | None
    until_s: float | None

    def has(self, event: Event, *, is_new: bool) -> bool:
        """Return whether an event is wanted."""
        if self.until_s is not None and event.unix_s > self.until_s:
            return False
        return is_new or (self.since_s is not None and event.unix_s >= self.since_s)


@dataclass(slots=True)
class _Told:
    """How far the cluster's events were read.

    Attributes:
        is_new: All that were there at first have been: those that come are new.
        last: Number of the newest.
    """

    is_new: bool = False
    last: int = 0


class Events:
    """The call for events."""

    def __init__(self, cluster: Cluster, engine: Engine, clock: Clock) -> None:
        """Read from both."""
        self._cluster = cluster
        self._engine = engine
        self._clock = clock

    async def stream(self, target: Target) -> Answer:
        """Stream events; those of the machine alone are the engine's to tell."""
        filters = parse_filters(target.value("filters"))
        if not is_swarm_wanted(filters):
            return None
        period = _Period(target.unix_s("since"), target.unix_s("until"))
        kind = "jsonl" if target.version >= (1, 52) else "json"
        return Stream(self._pieces(target.uri, filters, period), f"application/{kind}")

    async def _pieces(
        self, uri: str, filters: Filters, period: _Period
    ) -> AsyncGenerator[bytes, None]:
        """Yield events of both as they come; without an end, as long as the engine's go on.

        Those of the cluster alone go on until it fails.
        """
        queue: _Queue = asyncio.Queue(_AHEAD)
        sources = []
        if is_engine_wanted(filters):
            with contextlib.suppress(DrayError):  # without an engine the cluster's events go on
                await self._engine.ask("GET", "/_ping")
                sources.append(self._of_engine(uri, queue))
        if sources and period.until_s is None:
            sources.append(self._of_cluster_again(filters, period, queue))
        else:
            sources.append(self._of_cluster(filters, period, queue, _Told()))
        running = [asyncio.create_task(_run(source, queue)) for source in sources]
        try:
            for _ in range(len(running) if period.until_s else 1):
                while (data := await queue.get()) is not None:
                    yield data
        finally:
            for task in running:
                task.cancel()
            await asyncio.wait(running)

    async def _of_engine(self, uri: str, queue: _Queue) -> None:
        async with contextlib.aclosing(self._engine.lines(uri)) as lines:
            async for line in lines:
                await queue.put(line)

    async def _of_cluster_again(self, filters: Filters, period: _Period, queue: _Queue) -> None:
        """Put the cluster's events into the queue, whenever it tells them; never returns."""
        told = _Told()
        while True:
            with contextlib.suppress(DrayError):
                await self._of_cluster(filters, period, queue, told)
            await self._clock.sleep(_AGAIN_S)

    async def _of_cluster(
        self, filters: Filters, period: _Period, queue: _Queue, told: _Told
    ) -> None:
        """Put the cluster's events into the queue until the period is over."""
        left_s = None
        if period.until_s is not None:
            left_s = max(0.0, period.until_s - self._clock.unix_s())
        async with self._cluster.client() as client:
            nodes = (await client.list_nodes()).nodes
            ids = {node.record.name: str(node.record.node_id) for node in nodes}
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s or None):
                    async for reply in client.watch([WatchKind.EVENT], is_patient=True):
                        for event in [each.event for each in reply.changes if each.event]:
                            is_told = event.sequence <= told.last  # after a break all come again
                            told.last = max(told.last, event.sequence)
                            if is_told or not period.has(event, is_new=told.is_new):
                                continue
                            message = event_message(event, ids)
                            if message is not None and is_wanted(message, filters):
                                await queue.put(json.dumps(message).encode() + b"\n")
                        told.is_new |= reply.is_complete
                        if told.is_new and left_s == 0:
                            return


async def _run(source: Coroutine[Any, Any, None], queue: _Queue) -> None:
    """Run a source; when it breaks the stream ends, and who reads it asks again."""
    with contextlib.suppress(DrayError):
        await source
    await queue.put(None)
