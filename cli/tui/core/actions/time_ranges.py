"""Handles the commands of the TUI's graph page: its range, its cursor, and where they lead."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.cli.base.times import parse_time
from dray.cli.dashboard.core.graph_page import GraphPage
from dray.cli.dashboard.core.graphs import end_at
from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.dashboard.core.page_state import TextPage

if TYPE_CHECKING:
    from dray.cli.tui.core.state import SessionState


def _get_page(session: SessionState) -> GraphPage:
    assert isinstance(session.page, GraphPage)
    return session.page


def set_range(session: SessionState, text: str) -> None:
    """Show the range from one time to another, or until now."""
    page = _get_page(session)
    now_s, words = page.loaded_unix_s, text.split()
    if page.is_loading or not words:
        return
    try:
        since_s, until_s, *_ = *(parse_time(word, now_s) for word in words), now_s
    except argparse.ArgumentTypeError as error:
        session.show_status(str(error), is_bad=True)
        return
    if len(words) > 2 or since_s >= min(until_s, now_s):
        session.show_status("Type a start in the past, and optionally a later end", is_bad=True)
    else:
        page.set_range(end_at(min(until_s, now_s) - since_s, until_s, now_s))


def make_zoom_handler(factor: float) -> Callable[[SessionState, str], None]:
    """Return a handler that makes the range longer or shorter, around the cursor."""

    def act(session: SessionState, _: str) -> None:
        page = _get_page(session)
        page.set_range(page.time_range.zoom(factor, page.loaded_unix_s, page.cursor_unix_s))

    return act


def make_cursor_handler(columns: int) -> Callable[[SessionState, str], None]:
    """Return a handler that moves the cursor."""
    return lambda session, _: _get_page(session).move_cursor(columns)


def make_mark_handler(direction: int) -> Callable[[SessionState, str], None]:
    """Return a handler that moves the cursor to the next mark, or to the previous one."""

    def act(session: SessionState, _: str) -> None:
        page = _get_page(session)
        if (mark := page.find_mark(direction)) is None:
            session.show_status("There is no further mark in this range")
        else:
            page.cursor_unix_s = mark.unix_s

    return act


def show_logs(session: SessionState, _: str) -> None:
    """Open the logs around the cursor, or else from the start of the range."""
    page = _get_page(session)
    if not page.location.project:
        session.show_status("A node has no logs; its services do", is_bad=True)
        return
    since_s = page.cursor_unix_s or page.time_range.resolve(page.loaded_unix_s)[0]
    session.open_page(replace(page.location, kind=PageKind.LOGS, route=""))
    logs = session.page
    assert isinstance(logs, TextPage)
    logs.log_start_text, logs.shows_timestamps = f"{since_s:.0f}", True
    logs.log_side = "" if page.cursor_unix_s else "after"


def show_events(session: SessionState, _: str) -> None:
    """Open the events of the range."""
    page = _get_page(session)
    bounds = page.time_range.resolve(page.loaded_unix_s)
    session.open_page(replace(page.location, kind=PageKind.EVENTS, route="", bounds_unix_s=bounds))
