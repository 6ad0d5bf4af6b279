"""Tracks read positions in a log stream, so that a broken stream resumes without losing lines."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.names import TaskId
from dray.views.logs import LogLine, LogPosition, LogQuery

_ATTEMPTS_PER_TASK_MAX: Final = 2  # per task: as many as its node keeps containers of


class LogPositions:
    """How far the lines of a stream were read, by task and attempt."""

    def __init__(self, positions: Iterable[LogPosition] = ()) -> None:
        """Start from the positions of earlier streams."""
        self._positions_by_task: dict[TaskId, dict[int, LogPosition]] = {}
        for position in positions:
            self._store_position(position)

    def note(self, lines: Iterable[LogLine]) -> None:
        """Record lines that were read, in arrival order."""
        for line in lines:
            before = self._positions_by_task.get(line.task_id, {}).get(line.attempt)
            is_same = before is not None and before.unix_ns == line.unix_ns
            count = before.lines + 1 if before is not None and is_same else 1
            self._store_position(LogPosition(line.task_id, line.attempt, line.unix_ns, count))

    def _store_position(self, position: LogPosition) -> None:
        attempts = self._positions_by_task.setdefault(position.task_id, {})
        attempts[position.attempt] = position
        if len(attempts) > _ATTEMPTS_PER_TASK_MAX:
            del attempts[min(attempts)]

    def rest_of(self, query: LogQuery, began_unix_s: float) -> LogQuery:
        """Return the query that resumes another one.

        Args:
            query: The original query.
            began_unix_s: When the original query was made. For attempts with no lines read yet, a
                tail of 0 resumes from this time; any other tail reads all lines. Those removed
                before are left out.
        """
        since_s = query.since_unix_s
        if query.tail == 0:
            since_s = began_unix_s if since_s is None else max(since_s, began_unix_s)
        read_to = tuple(
            position for task in self._positions_by_task.values() for position in task.values()
        )
        removed_s = max(query.removed_since_unix_s, began_unix_s)
        return replace(
            query, tail=None, since_unix_s=since_s, read_to=read_to, removed_since_unix_s=removed_s
        )
