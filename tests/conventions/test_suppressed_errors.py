"""No error is dropped silently: it is raised, used or logged, or a comment says why it is not."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from typing import Final

import pytest

from tests.conventions import tree

# These name one expected outcome, so the name is the reason: it is absent or exists already,
# a wait or a stream has ended, or the user has stopped the program.
OUTCOMES: Final = re.compile(
    r"\w*NotFound(Error)?|NotADirectoryError|IsADirectoryError|ProcessLookupError|FileExistsError"
    r"|TimeoutError|TimeoutExpired|BlockingIOError|QueueEmpty|EOFError|StopAsyncIteration"
    r"|WebSocketDisconnect|CancelledError|KeyboardInterrupt"
)
# These have many causes, which a fallback value hides.
BROAD_ERRORS: Final = frozenset(
    {"BaseException", "Exception", "OSError", "DrayError", "Unavailable", "DeadlineExceeded"}
    | {"CommandFailed", "EngineApiError", "AioRpcError"}
)
LOG_METHODS: Final = frozenset({"debug", "info", "warning", "error", "exception", "critical"})
REASON: Final = re.compile(r"(^|\s)# (?!noqa|type:|pragma|fmt:)\w*\S")


def list_failures(types: Sequence[ast.expr]) -> set[str]:
    """Return the names of those exception types that are no expected outcome."""
    names = {ast.unparse(node).rpartition(".")[2] for node in types}
    return {name for name in names if not OUTCOMES.fullmatch(name)}


def is_silent(handler: ast.ExceptHandler) -> bool:
    """Return whether a handler ignores a failure, or replaces a broad one with a fallback."""
    for node in ast.walk(handler):
        match node:
            case ast.Raise():
                return False
            case ast.Name(id=name) if name == handler.name:
                return False
            case ast.Call(func=ast.Attribute(attr=method)) if method in LOG_METHODS:
                return False
    caught = handler.type or ast.Name("BaseException")
    failures = list_failures(caught.elts if isinstance(caught, ast.Tuple) else [caught])
    is_empty = ast.unparse(handler.body[0]) in ("pass", "...", "continue", "break", "return")
    return bool(failures if is_empty else failures & BROAD_ERRORS)


def find_unexplained(module: ast.Module, lines: Sequence[str]) -> Iterator[int]:
    """Yield the line of each `suppress` and silent `except` that has no comment."""
    for node in ast.walk(module):
        if isinstance(node, ast.ExceptHandler) and is_silent(node):
            if not any(map(REASON.search, lines[node.lineno - 1 : node.end_lineno])):
                yield node.lineno
        elif isinstance(node, ast.With) and any(
            isinstance(call := item.context_expr, ast.Call)
            and ast.unparse(call.func) in ("suppress", "contextlib.suppress")
            and list_failures(call.args)
            for item in node.items
        ):
            above, header = lines[node.lineno - 2], lines[node.lineno - 1 : node.body[0].lineno]
            if not (REASON.match(above.lstrip()) or any(map(REASON.search, header))):
                yield node.lineno


def test_every_dropped_error_is_logged_or_has_a_stated_reason() -> None:
    """In a daemon, `dray.daemon.failures.log_failure` suppresses and logs."""
    findings = [
        tree.shown(path, line, "log this error, or say in a comment why it can be ignored")
        for path in tree.modules()
        if path.relative_to(tree.TOP).parts[0] in tree.PACKAGES
        for line in find_unexplained(tree.parsed(path), path.read_text().split("\n"))
    ]
    assert not findings, tree.report(findings)


@pytest.mark.parametrize(
    ("source", "is_reported"),
    [
        ("with suppress(DrayError):\n f()", True),
        ("with lock, contextlib.suppress(TimeoutError, ValueError):\n f()", True),
        ("with suppress(OSError):  # noqa: SIM117\n f()", True),
        ("g()  # about g\nwith suppress(OSError):\n f()", True),
        ("with suppress(OSError):  # only a cache\n f()", False),
        ("# Only a cache.\nwith suppress(OSError):\n f()", False),
        ("with suppress(FileNotFoundError):\n f()", False),
        ("try: f()\nexcept ValueError: pass", True),
        ("try: f()\nexcept OSError: size = 0", True),
        ("try: f()\nexcept: size = 0", True),
        ("try: f()\nexcept ValueError: size = 0", False),
        ("try: f()\nexcept OSError: size = 0  # the process has exited", False),
        ("try: f()\nexcept OSError: log.warning('cannot read')", False),
        ("try: f()\nexcept OSError as error: problem = str(error)", False),
        ("try: f()\nexcept OSError: raise Unavailable", False),
    ],
)
def test_only_unexplained_suppressions_are_reported(source, is_reported) -> None:
    """The check accepts each way to explain one, and nothing else."""
    assert any(find_unexplained(ast.parse(source), source.split("\n"))) == is_reported
