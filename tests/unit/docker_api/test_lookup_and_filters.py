"""Objects are found by the ids, names and filters that Docker's programs send."""

from __future__ import annotations

import json

import pytest

from dray.docker_api.core.entries import Entry, filter_entries, find_entry, parse_filters
from dray.errors import InvalidRequest, NotFound

WEB = Entry(
    "abc1",
    "shop_web",
    {},
    {"label": {"com.docker.stack.namespace": "shop", "a": ""}, "mode": "replicated"},
)
AGENT = Entry("abd2", "ops_agent", {}, {"label": {"a": "1"}, "mode": "global"})


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        ({}, ["shop_web", "ops_agent"]),
        ({"label": {"com.docker.stack.namespace=shop": True}}, ["shop_web"]),
        ({"label": ["com.docker.stack.namespace"]}, ["shop_web"]),
        ({"label": ["a"]}, ["shop_web", "ops_agent"]),
        ({"label": ["a=1"]}, ["ops_agent"]),
        ({"label": ["a", "com.docker.stack.namespace=ops"]}, []),
        ({"name": ["shop"]}, ["shop_web"]),
        ({"name": ["web"]}, []),
        ({"name": ["shop", "ops"]}, ["shop_web", "ops_agent"]),
        ({"id": ["ab"], "mode": ["global"]}, ["ops_agent"]),
        ({"id": []}, ["shop_web", "ops_agent"]),
        ({"id": None}, ["shop_web", "ops_agent"]),
    ],
    ids=str,
)
def test_filters_combine_with_and_and_their_values_with_or(
    filters: dict[str, object], names: list[str]
) -> None:
    """Several filters hold together, several values of one are a choice, but for labels."""
    found = filter_entries("service", [WEB, AGENT], parse_filters(json.dumps(filters)))
    assert [entry.name for entry in found] == names


@pytest.mark.parametrize(
    ("value", "is_found"),
    [
        ("shop", True),
        ("p_d", True),
        ("^shop_default$", True),
        ("^default", False),
        ("x", False),
        ("^(blog|shop)_.*t$", True),
        ("[", False),
    ],
)
def test_networks_are_found_by_a_part_of_their_name(value: str, is_found: bool) -> None:
    """`docker network ls --filter name=` takes a regular expression."""
    entry = Entry("n1", "shop_default", {}, {"scope": "swarm"})
    assert bool(filter_entries("network", [entry], {"name": frozenset({value})})) is is_found


@pytest.mark.parametrize("text", ["{", "[]", '{"a": 1}', '{"a": [1]}', '"a"'])
def test_malformed_filters_are_refused(text: str) -> None:
    """So is one that there is not."""
    with pytest.raises(InvalidRequest):
        parse_filters(text)
    with pytest.raises(InvalidRequest):
        filter_entries("service", [], {"nonsense": frozenset({"a"})})


def test_one_object_is_found_by_id_name_or_the_beginning_of_an_id() -> None:
    """A whole id or name wins; what could be several is refused."""
    both = [WEB, AGENT]
    assert find_entry("service", both, "abc1") is WEB
    assert find_entry("service", both, "ops_agent") is AGENT
    assert find_entry("service", both, "abd") is AGENT
    assert find_entry("service", [WEB, Entry("x", "abc", {})], "abc").id == "x"
    with pytest.raises(InvalidRequest):
        find_entry("service", both, "ab")
    for term in ("", "web", "z"):
        with pytest.raises(NotFound):
            find_entry("service", both, term)


@pytest.mark.parametrize(
    ("kind", "filters", "is_found"),
    [
        ("node", {"role": ["Manager"]}, True),
        ("node", {"role": [""]}, True),
        ("node", {"role": ["worker"]}, False),
        ("task", {"desired-state": ["RUNNING"]}, True),
        ("task", {"_up-to-date": ["false"]}, True),
        ("network", {"dangling": ["0"]}, True),
        ("network", {"label": ["a="]}, False),
        ("network", {"label": ["a", "a=1"]}, True),
        ("service", {"label": ["a="]}, True),
        ("secret", {"id": ["x"], "name": ["web"]}, True),
        ("secret", {"id": ["x"], "name": ["web"], "label": ["b"]}, False),
        ("service", {"id": ["x"], "name": ["web"]}, False),
    ],
    ids=str,
)
def test_node_task_and_network_filters_match_values_as_in_docker(
    kind: str, filters: dict[str, object], is_found: bool
) -> None:
    """Each kind of object follows Docker's rules for it."""
    values = {"role": "manager", "desired-state": "running", "dangling": "false"}
    entry = Entry("abc", "web", {}, values | {"_up-to-date": "true", "label": {"a": "1"}})
    assert bool(filter_entries(kind, [entry], parse_filters(json.dumps(filters)))) is is_found


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("dangling", "maybe"),
        ("type", "x"),
        ("name", "(a*)*b"),
        ("name", ".*" * 4),
        ("id", "a" * 257),
    ],
)
def test_invalid_network_filters_are_refused(key: str, value: str) -> None:
    """So are patterns that could take long to match."""
    with pytest.raises(InvalidRequest):
        filter_entries("network", [], {key: frozenset({value})})
