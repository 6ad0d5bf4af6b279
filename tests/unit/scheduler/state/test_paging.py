"""Pages of one list are kept for as long as somebody reads them, and a minute longer."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from dray.clock import ManualClock
from dray.errors import DrayError
from dray.names import SchedulerId
from dray.scheduler.state.paging import LIST_TTL_S, Paginator
from tests.support.builders import an_id


async def test_reading_a_page_extends_the_ttl_of_its_list() -> None:
    """A hundred slow pages take longer than the time that a list is kept."""
    clock = ManualClock()
    states: Any = SimpleNamespace(current=object)
    pages = Paginator(SchedulerId(an_id(1)), states, clock)
    token, found = "", list[int]()
    for _ in range(4):
        page = pages.get_page(10, token, lambda _: range(100))
        token = page.next_token
        found += page.items
        await clock.advance(0.9 * LIST_TTL_S)
    assert found == list(range(40))
    await clock.advance(0.2 * LIST_TTL_S)
    with pytest.raises(DrayError, match="has expired"):
        pages.get_page(10, token, lambda _: range(100))
