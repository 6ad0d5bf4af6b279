"""Fans out the Docker Engine's event stream to any number of listeners.

One `GET /events` is open while there are listeners. A lost connection is reopened with exponential
backoff, and every listener then gets RECONNECTED.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from dray.errors import DeadlineExceeded, PeerMisbehaved, Unavailable
from dray.node.runtime.docker.core.answers import event_from_json
from dray.node.runtime.docker.core.inspect_cache import InspectCache
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.interface import RuntimeEvent, RuntimeEventKind
from dray.node.runtime.listener import RECONNECTED_EVENT, EventListener
from dray.node.system.signals import cancel_and_discard
from dray.utils.backoff import Backoff

RECONNECT_BACKOFF: Final = Backoff(first_s=0.05, max_s=2.0)
OOM_EVENT_WAIT_S: Final = 0.3  # the event may come after the container's end
OOM_HISTORY_MAX: Final = 1_000
STREAM_LOST_ERRORS: Final = (Unavailable, DeadlineExceeded, PeerMisbehaved)

EventStreamOpener = Callable[[], contextlib.AbstractAsyncContextManager[EngineStream]]


class EventHub:
    """One event stream, which is open while there are listeners."""

    def __init__(
        self,
        connect: EventStreamOpener,
        sleep: Callable[[float], Awaitable[None]],
        cache: InspectCache,
    ) -> None:
        """Make a hub without listeners.

        Args:
            connect: Opens the engine's stream.
            cache: Updated with every event, and cleared when the stream is lost.
        """
        self._connect = connect
        self._sleep = sleep
        self._cache = cache
        self.is_connected = False
        """Whether the stream of events is open."""
        self._listeners: set[EventListener] = set()
        self._start_lock = asyncio.Lock()
        self._reader_task: asyncio.Task[None] | None = None
        self._first_connection = contextlib.AsyncExitStack()
        self._oom_killed_ids: dict[str, None] = {}  # containers, the latest last

    @contextlib.asynccontextmanager
    async def listen(self, container_id: str = "") -> AsyncIterator[EventListener]:
        """Listen to one container, or to all, from the moment the context is entered.

        Raises:
            Unavailable: The engine cannot be reached, and there was no other listener.
            DeadlineExceeded: It does not answer, and there was no other listener.
        """
        listener = EventListener(container_id)
        self._listeners.add(listener)
        try:
            async with self._start_lock:
                if self._reader_task is None:
                    await self._start()
            yield listener
        finally:
            self._listeners.discard(listener)
            if not self._listeners:
                await self._stop()

    async def was_oom_killed(self, container_id: str) -> bool:
        """Return whether the kernel has killed a process of an ended container for memory.

        The engine learns of the kill and of the exit independently. If the exit comes first, the
        container's record never mentions the kill; only the event does, shortly after.
        """
        loop = asyncio.get_running_loop()
        deadline_at_s = loop.time() + OOM_EVENT_WAIT_S
        async with self.listen(container_id) as listener:
            while (
                container_id not in self._oom_killed_ids
                and (remaining_s := deadline_at_s - loop.time()) > 0
            ):
                await wait_for_event(listener, remaining_s)
        return container_id in self._oom_killed_ids

    async def close(self) -> None:
        """End every listener and the stream."""
        for listener in self._listeners:
            listener.close()
        await self._stop()

    async def _start(self) -> None:
        """Open the stream and read it in a task."""
        self._first_connection = contextlib.AsyncExitStack()
        stream = await self._first_connection.enter_async_context(self._connect())
        self._reader_task = asyncio.create_task(
            self._read_with_reconnect(stream), name="docker-events"
        )
        self._reader_task.add_done_callback(self._propagate_failure)

    async def _stop(self) -> None:
        pump, self._reader_task = self._reader_task, None
        first, self._first_connection = self._first_connection, contextlib.AsyncExitStack()
        await cancel_and_discard(pump)
        # Not left to the task, which may have been cancelled before its first step.
        await first.aclose()

    def _propagate_failure(self, pump: asyncio.Task[None]) -> None:
        error = None if pump.cancelled() else pump.exception()
        if error is not None:
            for listener in self._listeners:
                listener.close(error)

    async def _read_with_reconnect(self, stream: EngineStream) -> None:
        with contextlib.suppress(*STREAM_LOST_ERRORS):  # reconnects below
            await self._read_events(stream)
        delay_s = RECONNECT_BACKOFF.first_s
        while True:
            try:
                async with self._connect() as stream:
                    delay_s = RECONNECT_BACKOFF.first_s
                    self._dispatch(RECONNECTED_EVENT)
                    await self._read_events(stream)
            except STREAM_LOST_ERRORS:  # reconnects below
                pass
            await self._sleep(delay_s)
            delay_s = RECONNECT_BACKOFF.step_after_s(delay_s)

    async def _read_events(self, stream: EngineStream) -> None:
        self._cache.invalidate_all()
        self.is_connected = True
        try:
            while line := await stream.read_line():
                try:
                    event = event_from_json(json.loads(line))
                except (ValueError, KeyError, TypeError, AttributeError) as err:
                    raise PeerMisbehaved("the Docker Engine sent a malformed event") from err
                if event is not None:
                    if event.kind is RuntimeEventKind.OOM:
                        self._record_oom_kill(event.container_id)
                    elif event.kind is RuntimeEventKind.STARTED:
                        self._oom_killed_ids.pop(event.container_id, None)
                    self._cache.invalidate_for_event(event)
                    self._dispatch(event)
        finally:
            self.is_connected = False
            self._cache.invalidate_all()

    def _record_oom_kill(self, container_id: str) -> None:
        self._oom_killed_ids.pop(container_id, None)
        self._oom_killed_ids[container_id] = None
        if len(self._oom_killed_ids) > OOM_HISTORY_MAX:
            del self._oom_killed_ids[next(iter(self._oom_killed_ids))]

    def _dispatch(self, event: RuntimeEvent) -> None:
        for listener in self._listeners:
            listener.put(event)


async def wait_for_event(listener: EventListener, timeout_s: float) -> RuntimeEvent | None:
    """Wait for an event and return it; None after the timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            event = await listener.next()
            if event is None:
                raise Unavailable("the runtime was closed", retryable=False)
            return event
    return None
