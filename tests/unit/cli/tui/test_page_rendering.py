"""Each TUI page matches its snapshot at 80 by 24, and fits every other terminal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.dashboard.core.list_pages import ListRow
from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.dashboard.core.page_state import ListPage
from dray.cli.dashboard.core.styled_text import display_width
from dray.cli.tui.core.frame import render_frame
from dray.cli.tui.core.input_handling import Session
from dray.model import Event, EventKind, EventLevel
from dray.views import SlotState, SlotStateCount
from tests.support.tui.fake_cluster import NOW_S
from tests.unit.cli.tui.sample_session import a_session


def picture(session: Session, width: int = 80, height: int = 24) -> list[str]:
    """Return what the screen shows, as text."""
    return [line.text.rstrip() for line in render_frame(session, width, height, NOW_S)]


@pytest.mark.parametrize(
    "keys",
    ["", "down enter", "down enter down down down enter down down", "4", "7", "?"],
    ids=["projects", "services", "tasks", "nodes", "use", "help"],
)
def test_each_page_matches_its_snapshot(keys: str, check_text) -> None:
    """From the projects arrow keys lead to the unhealthy task; digits lead to the other pages."""
    session = a_session()
    for key in keys.split():
        session.handle_key(key)
    check_text(picture(session))


@pytest.mark.parametrize("kind", list(PageKind))
def test_every_page_fits_every_terminal(kind: PageKind) -> None:
    """There is a line for each of the terminal's, and none is wider but in the tiniest."""
    for width, height in ((200, 50), (150, 20), (80, 24), (50, 12), (20, 4), (1, 1)):
        session = a_session(kind)
        for key in ("", "/", "w", "enter", ":"):
            session.handle_key(key)
            lines = render_frame(session, width, height, NOW_S)
            assert len(lines) == height
            assert width < 50 or all(display_width(line.text) <= width for line in lines)


def test_control_characters_in_user_text_are_stripped() -> None:
    """A reason may have any characters; what a terminal would obey is left out."""
    session = a_session(PageKind.TASKS)
    key, task = next(iter(session.cluster.displayed.tasks.items()))
    session.cluster.displayed.tasks[key] = replace(task, reason="\x1b[2J\x07gone\nnext\u202e")
    session.refresh()
    shown = "".join(picture(session, 200))
    assert "gone next" in shown
    assert shown.isprintable()


def test_no_line_of_a_frame_has_control_characters() -> None:
    """Not even the header, which shows pasted text."""
    session = a_session(PageKind.TASKS)
    session.page.filter_text = "\x1b]0;title\x07\x9b\u202e"
    assert "".join(picture(session, 200)).isprintable()


def test_a_lost_connection_is_shown_in_the_footer() -> None:
    """What was known stays on the screen."""
    session = a_session()
    session.cluster.mark_disconnected("the leader is gone", NOW_S)
    assert "no connection" not in "\n".join(picture(session)).lower()  # it may be back at once
    lines = [line.text for line in render_frame(session, 80, 24, NOW_S + 3)]
    assert "this is the state of 3 s ago. Retrying: the leader" in lines[-2]
    assert any("shop" in line for line in lines)


@pytest.mark.parametrize("kind", [PageKind.PROJECTS, PageKind.SERVICES, PageKind.TASKS])
def test_the_restarts_column_appears_at_80_columns_once_a_task_has_restarted(
    kind: PageKind,
) -> None:
    """The column displaces others once something has restarted."""
    session = a_session(kind)
    assert "RESTARTS" not in picture(session)[3]
    objects, slots = session.cluster.displayed, (SlotStateCount(SlotState.RUNNING, 1, restarts=17),)
    objects.projects["shop"] = replace(objects.projects["shop"], slots=slots)
    objects.services["shop/db"] = replace(objects.services["shop/db"], slots=slots)
    key, task = next(iter(objects.tasks.items()))
    objects.tasks[key] = replace(task, observed=replace(task.observed, restarts_total=17))
    session.refresh()
    lines = picture(session)
    assert "RESTARTS" in lines[3]
    assert any("17" in line.split() for line in lines[4:10])


def test_the_reason_of_every_event_is_readable_in_80_columns() -> None:
    """It is wrapped, even beside a long subject, and the selected row stays in view."""
    subject = "shop-staging-eu-central/background-worker-for-mail.12"
    session = a_session(PageKind.EVENTS)
    assert isinstance(session.page, ListPage)
    rows = []
    for number in range(30):
        message = f"{subject} and 3 more keeps failing: exit code 137: out of memory, E{number}."
        event = Event(number, NOW_S - number, EventKind.TASK, EventLevel.ERROR, subject, message)
        rows.append(ListRow(str(number), subject, event))
    session.page.set_entries(rows)
    for number, key in (*((n, "down") for n in range(29)), *((n, "up") for n in range(29, 0, -1))):
        lines = render_frame(session, 80, 24, NOW_S)
        selected = " ".join(line.text for line in lines if line.highlighted_span_count)
        assert f"exit code 137: out of memory, E{number}." in " ".join(selected.split())
        session.handle_key(key)
