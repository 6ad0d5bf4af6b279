"""Functions are short, modules have a readable length, and error handlers are narrow."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.conventions import tree

FUNCTION_LINES_MAX: Final = 70
MODULE_LINES_MAX: Final = (
    1_000  # an alarm: a file has one job, and is split when it grows a second one
)
# Functions that may catch everything: who calls them goes on without what failed, and says so.
SUPERVISORS: Final = frozenset(
    {
        ("scheduler/planning/catch.py", "call_catching_errors"),
        ("scheduler/features/volumes/loop.py", "_execute"),
        ("scheduler/features/volumes/runner.py", "_drive"),
        ("scheduler/features/ingress/dns/worker.py", "_serve"),
        ("scheduler/features/ingress/dns/worker.py", "_try_job"),
        ("scheduler/features/sync/statuses.py", "_follow"),
        ("scheduler/features/sync/worker.py", "run"),
        ("scheduler/features/takeovers/loop.py", "_drive"),
        ("scheduler/features/volumes/backups/loop.py", "_execute"),
    }
)
BROAD: Final = frozenset({"Exception", "BaseException"})

Function = ast.FunctionDef | ast.AsyncFunctionDef


def functions(path: Path) -> Iterator[Function]:
    """Yield every function and method of a module, nested ones too."""
    for node in tree.nodes(path):
        if isinstance(node, Function):
            yield node


def length(function: Function) -> int:
    """Return a function's lines from its first decorator to its last statement."""
    first = min([function.lineno, *(d.lineno for d in function.decorator_list)])
    return (function.end_lineno or function.lineno) - first + 1


def is_broad(handler: ast.ExceptHandler) -> bool:
    """Return whether a handler takes every error and does not raise it again."""
    named = [handler.type, *(handler.type.elts if isinstance(handler.type, ast.Tuple) else [])]
    takes_all = handler.type is None or any(
        isinstance(name, ast.Name) and name.id in BROAD for name in named
    )
    return takes_all and not any(isinstance(node, ast.Raise) for node in ast.walk(handler))


def broad_handlers(path: Path) -> Iterator[tuple[ast.ExceptHandler, str]]:
    """Yield every broad handler with the name of the innermost function that it is in."""
    for node in tree.nodes(path):
        if isinstance(node, ast.ExceptHandler) and is_broad(node):
            owners = [function.name for function in functions(path) if node in ast.walk(function)]
            yield node, owners[-1] if owners else "the module"


def test_no_function_has_more_than_70_lines() -> None:
    """No function has more than 70 lines."""
    found = [
        tree.shown(
            path,
            function.lineno,
            f"{function.name} has {length(function)} lines; the limit is {FUNCTION_LINES_MAX}",
        )
        for path in tree.modules()
        for function in functions(path)
        if length(function) > FUNCTION_LINES_MAX
    ]
    assert not found, tree.report(found)


def test_no_module_has_more_than_1000_lines() -> None:
    """No module has more than 1,000 lines."""
    found = [
        tree.shown(path, MODULE_LINES_MAX, f"{lines} lines; the limit is {MODULE_LINES_MAX}")
        for path in tree.modules()
        if (lines := len(path.read_text().splitlines())) > MODULE_LINES_MAX
    ]
    assert not found, tree.report(found)


def test_only_listed_supervisors_catch_every_exception() -> None:
    """In the source packages only the listed supervisors catch everything."""
    found = [
        tree.shown(path, handler.lineno, f"{name} catches every error; name those it expects")
        for path in tree.modules()
        if path.relative_to(tree.TOP).parts[0] in tree.PACKAGES
        for handler, name in broad_handlers(path)
        if (str(path.relative_to(tree.TOP)), name) not in SUPERVISORS
    ]
    assert not found, tree.report(found)


def test_every_module_has_a_summary_sentence() -> None:
    """Every module opens with a docstring of which the first line is a whole sentence."""
    found = []
    for path in tree.modules():
        words = (ast.get_docstring(tree.parsed(path)) or "").split("\n\n")[0].strip()
        if not words.endswith((".", "?", "!", ":")):
            found.append(tree.shown(path, 1, "does not open with a sentence that says what it is"))
    assert not found, tree.report(found)


def test_every_test_has_a_docstring() -> None:
    """Every test function has a docstring, also the ones in classes."""
    found = [
        tree.shown(path, function.lineno, f"{function.name} does not say what it proves")
        for path in tree.modules()
        if path.name.startswith("test_")
        for function in functions(path)
        if function.name.startswith("test_") and not ast.get_docstring(function)
    ]
    assert not found, tree.report(found)
