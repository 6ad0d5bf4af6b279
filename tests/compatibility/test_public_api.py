"""Programs and scripts that follow the manual of commit 904913595 still work."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

import pytest

from tests.compatibility import public_api_surface

MANUAL: Final = Path(__file__).with_name("manual_90491359.json")
OLD_SPELLINGS: Final = (
    *("upgrade", "risks", "cost", "rebalance", "failover", "network", "authority", "backup"),
    *("restore", "recover-admin", "recover-quorum", "backup-target save-cluster"),
    *("volume backups", "volume recover", "ingress authority"),
)
ONE_HOUR_HISTORY: Final = (
    *("calls.get_usage_history", "blocking calls.get_usage_history"),
    *(f"types.dray.views.Usage{name}" for name in ("History", "Query", "Series")),
    *("types.dray.views.GetUsageHistoryResponse", "types.dray.views.SlotUsage"),
)
# The changelog lists each of these as an upgrade step.
DELIBERATE_BREAKS: Final = {
    *(f"commands.{spelling} is gone" for spelling in OLD_SPELLINGS),
    "commands.run without a service is gone",  # it was `dray daemon`
    "commands.cluster upgrade.flags.--ssh is gone",
    *(f"{name} is gone" for name in ONE_HOUR_HISTORY),
}


def test_everything_that_the_previous_manual_shows_still_exists() -> None:
    """Commands, flags, settings, import paths, calls, and the fields of their types."""
    recorded = json.loads(MANUAL.read_text())
    missing = set(public_api_surface.missing(recorded, public_api_surface.describe()))
    assert missing == DELIBERATE_BREAKS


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
