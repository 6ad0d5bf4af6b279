"""Programs and scripts that were written against an earlier release still work."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.compatibility import public_api_surface
from tests.compatibility.public_api_surface import RELEASES


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
@pytest.mark.parametrize(
    ("name", "describe"),
    [("library", public_api_surface.library), ("commands", public_api_surface.command_line)],
)
def test_every_function_and_flag_of_earlier_releases_still_exists(
    release: Path, name: str, describe: Callable[[], dict[str, Any]]
) -> None:
    """Every function, class, argument, verb and flag of then is there, and called as then."""
    then = json.loads((release / f"{name}.json").read_text())
    assert len(then) > 10
    assert list(public_api_surface.missing(then, describe())) == []


@pytest.mark.parametrize(
    ("then", "now", "said"),
    [
        ({"f": {"call": "a, b="}}, {}, "f is gone"),
        ({"f": {"call": "a, *, b="}}, {"f": {"call": "a"}}, "f: the argument b is gone"),
        ({"f": {"call": "a, b="}}, {"f": {"call": "a, b"}}, "f: the argument b must be given now"),
        ({"f": {"call": "a"}}, {"f": {"call": "a, *, c"}}, "f: the new argument c must be given"),
        (
            {"f": {"call": "a, b="}},
            {"f": {"call": "a, *, b="}},
            "f: its arguments by place were ['a', 'b'] and are ['a']",
        ),
        ({"E": {"members": ["ONE"]}}, {"E": {"members": ["TWO"]}}, "E.members: ONE is gone"),
        (
            {"up": {"flags": {"-f": {"values": "None"}}}},
            {"up": {"flags": {"-f": {"values": "0"}}}},
            "up.flags.-f.values was None and is 0",
        ),
    ],
)
def test_each_kind_of_breaking_change_is_detected(then: Any, now: Any, said: str) -> None:
    """Each way to break a program that this comparison is for."""
    assert list(public_api_surface.missing(then, now)) == [said]


def test_additions_are_not_breaking_changes() -> None:
    """New names, flags, members and optional arguments disturb nobody."""
    then = {"f": {"call": "a"}, "E": {"members": ["ONE"]}}
    now = {"f": {"call": "a, b=, *, c="}, "E": {"members": ["ONE", "TWO"]}, "g": {"call": ""}}
    assert list(public_api_surface.missing(then, now)) == []
    then = {"x": {"places": [{"choices": ["a"], "values": "None"}]}}
    now = {"x": {"places": [{"choices": ["a", "b"], "values": "?"}]}}
    assert list(public_api_surface.missing(then, now)) == []
    assert list(public_api_surface.missing(now, then)) == [
        "x.places.0.choices: b is gone",
        "x.places.0.values was ? and is None",
    ]
