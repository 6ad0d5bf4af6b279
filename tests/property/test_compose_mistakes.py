"""Two mistakes in one file are both reported, whichever they are."""

from __future__ import annotations

import re
from typing import Final

from hypothesis import assume, given
from hypothesis import strategies as st

from tests.support.compose_cases.files import problems_of
from tests.support.compose_cases.mistakes import MISTAKES

_START: Final = "services:\n  web:\n"
# Without a path it is about the YAML itself, which ends loading at once.
_PLACE: Final = re.compile(r"[0-9]+:[0-9]+ services\.")
_CYCLE: Final = "extends: web"  # ends loading at once
_FILES: Final = {"bad.env": "A=1\nB?=2\n"}


def _is_one_service(text: str) -> bool:
    """Return whether a file is the service `web`, written in lines of its own, and no more."""
    rest = text.removeprefix(_START).splitlines()
    return text.startswith(_START) and all(line.startswith("    ") for line in rest)


_MISTAKES: Final = [
    text
    for text, *places in MISTAKES.values()
    if _is_one_service(text) and len(places) == 1 and _PLACE.match(places[0]) and _CYCLE not in text
]
_KINDS_MIN: Final = 80


def _renamed(text: str) -> str:
    return re.sub(r"\bweb\b", "api", text)


def _told(text: str) -> list[str]:
    return [str(each) for each in problems_of(_FILES | {"compose.yaml": text})]


@given(st.sampled_from(_MISTAKES), st.sampled_from(_MISTAKES))
def test_two_mistakes_are_both_reported(first: str, second: str) -> None:
    """Two services with a mistake each: both are told as they are alone, and nothing else."""
    assert len(_MISTAKES) >= _KINDS_MIN
    # `deploy:` makes the file a stack, in which a host without an address is only a warning.
    assume(not ("deploy:" in first + second and "extra_hosts: [db]" in first + second))
    second = _renamed(second).removeprefix("services:\n")
    above = first.removeprefix("services:\n").count("\n")
    # Alone, the second one stands as far down as below the first.
    alone = _told(first) + _told("services:\n" + "\n" * above + second)
    assert len(alone) == 2
    assert _told(first + second) == alone
