"""Handles the TUI commands that read other lines of the kept logs."""

from __future__ import annotations

from collections.abc import Callable

from dray.cli.base.times import format_time_ns
from dray.cli.dashboard.core.page_state import TextPage
from dray.cli.tui.core.state import SessionState


def _get_page(session: SessionState) -> TextPage:
    assert isinstance(session.page, TextPage)
    return session.page


def _open_page(session: SessionState, time: str, side: str = "", search: str = "") -> None:
    """Open other lines of the same logs, so that Esc returns to the present ones."""
    session.open_page(session.page.location)
    page = _get_page(session)
    page.log_start_text, page.log_side, page.log_search = time, side, search
    page.shows_timestamps = page.is_log_page


def _get_current_unix_ns(page: TextPage) -> int:
    """Return the time of the current line, or of the first one after a notice; 0: none."""
    lines = page.lines[page.current_line_number or 0 :]
    return next((line.unix_ns for line in lines if line.unix_ns), 0)


def read_at_time(session: SessionState, text: str) -> None:
    """Read the lines around a time; without one, the newest."""
    _open_page(session, text, search=_get_page(session).log_search)


def search_kept_lines(session: SessionState, text: str) -> None:
    """Read the newest lines that match."""
    if text:
        _open_page(session, "", search=text)


def read_around_line(session: SessionState, _: str) -> None:
    """Read all lines around the current one."""
    if unix_ns := _get_current_unix_ns(_get_page(session)):
        _open_page(session, format_time_ns(unix_ns))


def make_turn_page_handler(side: str) -> Callable[[SessionState, str], None]:
    """Return a handler that reads the page "before" or "after" this one."""

    def act(session: SessionState, _: str) -> None:
        page = _get_page(session)
        if not page.is_log_page and side == "before":
            read_around_line(session, "")  # the last lines of each task have no common edge
        elif edge_unix_ns := page.log_edges_unix_ns[side == "after"]:
            page.log_start_text, page.log_side = format_time_ns(edge_unix_ns), side
            page.reload_count += 1
        else:
            session.show_status(f"There are no {'older' if side == 'before' else 'newer'} lines")

    return act
