"""Finds the kinds of requests that the node's source sends to Docker."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.simulation.engine_faults.endpoint import name_action

NODE = Path(__file__).resolve().parents[3] / "node"
# Methods that pass on their arguments: the method and the path that these stand for.
_FORWARDERS = {
    "adapter._get_or_none": lambda path: ("GET", path),
    "adapter._delete": lambda path: ("DELETE", path),
    "storage._find": lambda kind, name, suffix="": ("GET", f"/{kind}/{name}{suffix}"),
    "compose._call": lambda method, name, suffix, *_: (method, f"/containers/{name}{suffix}"),
}
_KNOWN_PATHS = {
    "self._path": "/containers/x",
    "_get_volume_path": "/volumes/x",
    "_build_request_target": "/info",
}


def list_actions():
    """Return a place in the source for each action. A path that is unclear gives an odd action."""
    actions = {}
    for path in sorted(NODE.rglob("*.py")):
        if "EngineClient" not in (text := path.read_text()):
            continue
        tree = ast.parse(text)
        for function in ast.walk(tree):
            if not isinstance(function, ast.AsyncFunctionDef | ast.FunctionDef):
                continue
            name = f"{path.stem}.{function.name}"
            if name in (*_FORWARDERS, "client.call", "client.stream", "client._exchange"):
                continue
            values = _list_assignments(tree.body) | _list_assignments(ast.walk(function))
            values.setdefault("path", ast.Constant("/containers/x"))  # a parameter
            values.setdefault("target", ast.Constant("/containers/x/archive"))
            for node in ast.walk(function):
                if request := _read_request(path.stem, node, values):
                    actions[name_action(*request)] = f"{path.name}:{node.lineno}"
    return actions


def _list_assignments(nodes):
    values = {}
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            target, value = getattr(node, "target", None) or node.targets[0], node.value
            if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
                target, value = target.elts[0], value.elts[0]
            values[ast.unparse(target)] = value
    return values


def _read_request(module, node, values):
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return None
    forward = _FORWARDERS.get(f"{module}.{node.func.attr}")
    is_client = "client" in ast.unparse(node.func.value) or module == "client"
    if not (forward or (is_client and node.func.attr in ("call", "_call", "stream"))):
        return None
    arguments = [_evaluate(argument, values) for argument in node.args]
    return forward(*arguments) if forward else arguments[:2]


def _evaluate(node, values):
    match node:
        case ast.Constant(value):
            return str(value)
        case ast.JoinedStr(parts):
            return "".join(_evaluate(part, values) for part in parts)
        case ast.FormattedValue(value):
            return _evaluate(value, values)
        case ast.Name(name) if name in values and name.lower().endswith(("path", "target")):
            return _evaluate(values[name], values)
    return _KNOWN_PATHS.get(ast.unparse(getattr(node, "func", node)), "x")
