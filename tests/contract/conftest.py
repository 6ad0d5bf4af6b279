"""Keeps the outcome of the contract tests independent of how busy the machine is."""

from __future__ import annotations

import pytest

TEST_TIMEOUT_S = 240  # a Compose load, an alert and a command each start a Python process


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give every test of this directory more time, unless it has a timeout of its own."""
    if item.get_closest_marker("timeout") is None:
        item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_S))
