"""Prints the modules, and their attributes, that dray's source names and this Python lacks."""

import ast
import contextlib
import functools
import pkgutil
from pathlib import Path

import dray

IGNORED = ("dray", "_typeshed")


def list_names(source):
    """Return the dotted names that a module imports or reads, also inside its functions."""
    nodes, modules, names = list(ast.walk(ast.parse(source))), {}, set()
    for node in nodes:
        if isinstance(node, ast.Import):
            modules |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in modules:
            names.add(f"{modules[node.value.id]}.{node.attr}")
    return {name for name in (*names, *modules.values()) if name.split(".")[0] not in IGNORED}


@functools.cache
def exists(name):
    """Return whether a dotted name can be imported."""
    with contextlib.suppress(ImportError, AttributeError):
        pkgutil.resolve_name(name)
        return True
    return False


if __name__ == "__main__":
    package = Path(dray.__file__).parent
    for path in sorted(package.rglob("*.py")):
        for name in sorted(list_names(path.read_bytes())):
            if not exists(name):
                print(f"{path.relative_to(package)}: {name}")
