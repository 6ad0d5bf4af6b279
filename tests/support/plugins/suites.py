"""A pytest plugin that divides the tests into three suites; CI runs the first two.

The main suite has the in-process tests, the compatibility tests, and those tests of real daemons
that the guarantees cite. It leaves out the tests that are marked `slow`, and the later seeds of a
simulation. The long suite has the end-to-end tests of commands and of operating a cluster that the
guarantees do not cite.
"""

from __future__ import annotations

import enum
import functools
import re
from pathlib import Path
from typing import Final

import pytest

GUARANTEES: Final = Path(__file__).parents[2] / "GUARANTEES.md"
DAEMON_DIRECTORIES: Final = ("tests/contract/runtime", "tests/integration", "tests/e2e")
LONG_DIRECTORIES: Final = ("tests/e2e/commands", "tests/e2e/operating")
SIMULATION_DIRECTORY: Final = "tests/simulation"
MAIN_SEEDS: Final = 20


class Suite(enum.StrEnum):
    """Every test belongs to exactly one of these."""

    MAIN = "main"
    REST = "rest"
    LONG = "long"


@functools.cache
def read_cited_tests() -> frozenset[tuple[Path, str]]:
    """Return the file and the name of each test that the guarantees cite."""
    links = re.findall(r"\[`(test_\w+)`\]\(([^)]+)\)", GUARANTEES.read_text())
    return frozenset((Path("tests", path), name) for name, path in links)


def choose_suite(path: Path, name: str, seed: int = 0, *, is_slow: bool = False) -> Suite:
    """Return the suite of a test. The path is relative to the repository."""
    is_cited = (path, name) in read_cited_tests()
    if _is_long(path) and not is_cited:
        return Suite.LONG
    if is_slow or (path.is_relative_to(SIMULATION_DIRECTORY) and seed >= MAIN_SEEDS):
        return Suite.REST
    return Suite.REST if _tests_daemons(path) and not is_cited else Suite.MAIN


def find_suites(path: Path) -> frozenset[Suite]:
    """Return the suites that may have tests in a layer or a part, without collecting them."""
    others = {Suite.LONG if _is_long(path) else Suite.REST}
    is_cited = any(file.is_relative_to(path) for file, _ in read_cited_tests())
    if _tests_daemons(path) and not is_cited:
        return frozenset(others)
    return frozenset({Suite.MAIN, Suite.REST, *others})


@functools.cache
def _is_long(path: Path) -> bool:
    return any(path.is_relative_to(directory) for directory in LONG_DIRECTORIES)


@functools.cache
def _tests_daemons(path: Path) -> bool:
    return any(path.is_relative_to(directory) for directory in DAEMON_DIRECTORIES)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that chooses suites."""
    parser.addoption(
        "--suite", action="append", type=Suite, choices=list(Suite), help="only this; repeatable"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the chosen suites."""
    if chosen := config.getoption("--suite"):
        items[:] = [item for item in items if _choose_suite_of(item) in chosen]


def _choose_suite_of(item: pytest.Item) -> Suite:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    path = Path(item.nodeid.partition("::")[0])
    name, is_slow = item.name.partition("[")[0], item.get_closest_marker("slow") is not None
    return choose_suite(path, name, parameters.get("seed", 0), is_slow=is_slow)
