"""Serves `/events` by merging the cluster's events with those of the local engine."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.answers.swarm_events import (
    event_to_json,
    matches_filters,
    wants_engine_events,
    wants_swarm_events,
)
from dray.docker_api.core.entries import Filters, parse_filters
from dray.docker_api.core.routes import Route
from dray.docker_api.discovery import DiscoveryHandlers
from dray.docker_api.gate import GuardedEngine
from dray.docker_api.wire import HandlerResult, StreamReply
from dray.errors import DrayError, InvalidRequest
from dray.model import Event
from dray.utils.timeouts import cancel_and_wait
from dray.views import WatchKind

_QUEUE_SIZE: Final = 100  # events that wait for a slow reader
_RETRY_INTERVAL_S: Final = 10.0  # after the cluster's event stream fails
_EventQueue: TypeAlias = asyncio.Queue[bytes | None]


@dataclass(frozen=True, slots=True)
class _TimeRange:
    """The `since` and `until` of a request; None means new events only, or no end."""

    since_s: float | None
    until_s: float | None

    def includes(self, event: Event, *, is_new: bool) -> bool:
        """Return whether an event is wanted."""
        if self.until_s is not None and event.unix_s > self.until_s:
            return False
        return is_new or (self.since_s is not None and event.unix_s >= self.since_s)


@dataclass(slots=True)
class _EventCursor:
    """The position in the cluster's event stream.

    Attributes:
        is_backlog_read: The initial backlog has been read, so further events are new.
        last_sequence: The highest sequence number seen.
    """

    is_backlog_read: bool = False
    last_sequence: int = 0


class EventsHandler:
    """The handler of `/events`."""

    def __init__(self, cluster: CachedCluster, engine: GuardedEngine, clock: Clock) -> None:
        """Use the cluster and the engine as event sources."""
        self._cluster = cluster
        self._engine = engine
        self._clock = clock

    async def stream(
        self, target: Route, discovery: DiscoveryHandlers | None = None
    ) -> HandlerResult:
        """Stream events; return None to let the engine serve a request for local events only.

        With `discovery`, a stream without an end also has the containers of other nodes.
        """
        filters = parse_filters(target.get_query_value("filters"))
        if discovery is not None and target.get_query_unix_s("until"):
            discovery = None
        if discovery is None and not wants_swarm_events(filters):
            return None
        period = _TimeRange(target.get_query_unix_s("since"), target.get_query_unix_s("until"))
        if period.since_s and period.until_s and period.since_s > period.until_s:
            raise InvalidRequest("'since' is later than 'until'")
        kind = "jsonl" if target.api_version >= (1, 52) else "json"
        return StreamReply(
            self._merge_events(target.uri, filters, period, discovery), f"application/{kind}"
        )

    async def _merge_events(
        self, uri: str, filters: Filters, period: _TimeRange, discovery: DiscoveryHandlers | None
    ) -> AsyncGenerator[bytes]:
        """Yield events from both sources as they arrive.

        Without `until`, the stream lasts as long as the engine's, or the cluster's if that is the
        only source.
        """
        queue: _EventQueue = asyncio.Queue(_QUEUE_SIZE)
        sources = []
        if wants_engine_events(filters):
            with contextlib.suppress(DrayError):  # without an engine the cluster's events go on
                await self._engine.request("GET", "/_ping")
                sources.append(_pump_lines(self._engine.stream_lines(uri), queue))
        if discovery is not None:
            sources.append(_pump_lines(discovery.stream_events(filters), queue))
        if not sources or period.until_s is not None:
            sources.append(self._pump_cluster_events(filters, period, queue, _EventCursor()))
        elif wants_swarm_events(filters):
            sources.append(self._pump_cluster_events_forever(filters, period, queue))
        running = [asyncio.create_task(_run_event_source(source, queue)) for source in sources]
        try:
            for _ in range(len(running) if period.until_s else 1):
                while (data := await queue.get()) is not None:
                    yield data
        finally:
            await cancel_and_wait(*running)

    async def _pump_cluster_events_forever(
        self, filters: Filters, period: _TimeRange, queue: _EventQueue
    ) -> None:
        """Queue the cluster's events, retrying after failures; never returns."""
        cursor = _EventCursor()
        while True:
            with contextlib.suppress(DrayError):  # reconnects below
                await self._pump_cluster_events(filters, period, queue, cursor)
            await self._clock.sleep(_RETRY_INTERVAL_S)

    async def _pump_cluster_events(
        self, filters: Filters, period: _TimeRange, queue: _EventQueue, cursor: _EventCursor
    ) -> None:
        """Put the cluster's events into the queue until the period is over."""
        remaining_s = None
        if period.until_s is not None:
            remaining_s = max(0.0, period.until_s - self._clock.unix_s())
        async with self._cluster.client() as client:
            nodes = (await client.list_nodes()).nodes
            ids = {node.record.name: str(node.record.node_id) for node in nodes}
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(remaining_s or None):
                    async for reply in client.watch([WatchKind.EVENT], is_patient=True):
                        for event in [change.event for change in reply.changes if change.event]:
                            # After a break all come again.
                            is_duplicate = event.sequence <= cursor.last_sequence
                            cursor.last_sequence = max(cursor.last_sequence, event.sequence)
                            if is_duplicate or not period.includes(
                                event, is_new=cursor.is_backlog_read
                            ):
                                continue
                            message = event_to_json(event, ids)
                            if message is not None and matches_filters(message, filters):
                                await queue.put(json.dumps(message).encode() + b"\n")
                        cursor.is_backlog_read |= reply.is_complete
                        if cursor.is_backlog_read and remaining_s == 0:
                            return


async def _pump_lines(lines: AsyncGenerator[bytes], queue: _EventQueue) -> None:
    async with contextlib.aclosing(lines):
        async for line in lines:
            await queue.put(line)


async def _run_event_source(source: Coroutine[Any, Any, None], queue: _EventQueue) -> None:
    """Run a source and queue an end marker; if the stream ends early, the client reconnects."""
    with contextlib.suppress(DrayError):  # the client reconnects
        await source
    await queue.put(None)
