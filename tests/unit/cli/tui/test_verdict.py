"""The TUI's first line says whether all is well, and the tab bar fits below it."""

from dataclasses import replace

import pytest

from dray.cli.dashboard.core.page_locations import TABS
from dray.cli.tui.core.frame import render_frame
from dray.model import NodeCondition
from dray.views import Problem, SlotState, SlotStateCount
from tests.support.tui.fake_cluster import NOW_S
from tests.unit.cli.tui.sample_session import a_session


def read_first_line(session):
    """Return the first line of a terminal with 80 columns."""
    return render_frame(session, 80, 24, NOW_S)[0].text.strip()


def a_session_with(state):
    """Return a session whose only project has two replicas in a state, and no known problem."""
    session = a_session()
    shop = replace(session.cluster.displayed.projects["shop"], slots=(SlotStateCount(state, 2),))
    session.cluster.displayed.projects = {"shop": shop}
    session.problems = ()
    return session


@pytest.mark.parametrize(
    ("state", "start"),
    [
        (SlotState.RUNNING, "✔ All is well: 2 replicas running"),
        (SlotState.STARTING, "… shop: starting"),
        (SlotState.UNKNOWN, "… shop: unknown"),
        (SlotState.FAILED, "✘ shop: failed"),
    ],
)
def test_replicas_count_before_they_become_a_problem(state, start):
    """Problems are polled, while states arrive at once."""
    assert read_first_line(a_session_with(state)).startswith(start)


def test_a_lost_node_and_a_problem_are_named():
    """A problem has the cause, so it takes precedence."""
    session = a_session_with(SlotState.RUNNING)
    nodes = session.cluster.displayed.nodes
    nodes["node n2"] = replace(nodes["node n2"], condition=NodeCondition.DOWN)
    assert read_first_line(session).startswith("✘ n2: down")
    session.problems = (Problem("backup", "shop/data", message="the backup failed " * 9),)
    line = read_first_line(session)
    assert line.startswith("✘ 1 problem: shop/data: the backup failed")
    assert line.endswith("b problems")


def test_a_site_comes_before_its_cause_and_a_warning_only_without_problems():
    """A consequence is not counted."""
    session = a_session_with(SlotState.RUNNING)
    session.warnings = (Problem(headline="shop/web fails 5 % of its requests"),)
    assert read_first_line(session).startswith("✔ No problems; 1 warning: shop/web fails")
    session.unchecked_sites = ("shop/web:80",)
    assert read_first_line(session).startswith("✔ All containers run; 1 warning: shop/web fails")
    session.problems = (
        Problem("node-down", "n2", headline="node n2 is down"),
        Problem("route", "shop/web", caused_by="node-down n2", down_sites=("https://a.test",)),
    )
    assert read_first_line(session).startswith("✘ Down: https://a.test · 1 problem: node n2")


def test_all_is_not_said_to_be_well_without_knowing():
    """Not while the problems or the connection are missing, nor during an update."""
    session = a_session_with(SlotState.RUNNING)
    session.problems = None
    assert read_first_line(session).startswith("2 replicas running")
    session.problems, session.activities = (), (Problem(headline="shop/web is being updated"),)
    assert read_first_line(session).startswith("… shop/web is being updated")
    session.cluster.mark_disconnected("connection refused", NOW_S - 10)
    assert read_first_line(session).startswith("? The current state is unknown")


@pytest.mark.parametrize("width", [40, 80, 120])
def test_the_tab_bar_shows_the_current_tab(width):
    """A narrow terminal leaves out other tabs, not the space after a tab's key."""
    for number, kind in enumerate(TABS, start=1):
        tabs = render_frame(a_session(kind), width, 24, NOW_S)[1].text
        assert f" {number % 10} {kind.value}" in tabs
        assert ("…" in tabs) is (width < 100)
