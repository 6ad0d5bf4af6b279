"""A filter by name finds the containers of tasks that it would find in a Swarm."""

from __future__ import annotations

import json
import re
from urllib.parse import parse_qs, urlencode

import pytest

from dray.cluster.compose_names import format_compose_name
from dray.docker_api.core.container_names import (
    add_dray_name_filters,
    drop_keepers,
    may_list_keepers,
)
from dray.model import SlotKey
from dray.node.agent.core.container_request import format_attempt_container_name
from tests.support.builders import task_id

SLOTS = {
    "shop_web.1.x": SlotKey("shop", "web", 1),
    "shop_web.12.x": SlotKey("shop", "web", 12),
    "shop_web_admin.1.x": SlotKey("shop", "web_admin", 1),
    "my_shop_Db.1.x": SlotKey("my_shop", "Db", 1),
    "my_proxy.1.x": SlotKey("no-stack", "my_proxy", 1),
}


def asked(filters: object) -> dict[str, list[str]]:
    """Return the query that the engine gets."""
    query = urlencode({"all": "1", "filters": json.dumps(filters)})
    return parse_qs(add_dray_name_filters(f"/v1.41/containers/json?{query}").partition("?")[2])


@pytest.mark.parametrize(
    "name",
    [
        *("shop_web", "shop_web.", "shop_web.1", r"shop_web\.", r"shop_web\.1\.", "web", "_web"),
        *("^shop_", "^/shop_web", "my_shop_Db", "^my_proxy", "^web", "other_web"),
    ],
)
def test_a_name_filter_finds_the_same_tasks_as_in_swarm(name: str) -> None:
    """A container has its attempt's name until it gets Compose's."""
    patterns = json.loads(asked({"name": [name]})["filters"][0])["name"]

    def matches(container: str, *patterns: str) -> bool:
        return any(re.search(each, f"{s}{container}") for each in patterns for s in ("", "/"))

    found = {
        key
        for key, at in SLOTS.items()
        if matches(format_attempt_container_name(task_id(1), at, 1), *patterns)
    }
    assert found == {key for key in SLOTS if matches(key, name)}
    assert found == {k for k, at in SLOTS.items() if matches(format_compose_name(at), *patterns)}


def test_rewriting_a_name_filter_keeps_the_rest_of_the_query() -> None:
    """Filters come as lists or, from the `docker` command, as mappings."""
    query = asked({"name": {"shop_web": True}, "status": {"running": True}})
    assert query["all"] == ["1"]
    assert json.loads(query["filters"][0])["status"] == {"running": True}


@pytest.mark.parametrize(
    "uri",
    [
        "/containers/json",
        "/containers/json?filters={",
        pytest.param("/containers/json?filters=" + "[" * 50_000, id="nested too deep"),
        '/containers/json?filters={"name":["(a_b)+"]}',
        '/images/json?filters={"name":["a_b"]}',
    ],
)
def test_queries_without_a_rewritable_container_name_filter_are_unchanged(uri: str) -> None:
    """Also what the engine will refuse."""
    assert add_dray_name_filters(uri) == uri


def test_volume_keeper_containers_are_hidden_from_lists() -> None:
    """Only lists that may have stopped containers are read; others pass unchanged."""
    for query in ("all=1", "all=true&limit=-1", "limit=2", 'filters={"status":["created"]}'):
        assert may_list_keepers("GET", f"/v1.41/containers/json?{query}")
    for uri in ("/containers/json", "/containers/json?all=0&limit=-1", "/images/json?all=1"):
        assert not may_list_keepers("GET", uri)
    others = [{"Labels": None}, {"Labels": {"dray.project": "shop"}}]
    assert drop_keepers([{"Labels": {"dray.volume-keeper": "c"}}, *others]) == others
