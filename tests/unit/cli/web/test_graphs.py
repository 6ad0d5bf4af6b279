"""The dashboard's graphs, their time ranges, and where those lead."""

from __future__ import annotations

import json
import re
from html import unescape

import pytest

from dray.cli.dashboard.core.graphs import PARTS_MAX, RANGE_S_MIN, TimeRange, list_graphs
from dray.views import GetMetricsResponse, MetricHistory, MetricSeries
from tests.support.tui.fake_cluster import NOW_S
from tests.support.tui.fake_history import ROUTE
from tests.unit.cli.web.fake_dashboard import WEB, Dashboard

NIGHT = f"since={NOW_S - 54_000:.0f}&until={NOW_S - 7_200:.0f}"


async def load_graphs(dashboard, page):
    """Return the data that a page's script gets."""
    html = (await dashboard.load(page))["graphs"]
    return json.loads(unescape(re.search(r'data-graphs="(.*?)"', html)[1]))


@pytest.mark.parametrize(
    ("page", "expected"),
    [
        ("/projects?project=shop", {"with_parts": True, "since_unix_s": NOW_S - 3_600}),
        (f"/service?{WEB}&last=6h", {"service": "web", "since_unix_s": NOW_S - 21_600}),
        (f"/node?node=n2&{NIGHT}", {"node": "n2", "until_unix_s": NOW_S - 7_200}),
        (f"/route?{WEB}&route={ROUTE}", {"route": ROUTE, "until_unix_s": 0}),
    ],
)
async def test_each_page_asks_once_for_its_subject_and_range(page, expected):
    """A range without an end ends by the cluster's clock."""
    dashboard = Dashboard()
    assert (await load_graphs(dashboard, page))["graphs"]
    (query,) = dashboard.client.metric_queries
    assert query.items() >= expected.items()


async def test_a_project_names_the_cause_and_keeps_gaps_apart_from_zeros():
    """The service's link keeps the range, and a mark leads to its logs."""
    data = await load_graphs(Dashboard(), f"/projects?project=shop&{NIGHT}")
    lines = {graph["title"]: graph["lines"] for graph in data["graphs"]}
    total, cause, *_ = lines["memory"]
    assert (total["name"], cause["url"]) == (
        "total",
        f"/service?project=shop&service=worker&{NIGHT}",
    )
    (errors,) = lines["errors"]
    assert None in errors["points"]
    assert [0, 0, "0.0/s", "0.0/s"] in errors["points"]
    release = data["marks"][0]
    assert release["links"]["Logs"] == f"/logs?{WEB}&at={release['at']:.0f}"


async def test_a_range_leads_to_its_logs_and_events():
    """The page of events asks for the same range."""
    dashboard, asked = Dashboard(), []
    frame = unescape((await dashboard.request("GET", f"/service?{WEB}&{NIGHT}")).text)
    assert f"/logs?{NIGHT}&{WEB}" in frame
    assert f"/events?{WEB}&{NIGHT}" in frame
    list_events = dashboard.client.list_events
    dashboard.client.list_events = lambda **query: (asked.append(query), list_events())[1]
    await dashboard.load(f"/events?{WEB}&{NIGHT}")
    await dashboard.load("/events")
    bounds = [(query["since_unix_s"], query["until_unix_s"]) for query in asked]
    assert bounds == [(NOW_S - 54_000, NOW_S - 7_200), (None, None)]


@pytest.mark.parametrize("query", ["last=soon", "last=0s", "since=9&until=8", "since=-1"])
async def test_an_invalid_range_is_refused(query):
    """No other range is shown in its place."""
    assert (await Dashboard().request("GET", f"/node?node=n2&{query}")).status == 400


def test_a_small_service_that_changes_is_shown_among_large_ones():
    """Of 200 services, a graph has a few."""

    def build(name, *values):
        return MetricHistory("shop", name, series=(MetricSeries("memory_bytes", values, values),))

    parts = (*(build(f"large-{n}", 900 + n, 900 + n) for n in range(199)), build("leak", 5, 80))
    (graph,) = list_graphs(GetMetricsResponse(total=build("", 1, 1), parts=parts))
    names = [part.name for part in graph.parts]
    assert (names[0], len(names), graph.part_count) == ("leak", PARTS_MAX, 200)
    assert "large-198" in names


def test_a_range_that_reaches_the_present_follows_the_clock():
    """Zooming in stops at a few points."""
    past = TimeRange(3_600).shift(-0.5, NOW_S)
    assert past == TimeRange(3_600, NOW_S - 1_800)
    assert past.shift(0.5, NOW_S) == TimeRange(3_600)
    assert past.zoom(3, NOW_S) == TimeRange(10_800)
    assert past.zoom(0.01, NOW_S, NOW_S - 900) == TimeRange(RANGE_S_MIN, NOW_S - 600)
