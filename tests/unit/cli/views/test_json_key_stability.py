"""Names in the output of `--format json` stay: scripts read them."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

KEPT: Final = Path(__file__).with_name("json_names.txt")
TOP: Final = Path(__file__).parents[4]
VIEWS: Final = {
    **{path.stem: path for path in (TOP / "cli/views").glob("*.py")},
    "swarm": TOP / "cli/workflows/swarm/core/views.py",
}


def offered() -> dict[str, set[str]]:
    """Return the names that each view gives its values in `plain`, as its source has them."""
    return {
        f"{module}.{where}": names
        for module, path in sorted(VIEWS.items())
        for where, names in _named(ast.parse(path.read_text("utf-8")))
    }


def _builds_json(node: ast.AST) -> bool:
    name = getattr(node, "name", "")
    return "plain" in name or name.endswith("to_json")


def _named(tree: ast.Module) -> Iterator[tuple[str, set[str]]]:
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            parts = [each for each in node.body if _builds_json(each)]
        else:
            parts = [node] if _builds_json(node) else []
        names = {
            key.value
            for part in parts
            for each in ast.walk(part)
            if isinstance(each, ast.Dict)
            for key in each.keys
            if isinstance(key, ast.Constant) and isinstance(key.value, str)
        }
        if names:
            yield getattr(node, "name", ""), names


def test_json_keys_match_the_recorded_set() -> None:
    """None is gone, and new ones are noted, so that they stay as well."""
    lines = (line.partition(": ") for line in KEPT.read_text("utf-8").splitlines())
    kept = {where: set(names.split()) for where, _, names in lines}
    now = offered()
    gone = {where: names - now.get(where, set()) for where, names in kept.items()}
    assert not {where: names for where, names in gone.items() if names}, "scripts read these"
    new = {where: names - kept.get(where, set()) for where, names in now.items()}
    assert not {where: names for where, names in new.items() if names}, f"add them to {KEPT.name}"
