"""Caches placement columns, such as node ranks, across successive cluster views."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Final

from dray.scheduler.planning.placement.columns.arrays import NDArray, np

__all__ = ["CachedColumns", "ViewCache"]

CACHED_RANKINGS_MAX: Final = 256
"""Task kinds whose ranks are cached per cluster; each takes 17 bytes per node."""

CACHED_REQUESTS_MAX: Final = 4096
"""Services whose resource requests are cached."""

CACHED_VIEWS_MAX: Final = 4096
"""Successive views that share one cache."""

_CHANGED_TASKS_RESET_DIVISOR: Final = (
    8  # a new mix is computed when one task in this many has changed
)


@dataclass(frozen=True, slots=True)
class CachedColumns:
    """Columns that were computed for a view.

    Attributes:
        columns: The columns; the caller that takes them owns them, and changes them in place.
        view_position: The position of the view.
    """

    columns: tuple[NDArray[Any], ...]
    view_position: int


class ViewCache:
    """The cache shared by a sequence of views, each derived from the previous one.

    Thread-safe: columns are taken out by one thread at a time, in a single step.

    Attributes:
        changed_rows_by_update: Rows that differ between view i and view i + 1.
        scoring: The mix that the columns were scored by, or None.
        task_requests: The requests of services, by the id of their specification; at most
            `CACHED_REQUESTS_MAX`.
    """

    def __init__(self) -> None:
        """Begin with one view."""
        self.changed_rows_by_update: list[NDArray[np.intp]] = []
        self.scoring: Any = None
        self.task_requests: OrderedDict[Hashable, Any] = OrderedDict()
        self._columns: OrderedDict[Hashable, CachedColumns] = OrderedDict()

    def record_update(
        self, position: int, rows: NDArray[np.intp], drift: int, tasks: int
    ) -> tuple[ViewCache, int]:
        """Record an update to the view at `position`; return the next view's cache and position.

        A new cache starts when too many tasks have changed for the task mix to stay valid, or when
        the view already has a successor.
        """
        is_newest = position == len(self.changed_rows_by_update)
        if (
            not is_newest
            or position >= CACHED_VIEWS_MAX
            or drift * _CHANGED_TASKS_RESET_DIVISOR > tasks
        ):
            return ViewCache(), 0
        self.changed_rows_by_update.append(rows)
        return self, position + 1

    def check_out_columns(
        self, key: Hashable, position: int
    ) -> tuple[CachedColumns, NDArray[np.intp]] | None:
        """Check out cached columns for a view's exclusive use, until `store_columns`.

        Args:
            key: Their key.
            position: The position of the view.

        Returns:
            The columns and the rows that may have changed, some more than once; None if there are
            none, or another thread has them.
        """
        cached = self._columns.pop(key, None)
        if cached is None:
            return None
        first, last = sorted((cached.view_position, position))
        if first == last:
            return cached, np.zeros(0, dtype=np.intp)
        return cached, np.concatenate(self.changed_rows_by_update[first:last])

    def store_columns(self, key: Hashable, columns: CachedColumns) -> None:
        """Cache columns, evicting the oldest entry if the cache is full."""
        self._columns[key] = columns
        if len(self._columns) > CACHED_RANKINGS_MAX:
            self._columns.popitem(last=False)

    def cache_request(self, key: Hashable, request: object) -> None:
        """Cache a service's requests, evicting the oldest entry if the cache is full."""
        self.task_requests[key] = request
        if len(self.task_requests) > CACHED_REQUESTS_MAX:
            self.task_requests.popitem(last=False)
