"""Back-offs and polling loops use `dray.utils`; Ruff does the same for processes and HTTP."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Final

import pytest

from tests.conventions import tree

# A duration times a power, or a capped duration that doubles.
BACKOFF: Final = re.compile(
    r"\*\* min\(|_[sS] \* [\w.]+ \*\* |\b(?:min|max)\(2 \* [\w.]+_s\b|_s \*= 2\b"
)
# The time, compared with a local variable.
DEADLINE: Final = re.compile(r"(?:monotonic|monotonic_s|time)\(\)(?: - \w+ [<>]| [<>]=? \w+_s\b)")
EXCEPTIONS: Final = {
    ("waits.py", "wait"): "it reconnects with a back-off, until a deadline that the leader moves",
    ("runner.py", "follow"): "its interval and its deadline change with the operation",
    ("calls.py", "_attempt_timeout_s"): "a timeout that grows without a cap, not a delay",
    ("calls.py", "call_with_failover"): "the timeout of a connection grows, not a delay",
}


def is_polling_loop(loop: ast.While) -> bool:
    """Return whether a loop sleeps, and ends at a deadline of its own."""
    conditions = [loop.test] + [
        node.test
        for node in ast.walk(loop)
        if isinstance(node, ast.If)
        and isinstance(node.body[-1], ast.Raise | ast.Return | ast.Break)
    ]
    has_deadline = any(DEADLINE.search(ast.unparse(condition)) for condition in conditions)
    return has_deadline and ".sleep(" in ast.unparse(loop)


def find_hand_written(module: ast.Module) -> Iterator[tuple[str, int, str]]:
    """Yield the function, the line and the replacement of each back-off and polling loop."""
    for function in ast.walk(module):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            if BACKOFF.search(ast.unparse(function)):
                yield function.name, function.lineno, "dray.utils.backoff"
            for loop in ast.walk(function):
                if isinstance(loop, ast.While) and is_polling_loop(loop):
                    yield function.name, loop.lineno, "dray.utils.polling"


def test_no_back_off_or_polling_loop_is_written_by_hand() -> None:
    """Each exception has a reason, and is still needed."""
    found = {
        (path.name, name): tree.shown(path, line, f"{name} should use {replacement}")
        for path in tree.modules()
        if path.relative_to(tree.TOP).parts[0] in tree.PACKAGES
        and not path.is_relative_to(tree.TOP / "dray/utils")
        and ("sleep(" in (text := path.read_text()) or BACKOFF.search(text))
        for name, line, replacement in find_hand_written(tree.parsed(path))
    }
    problems = [problem for key, problem in found.items() if key not in EXCEPTIONS]
    assert not problems, tree.report(problems)
    assert found.keys() == EXCEPTIONS.keys()


@pytest.mark.parametrize(
    "statement",
    [
        "delay_s = min(2 * delay_s, 5.0)",
        "delay_s = FIRST_S * 2**failures",
        "while time.monotonic() < deadline_s: time.sleep(1)",
        "while clock.monotonic_s() - started_s < TIMEOUT_S: await clock.sleep(1)",
    ],
)
def test_hand_written_back_offs_and_polling_loops_are_detected(statement: str) -> None:
    """The check fails when it should."""
    assert list(find_hand_written(ast.parse(f"async def wait():\n    {statement}")))
