"""Adapts the test guard and the timeouts to Playwright."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.upstream.web.browser import TIMEOUT_MS

expect.set_options(timeout=TIMEOUT_MS)
pytest.register_assert_rewrite(
    "tests.upstream.web.user_actions", "tests.upstream.web.shared_dashboard_cluster"
)


@pytest.fixture(autouse=True)
def allow_blocking(nothing_blocks_the_loop):
    """Playwright's blocking API keeps an event loop in this thread; no code of dray runs on it."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()
