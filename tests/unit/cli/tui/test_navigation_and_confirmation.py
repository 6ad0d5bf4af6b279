"""TUI keys navigate pages and select objects, and changes need confirmation."""

from __future__ import annotations

import pytest

from dray.cli.dashboard.core.changes import (
    RestartServices,
    ScaleServices,
    SetAvailability,
    scale_confirmation,
)
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.page_state import ListPage
from dray.cli.tui.core.effects import (
    ApplyChange,
    CopyToClipboard,
    Effect,
    OpenShell,
    PreviewChange,
    Quit,
)
from dray.cli.tui.core.frame import render_frame
from dray.cli.tui.core.input_handling import Session
from dray.cli.tui.core.key_bindings import COMMANDS
from dray.model import Availability, ServiceKey
from dray.views import TaskTarget
from tests.support.builders import task_id
from tests.support.tui.fake_cluster import NOW_S
from tests.unit.cli.tui.sample_session import a_session


def press(session: Session, keys: str) -> Effect | None:
    """Press keys, and return what the last one wants done."""
    effect = None
    for key in keys.split():
        effect = session.handle_key(key)
    return effect


def names(session: Session) -> list[str]:
    """Return what the page lists."""
    assert isinstance(session.page, ListPage)
    return [each.name for each in session.page.entries]


def test_no_key_has_two_meanings_on_a_page() -> None:
    """And every command has a name of its own."""
    for kind in PageKind:
        keys = [key for each in COMMANDS if kind in each.page_kinds for key in each.keys.split()]
        assert len(keys) == len(set(keys)), kind
    assert len({each.name for each in COMMANDS}) == len(COMMANDS)


@pytest.mark.parametrize(
    ("keys", "place"),
    [
        ("down enter", PageLocation(PageKind.SERVICES, "shop")),
        ("down right right", PageLocation(PageKind.TASKS, "shop", ("db",))),
        ("down right right right", PageLocation(PageKind.LOGS, "shop", ("db",), (1,))),
        ("down right right left left", PageLocation(PageKind.PROJECTS)),
        ("4 enter", PageLocation(PageKind.TASKS, node="n1")),
        ("down l", PageLocation(PageKind.LOGS, "shop")),
        ("down enter h", PageLocation(PageKind.HISTORY, "shop", ("db",))),
        ("down enter space space l", PageLocation(PageKind.LOGS, "shop", ("db", "mail"))),
        ("4 v", PageLocation(PageKind.EVENTS, node="n1")),
        (": n o d enter", PageLocation(PageKind.NODES)),
    ],
)
def test_keys_navigate_to_the_expected_page(keys: str, place: PageLocation) -> None:
    """The arrow keys alone lead from a project to the logs of its tasks, and back."""
    session = a_session()
    press(session, keys)
    assert session.page.location == place


def test_a_typed_filter_narrows_the_rows_and_escape_clears_it() -> None:
    """Words may be in any column; escape takes the filter away before it leaves the page."""
    session = a_session(PageKind.TASKS)
    press(session, "/ u n h e a l")
    assert names(session) == ["shop/web.3"]
    press(session, "enter escape")
    assert len(names(session)) == 6
    press(session, "/ ! s h o p enter")
    assert names(session) == ["metrics/grafana.1"]


def test_sorting_twice_reverses_the_order_and_keeps_the_selected_row() -> None:
    """A column sorts one way, and the other way the second time."""
    session = a_session(PageKind.TASKS)
    press(session, "down down")
    page = session.page
    assert isinstance(page, ListPage)
    selected = page.selected
    session.run_command_line("sort cpu")
    assert names(session)[0] == "shop/web.1"
    session.run_command_line("sort cpu")
    assert names(session)[-1] == "shop/web.1"
    assert page.selected == selected


def test_the_usage_page_lists_unhealthy_tasks_first() -> None:
    """Then the busiest."""
    assert names(a_session(PageKind.USE))[:3] == ["shop/web.3", "shop/web.1", "shop/web.2"]


def test_actions_request_a_preview_for_marked_or_selected_rows() -> None:
    """Changes concern all that is marked, or what is selected; first it is asked what they do."""
    session = a_session(PageKind.SERVICES, "shop")
    assert press(session, "S 1 5 backspace enter") == PreviewChange(
        ScaleServices("shop", ("db",), 1)
    )
    assert press(session, "space space R") == PreviewChange(
        RestartServices((ServiceKey("shop", "db"), ServiceKey("shop", "mail")))
    )
    drain = PreviewChange(SetAvailability(("n2",), Availability.DRAIN))
    assert press(session, "4 down D") == drain
    assert press(session, "3 s") == OpenShell(TaskTarget(task_id(4), "shop"), "shop/db.1")
    assert press(session, "q") == Quit()


def test_a_change_is_applied_only_after_confirmation() -> None:
    """Only a yes carries it out; other keys do nothing meanwhile."""
    session = a_session()
    question = scale_confirmation(
        ScaleServices("shop", ("web",), 3), (), session.cluster.displayed.services
    )
    session.confirmation = question
    assert press(session, "enter") is None
    assert press(session, "n") is None
    assert session.confirmation != question
    session.confirmation = question
    assert press(session, "y") == ApplyChange(question)


def test_a_confirmation_that_arrives_after_further_key_presses_is_dropped() -> None:
    """Whoever types something else meanwhile may type a "y"."""
    session = a_session()
    question = scale_confirmation(ScaleServices("shop", ("web",), 3), (), {})
    presses = session.input_event_count
    session.handle_key("/")
    session.show_confirmation(question, presses)
    assert session.confirmation is None
    assert "nothing was changed" in session.status_message
    session.show_confirmation(question, session.input_event_count)
    assert session.confirmation is question


def test_invalid_commands_show_an_error() -> None:
    """A name that is none, a page that has it not, a number that is none."""
    session = a_session(PageKind.NODES)
    for line, said in (("grow", "no command"), ("scale 3", "not available on this page")):
        session.run_command_line(line)
        assert said in session.status_message
    session = a_session(PageKind.SERVICES)
    session.run_command_line("scale many")
    assert "not a number of replicas" in session.status_message


def test_enter_on_the_values_page_copies_the_value_to_the_clipboard() -> None:
    """The values of an object are a list; Enter copies one."""
    session = a_session(PageKind.NODES)
    press(session, "c")
    assert "address" in names(session)
    session.run_command_line("sort name")
    page = session.page
    assert isinstance(page, ListPage)
    page.select("address")
    assert press(session, "enter") == CopyToClipboard("192.0.2.1", "address")


def test_clicks_select_open_and_sort() -> None:
    """A click selects a row, opens a tab or sorts; a second click opens the row."""
    session = a_session()
    lines = render_frame(session, 80, 24, NOW_S)
    row = next(line for line in lines[1:] if "shop" in line.text)
    session.handle_click(row, 5)
    session.handle_click(row, 5, is_double=True)
    assert session.page.location == PageLocation(PageKind.SERVICES, "shop")
    session.handle_click(lines[1], lines[1].text.index("nodes"))
    assert session.page.location == PageLocation(PageKind.NODES)
