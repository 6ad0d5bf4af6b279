"""Only a few places of the node stop, kill, pause or remove a container."""

from __future__ import annotations

import ast

import pytest

from tests.conventions.tree import TOP, modules, parsed, report

RUNTIME_METHODS = {"stop", "kill", "pause", "set_paused", "restart", "remove"}
# They bypass the engine, and need no receiver to be recognized.
FUNCTIONS = {"signal_container", "stop_writer", "start_freezer"}
ALLOWED = {
    "agent/core/stop_gate.py": {"Stop"},
    "agent/core/task.py": {"Stop"},  # the stored decision of a task that is stopping
    "agent/tasks/lifecycle.py": {"stop"},  # takes a decision
    "agent/tasks/task_steps.py": {"remove"},  # containers that have ended, or never ran
    "agent/tasks/images.py": {"remove"},  # one that was just created, and never ran
    "agent/tasks/replaced_containers.py": {"stop", "remove"},  # their tasks have left the node
    "features/volumes/backups/health_check.py": {
        "remove"
    },  # trial containers, which belong to no task
    "features/containers/main_process.py": {"stop", "set_paused"},  # `dray kill`, `dray pause`
    "commands/cleanup.py": {"remove"},  # after `dray leave` has stopped them
    # These work without the daemon, which reports `LEASE_EXPIRED` or `FENCED` afterwards.
    "guard/process.py": {"signal_container"},
    "guard/input_holder.py": {"signal_container"},  # a run whose daemon died amid its input
    "guard/writers.py": {"signal_container"},
    "fence/process.py": {"stop_writer"},
    # Pauses for a backup or a snapshot that the leader has ordered; they have a timeout.
    "volumes/capture/coordinator.py": {"start_freezer"},
    "volumes/pool/snapshots.py": {"start_freezer"},
}


def _is_runtime(node, aliases):
    name = node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")
    return "runtime" in name.lower() or name in aliases


def _list_aliases(nodes):
    """Return the other names that a module gives a runtime, by annotation or by assignment."""
    aliases = set()
    for node in nodes:
        match node:
            case ast.arg(annotation=ast.expr() as kind) if "Runtime" in ast.unparse(kind):
                aliases.add(node.arg)
            case ast.AnnAssign(annotation=kind) if "Runtime" in ast.unparse(kind):
                aliases.add(ast.unparse(node.target).rpartition(".")[2])
    for node in nodes:
        if isinstance(node, ast.Assign) and _is_runtime(node.value, aliases):
            aliases |= {ast.unparse(target).rpartition(".")[2] for target in node.targets}
    return aliases


def find_stops(tree):
    """Return what a module uses to end a container; a method counts even if only passed on."""
    nodes = list(ast.walk(tree))
    aliases, names = _list_aliases(nodes), set()
    for node in nodes:
        match node:
            case ast.Attribute(attr=name) if name in RUNTIME_METHODS:
                if _is_runtime(node.value, aliases):
                    names.add(name)
            case ast.Name(id=name) | ast.Attribute(attr=name) if name in FUNCTIONS:
                names.add(name)
            case ast.Call(func=ast.Name(id="Stop")):  # the gate's decision
                names.add("Stop")
    return names


def test_only_listed_modules_stop_kill_or_remove_containers():
    """Others ask `agent/core/stop_gate.py`, and pass its decision to `stop_container`."""
    top = TOP / "node"
    used = {
        (str(path.relative_to(top)), name)
        for path in modules()
        if path.is_relative_to(top)
        for name in find_stops(parsed(path))
    }
    allowed = {(path, name) for path, names in ALLOWED.items() for name in names}
    findings = [f"node/{path}: `{name}` bypasses the stop gate" for path, name in used - allowed]
    findings += [f"node/{path}: `{name}` is listed, but unused" for path, name in allowed - used]
    assert not findings, report(sorted(findings))


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("self._parts.runtime.stop(container_id)", {"stop"}),
        ("partial(runtime.remove, container_id)", {"remove"}),
        ("def end(engine: Runtime): engine.kill(container_id)", {"kill"}),
        ("self._docker = parts.runtime\nself._docker.pause(container_id)", {"pause"}),
        ("process.signal_container(container_id, 9)", {"signal_container"}),
        ("Stop(StopCause.IDLE, '')", {"Stop"}),
        ("process.kill(); items.remove(1); runtime.remove_volume(name)", set()),
    ],
)
def test_container_stop_calls_are_detected_without_false_matches(source, names):
    """Also under another name, and nothing that only looks alike."""
    assert find_stops(ast.parse(source)) == names
