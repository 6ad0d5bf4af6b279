"""Gives the integration tests a longer timeout."""

import pytest

TIMEOUT_S = 240  # fixtures count, and on a busy machine their servers alone take 15 s to start


def pytest_itemcollected(item: pytest.Item) -> None:
    """Set the timeout of each test of this directory that has none of its own."""
    if item.get_closest_marker("timeout") is None:
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))
