"""The fixtures of the pool's tests."""

from __future__ import annotations

import itertools

import pytest

from tests.unit.node.pool.fake_pool import Node


@pytest.fixture
def make_node(tmp_path, monkeypatch):
    """Return a function that makes a new node, which takes the place of the previous one."""
    numbers = itertools.count()
    return lambda: Node(tmp_path / str(next(numbers)), monkeypatch)


@pytest.fixture
def node(make_node):
    """Return a node with an empty pool."""
    return make_node()
