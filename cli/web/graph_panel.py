"""Loads the graphs of a page, as the data that `static/graphs.js` draws."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final

from dray.cli.dashboard.core.graphs import Graph, list_graphs
from dray.cli.dashboard.core.page_locations import PageKind
from dray.cli.dashboard.core.styled_text import strip_control_characters
from dray.cli.dashboard.page_loaders import PageDataSources, fetch_metrics
from dray.cli.web.panel_values import Values
from dray.cli.web.parameters import Selection
from dray.cli.web.rendering import build_url
from dray.errors import NotFound
from dray.views import GetMetricsResponse, Mark, MetricSeries

MARK_RANGE_S: Final = 900  # before and after a mark, in its link to events


async def load_graphs(sources: PageDataSources, selection: Selection) -> Values:
    """Return the graphs with every text, so that figures read as they do in the command."""
    location, now_s = selection.locate(PageKind.GRAPHS), sources.clock.unix_s()
    try:
        reply = await fetch_metrics(sources.client, location, selection.get_range(now_s), now_s)
    except NotFound:  # the page says so; an earlier range may have the history of a removed one
        reply = GetMetricsResponse()
    data = {
        "start": reply.start_unix_s,
        "step": reply.step_s,
        "count": reply.point_count,
        "missing": reply.total.missing_minutes,
        "graphs": [_encode_graph(graph, selection) for graph in list_graphs(reply)],
        "marks": [_encode_mark(mark) for mark in reply.marks],
    }
    return {"data": json.dumps(data, separators=(",", ":"))}


def _encode_graph(graph: Graph, selection: Selection) -> dict[str, object]:
    top, format_value = graph.axis_top, graph.metric.format_value
    lines = []
    if graph.part_count != 1:  # a single part is the total
        lines.append(
            {"name": "total" * bool(graph.parts), **_encode(graph.total, top, format_value)}
        )
    for part in graph.parts:
        history = part.history
        subject = {"project": history.project, "service": history.service, "route": history.route}
        url = build_url(
            "/route" if history.route else "/service", **subject, **selection.range_query
        )
        lines.append({"name": part.name, "url": url, **_encode(part.series, top, format_value)})
    return {
        "title": graph.metric.title,
        "ticks": [format_value(value) for value in (0, top / 2, top)],
        "lines": lines,
        "others": graph.part_count - len(graph.parts),
    }


def _encode(
    series: MetricSeries, top: float, format_value: Callable[[float], str]
) -> dict[str, object]:
    """Return each point as its two heights in thousandths of the axis, and their texts."""
    points = [
        (
            round(value / top * 1000),
            round(peak / top * 1000),
            format_value(value),
            format_value(peak),
        )
        if value >= 0
        else None
        for value, peak in zip(series.values, series.peaks, strict=True)
    ]
    return {"points": points, "highest": format_value(max(0, *series.peaks))}


def _encode_mark(mark: Mark) -> dict[str, object]:
    at_s, links = int(mark.unix_s), {}
    around = {"since": at_s - MARK_RANGE_S, "until": int(mark.end_unix_s or at_s) + MARK_RANGE_S}
    # The subject of a backup is a volume.
    service = mark.subject.partition("/")[2] * (mark.kind != "backup")
    if mark.project:
        links["Logs"] = build_url("/logs", project=mark.project, service=service, at=at_s)
    node = mark.subject.removeprefix("node ") * mark.subject.startswith("node ")
    links["Events"] = build_url("/events", project=mark.project, node=node, **around)
    return {
        "at": mark.unix_s,
        "end": mark.end_unix_s,
        "kind": mark.kind,
        "text": strip_control_characters(mark.message),
        "failed": mark.is_failure,
        "links": links,
    }
