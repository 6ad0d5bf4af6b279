"""Lets `docker ps --filter name=shop_web` find containers of tasks by the names they have in Swarm.

There a container is called `shop_web.1.TASK`, here `dray-shop-web-1-TASK-ATTEMPT`. The engine takes
each name of a filter for a regular expression, and lists what matches any of them.
"""

from __future__ import annotations

import json
import re
from typing import Final
from urllib.parse import parse_qsl, urlencode

from dray.cli.docker_api.core.entries import parse_filters
from dray.errors import InvalidRequest
from dray.templates.swarm import NO_STACK

__all__ = ["with_task_names"]

_LIST: Final = re.compile(r"(?:/v[0-9.]+)?/containers/json")
_NAME: Final = re.compile(r"(?P<start>\^?/?)(?P<name>(?:[A-Za-z0-9_.-]|\\\.){1,255})")
_SEPARATOR: Final = re.compile(r"\\\.|[_.]")
_AFTER_SERVICE: Final = "-[0-9]+-[a-z2-7]{10}-[0-9]+$"


def with_task_names(uri: str) -> str:
    """Return a request for containers that also asks for dray's names; any other one as it is."""
    path, _, text = uri.partition("?")
    if not _LIST.fullmatch(path):
        return uri
    query = dict(parse_qsl(text, keep_blank_values=True))
    try:
        filters = parse_filters(query.get("filters", ""))
    except InvalidRequest:
        return uri  # the engine says what is wrong
    added = {pattern for name in filters.get("name", ()) if (pattern := _pattern(name))}
    if not added:
        return uri
    asked = {**filters, "name": filters["name"] | added}
    query["filters"] = json.dumps({key: dict.fromkeys(sorted(asked[key]), True) for key in asked})
    return f"{path}?{urlencode(query)}"


def _pattern(asked: str) -> str:
    """Return what matches dray's names where `asked` matches Swarm's; empty: it needs no other."""
    found = _NAME.fullmatch(asked)
    if found is None:
        return ""
    name, end = found["name"].lower(), ""
    if name.endswith("\\.") and not re.search(r"\.[0-9]+\\\.$", name):  # the whole service's name
        name, end = name.removesuffix("\\."), _AFTER_SERVICE
    pattern = _SEPARATOR.sub("[-_]", name) + end
    if found["start"]:
        return f"^/?dray-({NO_STACK}-)?{pattern}"
    return "" if pattern == asked else f"^/?dray-.*{pattern}"
