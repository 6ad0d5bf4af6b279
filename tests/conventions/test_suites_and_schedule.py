"""The suites together run every test, and the runner keeps no more parts busy than cores."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.plugins import suites
from tests.tools import schedule
from tests.tools.layers import LAYERS

PARTS = [part for part in LAYERS if not part.is_optional]


def is_run_by(path, part):
    """Return whether a part's command includes a test file."""
    _, _, _, _, top, *flags = part.command()
    ignored = [flag.removeprefix("--ignore=") for flag in flags]
    return path.is_relative_to(top) and not any(path.is_relative_to(name) for name in ignored)


def test_every_test_is_in_one_part_which_runs_in_its_suite():
    """No test is lost by the split into parts and suites."""
    parts = [part for part in PARTS if part.is_pytest]
    for layer in {part.name for part in parts}:
        for path in Path("tests", layer).rglob("test_*.py"):
            (part,) = (part for part in parts if part.name == layer and is_run_by(path, part))
            names = re.findall(r"def (test_\w+)", path.read_text())
            chosen = {
                suites.choose_suite(path, name, seed, is_slow=is_slow)
                for name in names
                for seed, is_slow in ((0, False), (999, True))
            }
            assert chosen <= part.suites, path


def test_every_test_that_the_guarantees_name_is_in_the_main_suite_unless_it_is_slow():
    """A citation in another form would leave its test out unnoticed."""
    named = set(re.findall(r"`(test_\w+)`", suites.GUARANTEES.read_text()))
    cited = suites.read_cited_tests()
    assert named == {name for _, name in cited}
    assert {suites.choose_suite(path, name) for path, name in cited} == {suites.Suite.MAIN}
    assert {suites.choose_suite(*test, is_slow=True) for test in cited} == {suites.Suite.REST}


@pytest.mark.parametrize("cores", [1, 2, 8])
def test_all_parts_start_within_the_limits_and_the_soak_test_runs_alone(cores):
    """Two parts that test daemons count as one core."""
    waiting, running = schedule.sort_parts(PARTS, schedule.read_durations(suites.Suite)), []
    while waiting:
        while part := schedule.choose_next(waiting, running, cores):
            assert part.name != "soak" or not any(other.is_pytest for other in running + waiting)
            waiting.remove(part)
            running.append(part)
        daemon_parts = sum(part.has_daemons for part in running)
        assert sum(part.has_labs for part in running) <= 2
        assert len(running) - daemon_parts + daemon_parts // 2 <= cores
        running.pop(0)


def test_the_longest_part_starts_first_unless_one_has_no_recorded_duration():
    """A new part may be long."""
    short, long, new, *_ = (part for part in PARTS if part.name == "unit")
    durations_s = {short.full_name: 1, long.full_name: 2}
    assert schedule.sort_parts([short, long, new], durations_s) == [new, long, short]
