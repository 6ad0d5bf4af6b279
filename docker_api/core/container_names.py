"""Rewrites `docker ps --filter name=shop_web` so that Swarm-style names match dray's containers.

Swarm names a container `shop_web.1.TASK`, dray `shop-web-1` or `dray-shop-web-1-TASK-ATTEMPT`. The
engine treats each name filter as a regular expression and lists the containers that match any.

Also drops the containers that only keep volumes from being pruned, which Swarm does not have.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from dray.docker_api.core.entries import parse_filters
from dray.errors import InvalidRequest
from dray.node.runtime.docker.core.storage import KEEPER_LABEL
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

_CONTAINER_LIST_PATH: Final = re.compile(r"(?:/v[0-9.]+)?/containers/json")
_SIMPLE_NAME_FILTER: Final = re.compile(r"(?P<start>\^?/?)(?P<name>(?:[A-Za-z0-9_.-]|\\\.){1,255})")
_NAME_SEPARATOR: Final = re.compile(r"\\\.|[_.]")
_END_PATTERN: Final = "(-[a-z2-7]{10}-[0-9]+)?$"  # what follows the replica's number


def add_dray_name_filters(uri: str) -> str:
    """Add dray's name patterns to a container list request; return other URIs unchanged."""
    path, _, text = uri.partition("?")
    if not _CONTAINER_LIST_PATH.fullmatch(path):
        return uri
    query = dict(parse_qsl(text, keep_blank_values=True))
    try:
        filters = parse_filters(query.get("filters", ""))
    except InvalidRequest:
        return uri  # the engine reports the error
    added = {item for name in filters.get("name", ()) for item in _translate_name_filter(name)}
    if not added:
        return uri
    extended = {**filters, "name": filters["name"] | added}
    query["filters"] = json.dumps(
        {key: dict.fromkeys(sorted(extended[key]), True) for key in extended}
    )
    return f"{path}?{urlencode(query)}"


def may_list_keepers(method: str, uri: str) -> bool:
    """Return whether a request may list containers that do not run."""
    path, _, text = uri.partition("?")
    if method != "GET" or not _CONTAINER_LIST_PATH.fullmatch(path):
        return False
    query = dict(parse_qsl(text))
    is_all = query.get("all", "0").lower() not in ("0", "false")
    is_last = query.get("limit", "0") not in ("0", "-1")
    return is_all or is_last or "created" in query.get("filters", "")


def drop_keepers(containers: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return a container list without the keepers of volumes."""
    return [entry for entry in containers if KEEPER_LABEL not in (entry.get("Labels") or {})]


def _translate_name_filter(name_filter: str) -> list[str]:
    """Translate a filter for Swarm's names into those for dray's; empty if none is needed."""
    matched = _SIMPLE_NAME_FILTER.fullmatch(name_filter)
    if matched is None:
        return []
    name, end = matched["name"], ""
    if after_number := re.fullmatch(r"(.*\.[0-9]+)\\?\.", name):  # a whole replica's name
        name, end = after_number[1], _END_PATTERN
    elif name.endswith("\\."):  # the whole service's name
        name, end = name.removesuffix("\\."), f"-[0-9]+{_END_PATTERN}"
    pattern = _NAME_SEPARATOR.sub("[-_]", name) + end
    if matched["start"]:
        project = f"({STANDALONE_SERVICES_PROJECT}-)?"
        return [f"^/?{project}{pattern}", f"^/?dray-{project}{pattern.lower()}"]
    return [] if pattern.lower() == name_filter else [pattern, f"^/?dray-.*{pattern.lower()}"]
