"""Adapts the guards of all tests to virtual time."""

import pytest


@pytest.fixture(autouse=True, scope="module")
def _allow_inline_threads(nothing_blocks_the_loop):
    """In virtual time, the work of threads is done in the event loop."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()
