"""A pytest plugin that keeps coverage measurement away from work that it only slows down.

Tracing slows down code that runs many lines. Tests with the mark
`unmeasured` repeat, on large inputs, lines that other tests run once.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator, Iterator

import pytest
from _pytest.assertion import rewrite


@contextlib.contextmanager
def pause_tracing() -> Iterator[None]:
    """Suspend this thread's trace function while the block runs."""
    trace = sys.gettrace()
    sys.settrace(None)
    try:
        yield
    finally:
        sys.settrace(trace)


def pytest_configure(config: pytest.Config) -> None:
    """Register the mark, and compile test modules untraced: that runs none of dray's code."""
    config.addinivalue_line("markers", "unmeasured: run without coverage measurement")
    rewrite._rewrite_test = pause_tracing()(rewrite._rewrite_test)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Run a test that has the mark without tracing."""
    with pause_tracing() if item.get_closest_marker("unmeasured") else contextlib.nullcontext():
        return (yield)
