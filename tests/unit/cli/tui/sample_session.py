"""Builds a TUI session that shows the sample cluster."""

from __future__ import annotations

from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.tui.core.input_handling import Session
from dray.views import WatchResponse
from tests.support.tui.fake_cluster import HEADER, NOW_S, shop


def a_session(kind: PageKind = PageKind.PROJECTS, project: str = "") -> Session:
    """Return a session that knows the shop's cluster."""
    session = Session(project, kind)
    session.cluster.apply_response(
        WatchResponse(HEADER, is_complete=True, changes=tuple(shop())), NOW_S
    )
    session.refresh()
    for _ in range(20):
        session.record_usage_sample()
    return session
