"""The mutation run finds each kind of condition, and changes one at a time."""

from __future__ import annotations

import pytest

from tests.tools.mutation.conditions import PROBE_NAME, instrument
from tests.tools.mutation.probe import Probe

SOURCE = """
def select(names, is_forced, label):
    assert names or is_forced
    if is_forced or len(names) < 3:
        return [name for name in names if name != "keep"]
    return label or "none"
"""


def test_guards_are_forced_both_ways_and_operands_are_dropped():
    """Assertions and default values decide nothing."""
    _, mutants = instrument("a.py", SOURCE, ())
    assert [mutant.name.removeprefix("a.py select: ") for mutant in mutants] == [
        "is_forced or len(names) < 3 -> True",
        "is_forced or len(names) < 3 -> False",
        "is_forced -> False",
        "len(names) < 3 -> False",
        "name != 'keep' -> True",
        "name != 'keep' -> False",
    ]


def test_a_mutant_changes_only_its_own_condition():
    """Without one, the code does what it did before."""
    tree, mutants = instrument("a.py", SOURCE, ())
    probe, results = Probe({}), []
    module = {PROBE_NAME: probe.observe}
    exec(compile(tree, "a.py", "exec"), module)  # noqa: S102 - the source is above
    for probe.mutant in (None, *mutants):
        results.append(module["select"](["a", "keep"], False, ""))
    assert results == [["a"], ["a"], "none", ["a"], "none", ["a", "keep"], []]


def test_a_function_that_was_renamed_fails_the_run():
    """It would otherwise drop out of its area unnoticed."""
    with pytest.raises(LookupError, match="no function choose"):
        instrument("a.py", SOURCE, ["choose"])
