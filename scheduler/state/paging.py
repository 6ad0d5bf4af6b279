"""Paginates list responses: pages of at most 1,000 items, all from one store revision.

The state behind a list with several pages is cached for a minute after each page. A page token
names that state and the next item. If the state is gone (expired, or on another scheduler), the
call fails with OUT_OF_RANGE, and the caller lists again from the start.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from dray.clock import Clock
from dray.convert.wire import PAGE_ITEMS_MAX
from dray.errors import DrayError, ErrorCode, InvalidRequest
from dray.names import SchedulerId
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.environment import StateProvider

PAGE_BYTES_MAX: Final = 3_145_728  # of large items; a message has 4 MiB
CACHED_LISTS_MAX: Final = 64  # the oldest is evicted
LIST_TTL_S: Final = 60.0
_TOKEN_PATTERN: Final = re.compile(r"([a-z2-7]{26})\.([0-9]{1,18})\.([0-9]{1,18})")


@dataclass(frozen=True, slots=True)
class Page[T]:
    """One page: its items, the token of the next one (empty: the last), and its state."""

    items: tuple[T, ...]
    next_token: str
    state: ClusterState


class Paginator:
    """The lists of this scheduler that are being read page by page."""

    def __init__(self, scheduler_id: SchedulerId, states: StateProvider, clock: Clock) -> None:
        self._scheduler_id = scheduler_id
        self._states = states
        self._clock = clock
        self._cached_lists: dict[int, tuple[float, ClusterState]] = {}
        self._last_list_number = int(
            clock.unix_s() * 1000
        )  # never repeats a number of an earlier process

    def paginate(
        self,
        request: Any,
        items_of: Callable[[ClusterState], Iterable[Any]],
        size_of: Callable[[ClusterState, Any], int] | None = None,
    ) -> Page[Any]:
        """Return the page of a list that a request asks for."""
        return self.get_page(request.page.items_max, request.page.page_token, items_of, size_of)

    def get_page[T](
        self,
        items_max: int,
        token: str,
        items_of: Callable[[ClusterState], Iterable[T]],
        size_of: Callable[[ClusterState, T], int] | None = None,
    ) -> Page[T]:
        """Return a page of a list.

        Args:
            items_max: Its size; 0: the largest.
            token: Of the page before; empty: the first page.
            items_of: Gives the list, always in the same order. A sequence is cut, anything else
                is run through up to the page's end.
            size_of: Bytes that an item takes in the reply, where some are large: a page ends
                before `PAGE_BYTES_MAX`, but has one item at least.

        Raises:
            InvalidRequest: The size or the token is malformed.
            DrayError: OUT_OF_RANGE: the list is not kept any more.
        """
        if not 0 <= items_max <= PAGE_ITEMS_MAX:
            raise InvalidRequest(
                f"page.items_max is {items_max}; it must be from 1 to {PAGE_ITEMS_MAX}",
                context={"field": "page.items_max"},
            )
        size = items_max or PAGE_ITEMS_MAX
        number, offset = self._parse_token(token)
        state = self._cached_lists[number][1] if number else self._states.current()
        items = items_of(state)
        end = offset + size + 1
        window = (
            tuple(items[offset:end])
            if isinstance(items, Sequence)
            else tuple(islice(items, offset, end))
        )
        size = _count_that_fit(state, window[:size], size_of)
        if len(window) <= size:
            return Page(window, "", state)
        number = self._cache_list(state, number)
        return Page(window[:size], f"{self._scheduler_id}.{number}.{offset + size}", state)

    def _parse_token(self, token: str) -> tuple[int, int]:
        """Return the number of a token's list, and the next item; 0 and 0: a new list."""
        if not token:
            return 0, 0
        match = _TOKEN_PATTERN.fullmatch(token)
        if match is None:
            raise InvalidRequest(
                "page.page_token is not a valid page token", context={"field": "page.page_token"}
            )
        self._evict_expired_lists()
        number = int(match[2])
        if match[1] != self._scheduler_id or number not in self._cached_lists:
            raise DrayError(
                "the list has expired",
                code=ErrorCode.OUT_OF_RANGE,
                hint="list again from the first page",
            )
        return number, int(match[3])

    def _cache_list(self, state: ClusterState, number: int) -> int:
        """Cache a list's state for another TTL, and return its number; pass 0 for a new list."""
        self._evict_expired_lists()
        expires_s = self._clock.monotonic_s() + LIST_TTL_S
        if number:
            self._cached_lists[number] = (expires_s, state)
            return number
        while len(self._cached_lists) >= CACHED_LISTS_MAX:
            del self._cached_lists[min(self._cached_lists)]
        self._last_list_number += 1
        self._cached_lists[self._last_list_number] = (expires_s, state)
        return self._last_list_number

    def _evict_expired_lists(self) -> None:
        now_s = self._clock.monotonic_s()
        for number in [key for key, (ends_s, _) in self._cached_lists.items() if ends_s <= now_s]:
            del self._cached_lists[number]


def _count_that_fit[T](
    state: ClusterState, items: tuple[T, ...], size_of: Callable[[ClusterState, T], int] | None
) -> int:
    """Return how many of the items fit into one message."""
    remaining_bytes = PAGE_BYTES_MAX
    for count, item in enumerate(items):
        remaining_bytes -= size_of(state, item) if size_of else 0
        if remaining_bytes < 0:
            return max(count, 1)
    return max(len(items), 1)
