"""A pytest plugin that divides the tests into the main suite and the rest; CI runs both.

The main suite has the in-process tests, the compatibility tests, and those tests of real daemons
that the guarantees cite. It leaves out the tests that are marked `slow`, and the later seeds of a
simulation.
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
SIMULATION_DIRECTORY: Final = "tests/simulation"
MAIN_SEEDS: Final = 20


class Suite(enum.StrEnum):
    """Every test belongs to exactly one of these."""

    MAIN = "main"
    REST = "rest"


@functools.cache
def read_cited_tests() -> frozenset[tuple[Path, str]]:
    """Return the file and the name of each test that the guarantees cite."""
    links = re.findall(r"\[`(test_\w+)`\]\(([^)]+)\)", GUARANTEES.read_text())
    return frozenset((Path("tests", path), name) for name, path in links)


def choose_suite(path: Path, name: str, seed: int = 0, *, is_slow: bool = False) -> Suite:
    """Return the suite of a test. The path is relative to the repository."""
    if is_slow or (path.is_relative_to(SIMULATION_DIRECTORY) and seed >= MAIN_SEEDS):
        return Suite.REST
    is_cited = (path, name) in read_cited_tests()
    return Suite.REST if _tests_daemons(path) and not is_cited else Suite.MAIN


def find_suites(path: Path) -> frozenset[Suite]:
    """Return the suites that may have tests in a layer or a part, without collecting them."""
    is_cited = any(file.is_relative_to(path) for file, _ in read_cited_tests())
    return frozenset({Suite.REST} if _tests_daemons(path) and not is_cited else Suite)


@functools.cache
def _tests_daemons(path: Path) -> bool:
    return any(path.is_relative_to(directory) for directory in DAEMON_DIRECTORIES)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that chooses a suite."""
    parser.addoption("--suite", type=Suite, choices=list(Suite), help="run only its tests")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the chosen suite."""
    if suite := config.getoption("--suite"):
        items[:] = [item for item in items if _choose_suite_of(item) is suite]


def _choose_suite_of(item: pytest.Item) -> Suite:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    path = Path(item.nodeid.partition("::")[0])
    name, is_slow = item.name.partition("[")[0], item.get_closest_marker("slow") is not None
    return choose_suite(path, name, parameters.get("seed", 0), is_slow=is_slow)
