"""Renders the dashboard's templates, which escape every value, and its charts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib.resources import files
from typing import Final
from urllib.parse import urlencode
from xml.etree import ElementTree

import jinja2
import leather
from markupsafe import Markup

from dray.cli.dashboard.core.graphs import HISTORY_MINUTES, GraphedMetric
from dray.cli.dashboard.core.styled_text import strip_control_characters
from dray.cli.views.tables import Shortened
from dray.cli.views.text import format_age, format_timestamp
from dray.cluster.service_addresses import describe_route
from dray.names import run_name
from dray.views.text import format_commit, pluralize

_LONG_VALUE: Final = Markup(
    '<details class="long"><summary><span>{}</span></summary><div>{}</div></details>'
)
CHART_WIDTH: Final = 400  # SVG units; the page scales it
CHART_HEIGHT: Final = 170


def _build_url(path: str, **parameters: str | int) -> str:
    query = urlencode({name: value for name, value in parameters.items() if value})
    return f"{path}?{query}" if query else path


def _strip_controls(value: object) -> object:
    """Drop colour codes and bidirectional overrides from text; rendered markup stays."""
    is_text = isinstance(value, str) and not isinstance(value, Markup)
    return strip_control_characters(str(value)) if is_text else value


def _finalize(value: object) -> object:
    """Prepare each value of a template; a shortened text opens to the whole one."""
    if isinstance(value, Shortened):
        whole = "\n".join(map(strip_control_characters, value.whole.splitlines()))
        return _LONG_VALUE.format(strip_control_characters(value), whole)
    return _strip_controls(value)


def _read_templates() -> dict[str, str]:
    """Read all templates at once, so that no request blocks on the disk."""
    root = files("dray.cli.web") / "templates"
    return {
        prefix + file.name: file.read_text("utf-8")
        for prefix in ("", "pages/", "panels/")
        for file in (root / prefix).iterdir()
        if file.is_file()
    }


_ENVIRONMENT: Final = jinja2.Environment(
    loader=jinja2.DictLoader(_read_templates()),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    finalize=_finalize,
    trim_blocks=True,
    lstrip_blocks=True,
)
_ENVIRONMENT.globals.update(
    url=_build_url,
    format_age=format_age,
    format_commit=format_commit,
    format_timestamp=format_timestamp,
    pluralize=pluralize,
    run_name=run_name,
    describe_route=describe_route,
)


def render(template: str, values: Mapping[str, object]) -> str:
    """Return the HTML of a template."""
    return _ENVIRONMENT.get_template(template).render(values)


def draw_chart(values: Sequence[int], metric: GraphedMetric) -> Markup:
    """Return an SVG line chart of one value per minute, the newest last; CSS sets its colours."""
    top = metric.choose_axis_top(values[-HISTORY_MINUTES:])
    points = list(enumerate(values[-HISTORY_MINUTES:], start=1 - min(len(values), HISTORY_MINUTES)))
    span = max(2, len(points) // 2 * 2)  # minutes; even, for the tick in the middle
    chart = leather.Chart()
    chart.add_x_scale(-span, 0)
    chart.add_y_scale(0, top)
    chart.add_x_axis(
        ticks=[-span, -span // 2, 0],
        tick_formatter=lambda minute, *_: f"{-minute} min ago" if minute else "now",
    )
    chart.add_y_axis(
        ticks=[0, top // 2, top], tick_formatter=lambda value, *_: metric.format_value(value)
    )
    chart.add_line(points if len(points) > 1 else points * 2)  # one point is drawn as a dot
    svg = ElementTree.Element(
        "svg", viewBox=f"-20 0 {CHART_WIDTH + 30} {CHART_HEIGHT}"
    )  # with labels
    svg.set("aria-hidden", "true")  # the caption has the figures
    svg.append(chart.to_svg_group(CHART_WIDTH, CHART_HEIGHT))
    return Markup(ElementTree.tostring(svg, encoding="unicode"))  # noqa: S704 - serialized XML
