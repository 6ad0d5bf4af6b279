"""A window keeps the lines nearest to its time, within its limits."""

from __future__ import annotations

from dray.daemon.log_pages import PAGE_BYTES_MAX, LogWindow
from dray.views import LogLine
from tests.support.builders import task_id

PART = b"x" * 65_536


def test_long_lines_end_a_page_early() -> None:
    """The next line says that there is another page."""
    window = LogWindow(1, 5_000, is_before=False)
    for unix_ns in range(100, 0, -1):
        window.add(LogLine(task_id(1), unix_ns=unix_ns, line=PART))
    times = [line.unix_ns for line in window.list_lines(with_next=True)]
    assert times == list(range(1, PAGE_BYTES_MAX // len(PART) + 2))
    assert window.next_line.unix_ns == times[-1]


def test_a_line_that_never_ends_is_cut_with_a_notice() -> None:
    """All of its parts have one time."""
    window = LogWindow(9, 10, is_before=True)
    for _ in range(100):
        window.add(LogLine(task_id(1), unix_ns=5, line=PART, is_partial=True))
    assert len(window.list_lines()) == PAGE_BYTES_MAX // len(PART)
    assert len(list(window.list_notices())) == 1
