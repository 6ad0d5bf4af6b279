"""Caches container inspect results, and invalidates them on Docker Engine events.

Events can get lost, so readers also limit the age of a result. The module is pure.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

from dray.node.runtime.interface import Container, ContainerState, RuntimeEvent, RuntimeEventKind

CACHED_CONTAINERS_MAX: Final = 1_024  # containers, twice as many as a node has addresses for
_EVENT_HISTORY_MAX: Final = 4_096  # more than come during one request


class InspectCache:
    """The newest valid inspect result of each container."""

    def __init__(self) -> None:
        self._entries: OrderedDict[str, tuple[float, Container]] = OrderedDict()
        self._events: deque[tuple[int, RuntimeEvent]] = deque(maxlen=_EVENT_HISTORY_MAX)
        self._sequence = 0
        self._valid_from_sequence = 0  # before this number events may have been missed

    def current_sequence(self) -> int:
        """Return a number for a request that is about to be sent, to be passed to `store`."""
        return self._sequence

    def store(self, asked: int, at_s: float, container: Container) -> None:
        """Store a result, unless an event for the container has come since the request.

        Args:
            asked: The number that `current_sequence` returned.
            at_s: When the request was sent, monotonic.
        """
        oldest = self._events[0][0] if self._events else self._sequence
        if asked < self._valid_from_sequence or asked < oldest - 1:
            return
        for number, event in reversed(self._events):
            if number <= asked:
                break
            if event.container_id == container.container_id and _invalidates(event, container):
                return
        self._entries[container.container_id] = (at_s, container)
        self._entries.move_to_end(container.container_id)
        if len(self._entries) > CACHED_CONTAINERS_MAX:
            self._entries.popitem(last=False)

    def invalidate_for_event(self, event: RuntimeEvent) -> None:
        """Invalidate the cached result for an event's container."""
        self._sequence += 1
        self._events.append((self._sequence, event))
        cached = self._entries.get(event.container_id)
        if cached is not None and _invalidates(event, cached[1]):
            del self._entries[event.container_id]

    def invalidate_all(self) -> None:
        """Drop all results: events may have been missed, or will be from now on."""
        self._sequence += 1
        self._valid_from_sequence = self._sequence
        self._entries.clear()

    def get_if_fresh(self, container_id: str, since_s: float) -> Container | None:
        """Return the result for a container, if it was requested at or after `since_s`."""
        at_s, container = self._entries.get(container_id, (0.0, None))
        return container if container is not None and at_s >= since_s else None


def _invalidates(event: RuntimeEvent, container: Container) -> bool:
    """Return whether an event invalidates a result: a start does not if the container runs."""
    is_old = event.kind in (RuntimeEventKind.CREATED, RuntimeEventKind.STARTED)
    return not (is_old and container.state is ContainerState.RUNNING)
