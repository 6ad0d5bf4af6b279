"""Buffers container runtime events for one listener in a bounded queue.

When it overflows, its events are replaced by one RECONNECTED.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Final

from dray.node.runtime.interface import RuntimeEvent, RuntimeEventKind

BACKLOG_EVENTS_MAX: Final = 4096  # some events for each of 508 containers
RECONNECTED_EVENT: Final = RuntimeEvent(RuntimeEventKind.RECONNECTED, "", None, 0.0)


class EventListener:
    """The events that one listener has not taken yet."""

    def __init__(self, container_id: str) -> None:
        self._container_id = container_id
        self._backlog: deque[RuntimeEvent] = deque()
        self._changed = asyncio.Event()
        self._is_closed = False
        self._error: BaseException | None = None

    def put(self, event: RuntimeEvent) -> None:
        """Add an event if it concerns this listener."""
        if event.container_id not in ("", self._container_id) and self._container_id:
            return
        if len(self._backlog) >= BACKLOG_EVENTS_MAX:
            self._backlog.clear()
            event = RECONNECTED_EVENT
        self._backlog.append(event)
        self._changed.set()

    def close(self, error: BaseException | None = None) -> None:
        """End the queue; an error is raised in the listener."""
        self._is_closed = True
        self._error = error
        self._changed.set()

    async def next(self) -> RuntimeEvent | None:
        """Wait for the next event and return it, or None at the end."""
        while not self._backlog:
            if self._error is not None:
                raise self._error
            if self._is_closed:
                return None
            self._changed.clear()
            await self._changed.wait()
        return self._backlog.popleft()

    async def __aiter__(self) -> AsyncIterator[RuntimeEvent]:
        """Yield events until the end."""
        while (event := await self.next()) is not None:
            yield event
