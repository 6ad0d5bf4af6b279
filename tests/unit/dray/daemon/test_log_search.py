"""Searching a block finds the same lines as searching each line."""

from __future__ import annotations

import re

import pytest

from dray.daemon.log_search import LinePattern, build_text_pattern
from dray.errors import InvalidRequest

LINES = [b"", b"a b", b"b", b"ERROR a", b"\xff a\x00", "größe".encode(), b"", b"aa"]


@pytest.mark.parametrize(
    "pattern", ["a", "^b", "a$", "^$", "x*", r"b\sb", "[^a]b", "(?i)error", "ö", "b|aa", "(?s)b.b"]
)
def test_a_match_stays_within_its_line(pattern: str) -> None:
    """Python's `re` is the judge."""
    expected = [n for n, line in enumerate(LINES) if re.search(pattern.encode(), line)]
    assert LinePattern(pattern).find_lines(b"\n".join([*LINES, b""])) == expected


def test_a_catastrophic_backtracking_pattern_finishes() -> None:
    """This one would not end with `re`."""
    assert LinePattern("^(a+)+$").find_lines(b"a" * 10_000 + b"!\n") == []


@pytest.mark.parametrize("pattern", ["(", r"(a)\1", "a" * 1_001, r"\pL{500}", "*"], ids=range(5))
def test_an_invalid_search_pattern_is_refused(pattern: str) -> None:
    """Malformed, unsupported, too long or too complex."""
    with pytest.raises(InvalidRequest, match="cannot search for this pattern"):
        LinePattern(pattern)


@pytest.mark.parametrize("text", ["a.b", "[x", r"C:\End\E", "\\", "GRÖSSE (1)", r"\Q*"])
def test_a_plain_text_matches_itself_in_any_letter_case(text: str) -> None:
    """No character has a meaning, and the match is located in bytes."""
    pattern, line = LinePattern(build_text_pattern(text)), f"é {text.swapcase()} z".encode()
    assert pattern.find_lines(b"aXb\n" + line + b"\n") == [1]
    assert pattern.find_matches(line) == [(3, len(line) - 2)]
