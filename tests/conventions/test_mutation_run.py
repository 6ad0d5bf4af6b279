"""The mutation run finds its targets, their guards and their tests, and changes one condition."""

from __future__ import annotations

import ast
from dataclasses import replace

import pytest

from tests.tools.mutation.__main__ import draw_sample
from tests.tools.mutation.call_graph import CallGraph, build_outline
from tests.tools.mutation.conditions import PROBE_NAME, Mutant, instrument, list_mutants
from tests.tools.mutation.forks import Outcome
from tests.tools.mutation.probe import Probe
from tests.tools.mutation.targets import STEPS_MAX, Targets
from tests.tools.mutation.traces import build_trace

SOURCE = """
def select(names, is_forced, label):
    assert names or is_forced
    if is_forced or len(names) < 3:
        return [name for name in names if name != "keep"]
    return label or "none"
"""
MODULES = {
    "node/files.py": """
class FileStore:
    def remove(self, path):
        call(shutil.rmtree, path)
""",
    "node/core/rules.py": """
def check(name):
    if _is_adopted(name):
        raise Refusal
    if name == "":
        return
def _is_adopted(name): ...
def describe(name): ...
""",
    "node/remover.py": """
from dray.node.core import rules
def remove_all(store, names):
    if is_deposed:
        return
    for name in names:
        if is_verbose:
            print(name)
        if name in used:
            continue
        rules.check(name)
        if is_due:
            store.remove(name)
        else:
            print(name)
        if is_slow:
            continue
    if has_failed:
        raise Failure
def forget(names, error):
    names.remove(isinstance(error, Delete))
""",
}


def find_mutants():
    """Return the mutants of `SOURCE`."""
    [(_, found)] = list_mutants("a.py", ast.parse(SOURCE), ["select"])
    return [mutant for _, mutant in found]


def find_targets(sources):
    """Return the targets among some modules."""
    outlines = {path: build_outline(ast.parse(source)) for path, source in sources.items()}
    return Targets(CallGraph(outlines))


def test_conditions_are_forced_both_ways_and_operands_are_dropped():
    """Assertions and default values decide nothing."""
    assert [mutant.name.removeprefix("a.py select: ") for mutant in find_mutants()] == [
        "is_forced or len(names) < 3 -> True",
        "is_forced or len(names) < 3 -> False",
        "is_forced -> False",
        "len(names) < 3 -> False",
        "name != 'keep' -> True",
        "name != 'keep' -> False",
    ]


def test_a_mutant_changes_only_its_own_condition():
    """Without one, the code does what it did before."""
    probe, results = Probe(), []
    module = {PROBE_NAME: probe.observe}
    exec(compile(instrument("a.py", SOURCE), "a.py", "exec"), module)  # noqa: S102 - it is above
    for probe.mutant in (None, *find_mutants()):
        results.append(module["select"](["a", "keep"], False, ""))
    assert results == [["a"], ["a"], "none", ["a"], "none", ["a", "keep"], []]


def test_targets_reach_an_effect_or_decide_for_a_function_that_does():
    """A list's `remove` is no effect, nor is a class that is only tested for."""
    names = {name for _, name in find_targets(MODULES).functions}
    assert names == {"remove", "remove_all", "check", "_is_adopted"}


def test_a_function_that_is_too_far_from_an_effect_is_no_target():
    """Otherwise, every function above a temporary file would be one."""
    calls = [f"def f{number + 1}(): f{number}()" for number in range(STEPS_MAX + 1)]
    targets = find_targets({"node/a.py": "\n".join(["def f0(): os.unlink(path)", *calls])})
    assert {name for _, name in targets.functions} == {f"f{n}" for n in range(STEPS_MAX + 1)}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("node/remover.py", {("is_deposed", False), ("name in used", False), ("is_due", True)}),
        ("node/core/rules.py", {("_is_adopted(name)", False)}),
    ],
)
def test_a_guard_is_a_condition_that_can_prevent_an_effect(path, expected):
    """One that only prints, or that follows the effect, is none."""
    function = next(n for n in ast.parse(MODULES[path]).body if isinstance(n, ast.FunctionDef))
    guards = find_targets(MODULES).find_guards(path, function)
    assert {(ast.unparse(node), value) for node, value in guards} == expected


def test_a_sample_depends_on_its_seed_and_not_on_the_guards_that_it_has_left_out():
    """So the same guards can be judged again after the source has changed elsewhere."""
    guards = [Mutant(f"a.py f: x{number}", True, number, "") for number in range(100)]
    sample = draw_sample(guards, 10, 1)
    assert len(sample) == 10
    assert draw_sample([g for g in guards if g in sample or g.line % 2], 10, 1) == sample
    assert draw_sample(guards, 10, 2) != sample


def test_a_mutant_gets_only_the_passing_tests_in_which_it_changes_a_value():
    """A trace stays current until its test file changes, or a module that is to be mutated."""
    mutant = Mutant(f"{__file__} f: x", True, 1, "")
    outcomes = [
        Outcome("broken", False, 1.0, [(mutant.condition, False)]),
        Outcome("true", True, 2.0, [(mutant.condition, True)]),
        Outcome("false", True, 3.0, [(mutant.condition, False)]),
    ]
    trace = build_trace(__file__, outcomes)
    assert list(trace.list_tests(mutant)) == [("false", 3.0)]
    assert trace.is_current(__file__, {__file__})
    assert not replace(trace, digest="").is_current(__file__, set())
    earlier = replace(trace, module_digests={__file__: ""})
    assert earlier.is_current(__file__, {"other.py"})
    assert not earlier.is_current(__file__, {__file__})
