"""Loading a project takes linear time. Work is counted, so a busy host changes nothing."""

from __future__ import annotations

import sys

import pytest

from dray.compose import Loaded, LoadRequest, load
from dray.compose.checks.acceptance import find_contradictions
from dray.model import ProjectSpec
from tests.support.builders import a_service
from tests.support.compose_cases.files import MemoryFiles

STEP = 40  # services


def count_lines(body: str, count: int) -> int:
    """Return how many lines of Python run to load `count` services with the same body."""
    text = "services:\n" + "".join(f"  s{n:03}: {{image: x, {body}}}\n" for n in range(count))
    files, lines, previous = MemoryFiles({"compose.yaml": text}), 0, sys.gettrace()

    def trace(frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith("dray.") else None

    sys.settrace(trace)
    try:
        result = load(LoadRequest(("/shop/compose.yaml",)), files)
    finally:
        sys.settrace(previous)
    assert isinstance(result, Loaded)
    return lines


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        "ports: [{target: 80, published: 80, mode: host}]",
        "cpu_shares: 1",
        "volumes: [{type: volume, target: relative}], x-dray: {priority: 1}",
    ],
    ids=["one host port", "refused value", "refused mount"],
)
def test_executed_lines_grow_linearly_with_the_number_of_services(body: str) -> None:
    """One line for each pair of services would add `STEP` squared lines to each further step."""
    count_lines(body, 3 * STEP)  # fills caches
    small, medium, large = (count_lines(body, steps * STEP) for steps in (1, 2, 3))
    assert small < medium < large
    assert (large - medium) - (medium - small) < STEP**2 / 2


def test_the_contradiction_check_iterates_over_service_names_at_most_once() -> None:
    """Such a copy is a single line of Python, which the count of lines would miss."""
    passes = 0

    class Names(list):
        def __iter__(self):
            nonlocal passes
            passes += 1
            return super().__iter__()

    names = [f"s{n}" for n in range(STEP)]
    project = ProjectSpec("shop", tuple(map(a_service, names)))
    assert not list(find_contradictions(project, Names(names)))
    assert passes <= 1
