"""Columns computed for a cluster view that are reused for later views."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Final

from dray.scheduler.planning.placement.columns.arrays import NDArray, np

__all__ = ["Kept", "Lineage"]

KEPT_MAX: Final = 256
"""Kinds of task whose ranks are kept for one cluster: 17 bytes a node each."""

ASKS_MAX: Final = 4096
"""Services whose requests are kept."""

CHANGES_MAX: Final = 4096
"""Views in one lineage."""

_DRIFT_SHARE: Final = 8  # a new mix is computed when one task in this many has changed


@dataclass(frozen=True, slots=True)
class Kept:
    """Columns that were computed for a view.

    Attributes:
        columns: The columns; whoever takes them owns them, and changes them in place.
        position: The position of the view.
    """

    columns: tuple[NDArray[Any], ...]
    position: int


class Lineage:
    """A sequence of views, each folded from the last one, and the columns that they share.

    Thread-safe: columns are taken out by one thread at a time, in a single step.

    Attributes:
        changes: Rows that differ between view i and view i + 1.
        scoring: The mix that the columns were scored by, or None.
        asks: The requests of services, by the id of their specification; at most `ASKS_MAX`.
    """

    def __init__(self) -> None:
        """Begin with one view."""
        self.changes: list[NDArray[np.intp]] = []
        self.scoring: Any = None
        self.asks: OrderedDict[Hashable, Any] = OrderedDict()
        self._kept: OrderedDict[Hashable, Kept] = OrderedDict()

    def grown(
        self, position: int, rows: NDArray[np.intp], drift: int, tasks: int
    ) -> tuple[Lineage, int]:
        """Return the lineage and position of the next view after the one at a position.

        A new lineage begins when too many tasks have changed for the mix to stay valid, and when
        the view has a successor already.
        """
        is_newest = position == len(self.changes)
        if not is_newest or position >= CHANGES_MAX or drift * _DRIFT_SHARE > tasks:
            return Lineage(), 0
        self.changes.append(rows)
        return self, position + 1

    def take(self, key: Hashable, position: int) -> tuple[Kept, NDArray[np.intp]] | None:
        """Take columns out for a view; others cannot until they are kept again.

        Args:
            key: Their key.
            position: The position of the view.

        Returns:
            The columns and the rows that may have changed, some more than once; None if there are
            none, or another thread has them.
        """
        found = self._kept.pop(key, None)
        if found is None:
            return None
        first, last = sorted((found.position, position))
        if first == last:
            return found, np.zeros(0, dtype=np.intp)
        return found, np.concatenate(self.changes[first:last])

    def keep(self, key: Hashable, columns: Kept) -> None:
        """Keep columns; the oldest ones are dropped for them."""
        self._kept[key] = columns
        if len(self._kept) > KEPT_MAX:
            self._kept.popitem(last=False)

    def keep_ask(self, key: Hashable, ask: object) -> None:
        """Keep the requests of a service; the oldest ones are dropped for them."""
        self.asks[key] = ask
        if len(self.asks) > ASKS_MAX:
            self.asks.popitem(last=False)
