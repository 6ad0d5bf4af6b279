"""The dashboard and `dray ls` name what fails, and what does not exist."""

from __future__ import annotations

import pytest

from dray.cli.views.lists import ProjectsView
from dray.cli.views.problems import describe_failures
from dray.model import NodeCondition
from dray.views import ObjectChange, Problem, Project, SlotState, SlotStateCount, WatchResponse
from tests.support.tui.fake_cluster import HEADER, NOW_S, a_screen_node
from tests.unit.cli.web.fake_dashboard import WEB, Dashboard


def test_every_problem_of_a_project_makes_it_fail():
    """The first names its state, and a node's problem belongs to none."""
    problems = (
        Problem("node-down", "n1", node="n1"),
        Problem("job", "shop/report", "shop", "report"),
        Problem("rollout", "shop/web", "shop", "web"),
        Problem("backup", "blog/data", "blog"),
    )
    assert describe_failures(problems) == {
        "shop": "report failing",
        "shop/report": "failing",
        "shop/web": "update failing",
        "blog": "backup failing",
    }
    project = Project("shop", slots=(SlotStateCount(SlotState.COMPLETED, 1),))
    table = ProjectsView([project], NOW_S, problems).table()
    assert table.rows[0][2] == "1 completed; report failing"
    assert table.failing_cells == {(0, "REPLICAS")}


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("project=typo&service=web", "no project <strong>typo"),
        ("project=shop&service=typo", "no service <strong>shop/typo"),
        ("project=shop&volume=typo", "no volume <strong>shop/typo"),
        ("node=typo", "no node <strong>typo"),
        ("project=shop&service=backup-run-7", "/jobs?project=shop&amp;service=backup"),
        (WEB, ""),
        ("project=shop&volume=data", ""),
    ],
)
async def test_a_missing_subject_is_named(query, text):
    """A run that has ended leads to its job."""
    reply = await Dashboard().request("GET", f"/api/panels/subject?{query}")
    assert text in reply.text if text else not reply.text.strip()


@pytest.mark.parametrize(("numbers", "is_down"), [((1, 4), True), ((1, 2, 3), False)])
def test_only_a_single_manager_is_shown_as_down_without_a_connection(numbers, is_down):
    """Of several, it is unknown which has failed. A resumed watch does not send it again."""
    cluster = Dashboard([ObjectChange(node=a_screen_node(number)) for number in numbers]).cluster
    reported = dict(cluster.displayed.nodes)
    for now_s in (NOW_S, NOW_S + 1):
        cluster.mark_disconnected("refused", now_s)
    first, *_ = cluster.displayed.nodes.values()
    assert (first.condition is NodeCondition.DOWN) is is_down
    assert cluster.staleness_warning(NOW_S + 2).startswith("n1, ") is is_down
    cluster.apply_response(WatchResponse(HEADER), NOW_S + 3)
    assert cluster.displayed.nodes == reported
