"""The scheduler stops tasks only through the stop gate.

A node stops a task when its assignment marks it or lacks it. So it is enough that one chain of
calls edits assignments, and that the gate's decision is its only input.
"""

import ast

import pytest

from tests.conventions import tree

ROUND = "scheduler/planning/round"
CALLERS_BY_FUNCTION = {
    "StopTaskEdit": {f"{ROUND}/steps.py"},
    "RemoveTaskEdit": {f"{ROUND}/steps.py"},
    "AssignmentStep": {f"{ROUND}/steps.py"},
    "GateDecision": {f"{ROUND}/stop_gate.py"},
    "eviction_stops": {f"{ROUND}/stop_gate.py"},
    "assignment_key": {
        f"{ROUND}/transactions.py",  # writes the steps
        "scheduler/features/volumes/term.py",  # rewrites one unchanged, as a fence
        "scheduler/planning/reconcile/verdicts.py",  # deletes the empty one of a removed node
        # These only read.
        "scheduler/planning/reconcile/damage.py",
        "scheduler/leader/round.py",
        "scheduler/state/core/lookup.py",
    },
}
MARKS_STOP = f"{ROUND}/transactions.py"


def find_bypasses(name, module):
    """Yield the lines of a module that could stop a task without the gate."""
    for node in ast.walk(module):
        if not isinstance(node, ast.Call):
            continue
        called = ast.unparse(node.func).rpartition(".")[2]
        if name not in CALLERS_BY_FUNCTION.get(called, {name}):
            yield f"{name}:{node.lineno}: calls {called}"
        is_task = called in ("replace", "TaskAssignment")
        if is_task and name != MARKS_STOP and any(word.arg == "stop" for word in node.keywords):
            yield f"{name}:{node.lineno}: marks a task as stopping"


def test_no_scheduler_or_docker_api_module_bypasses_the_task_stop_gate():
    """Return a `StopTask` or a `MoveTask` from the planner instead."""
    findings = [
        finding
        for path in tree.modules()
        if (name := str(path.relative_to(tree.TOP))).startswith(("scheduler/", "docker_api/"))
        for finding in find_bypasses(name, tree.parsed(path))
    ]
    assert not findings, tree.report(findings)


@pytest.mark.parametrize(
    "source",
    [
        "steps.append(StopTaskEdit(node_id, task_id))",
        "Delete(keys.assignment_key(node_id))",
        "dataclasses.replace(task, stop=True)",
        "build_steps(GateDecision(actions))",
    ],
)
def test_each_stop_gate_bypass_is_detected(source):
    """Each way around the gate."""
    assert list(find_bypasses("scheduler/new.py", ast.parse(source)))
