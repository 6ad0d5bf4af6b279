"""docs/reference/requirements.md says what the code asks for, and what the tests run on."""

from __future__ import annotations

import re
import tomllib
from typing import Final

import pytest

from dray.node.runtime.docker.core.create_request import API_VERSION_MIN
from tests.lab import LabUnavailable, debian, releases

PAGE: Final = releases.CHECKOUT / "docs/reference/requirements.md"
ENGINES: Final = {(1, 41): "20.10"}  # by the API version that each brought
# How the programs of the table's columns are asked for their versions.
ASKED: Final = (
    ("dockerd", "--version"),
    ("etcd", "--version"),
    ("ip", "-V"),
    ("nft", "--version"),
)
MOVING: Final = "sid"  # a page cannot follow it by the day: it names the oldest versions seen


def rows(heading: str) -> dict[str, list[str]]:
    """Return the table below a heading: the other cells of each row by its first one."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("|")][2:]
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return {first: rest for first, *rest in cells}


def number(text: str) -> tuple[int, ...]:
    """Return the first `major.minor` of a text."""
    found = re.search(r"(\d+)\.(\d+)", text)
    assert found is not None, text
    return tuple(map(int, found.groups()))


def test_documented_minimum_versions_match_the_code() -> None:
    """Oldest versions are those of the code, and the oldest ones are tested."""
    needed = rows("Requirements")
    project = tomllib.loads((releases.CHECKOUT / "pyproject.toml").read_text())["project"]
    assert needed["Python"][0] == project["requires-python"].removeprefix(">=")
    assert needed["Docker Engine"][0] == ENGINES[API_VERSION_MIN]
    oldest = next(iter(rows("Tested versions").values()))
    assert [needed["Docker Engine"][0], needed["etcd"][0]] == oldest[:2]


@pytest.mark.timeout(600)  # the first run on a machine makes the roots
def test_the_page_names_the_versions_that_tests_run_on() -> None:
    """Each row says what the programs of that release say themselves."""
    told = {name.split()[0].strip(","): cells for name, cells in rows("Tested versions").items()}
    assert tuple(told) == releases.SUITES
    for suite, cells in told.items():
        try:
            root = releases.root_of(suite)
        except LabUnavailable:
            assert suite == MOVING  # the summary of the test run names the reason
            continue
        found = [number(debian.run_here(["chroot", str(root), *words])) for words in ASKED]
        named = [number(cell) for cell in cells]
        if suite == MOVING:
            assert all(new >= old for new, old in zip(found, named, strict=True)), found
        else:
            assert found == named
