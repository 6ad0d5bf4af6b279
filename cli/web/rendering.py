"""Renders the dashboard's templates, which escape every value."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.resources import files
from typing import Final
from urllib.parse import urlencode

import jinja2
from markupsafe import Markup

from dray.cli.dashboard.core.graphs import TimeRange
from dray.cli.dashboard.core.styled_text import strip_control_characters
from dray.cli.views.tables import Shortened
from dray.cli.views.text import format_age, format_timestamp
from dray.cli.web.parameters import encode_range
from dray.cluster.service_addresses import describe_route
from dray.names import run_name
from dray.views.text import format_commit, pluralize

_LONG_VALUE: Final = Markup(
    '<details class="long"><summary><span>{}</span></summary><div>{}</div></details>'
)
RANGE_PRESETS: Final = {
    "1 h": TimeRange(3_600),
    "6 h": TimeRange(21_600),
    "24 h": TimeRange(86_400),
    "7 d": TimeRange(604_800),
}


def build_url(path: str, **parameters: str | int) -> str:
    """Return the URL of a page, without the parameters that are empty."""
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
    url=build_url,
    encode_range=encode_range,
    range_presets=RANGE_PRESETS,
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
