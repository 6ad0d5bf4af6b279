"""Lists every text of the program that people may read: `python -m tests.texts --list [WORD …]`.

They are taken from the sources: what errors, warnings, notes, events and help texts are made of, as
they stand there. `{…}` is a value. With words, only texts with one of them.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

__all__ = ["Text", "lines", "texts"]

TOP: Final = Path(__file__).parents[2]
FOLDERS: Final = ("cli", "docker_api", "dray", "host", "node", "scheduler")
GENERATED: Final = "dray/api/"
# Words of programs: patterns, formats, keys, labels, paths, names of things.
_PROSE: Final = re.compile(r"[a-z{…}’']+[,;:]? [a-zA-Z{`(-]")
_COMMANDS: Final = "cli/commands/"

Text = tuple[str, int, str]
"""A file, a line, and what stands there."""


def texts() -> Iterator[Text]:
    """Yield all texts, by file and line."""
    for folder in FOLDERS:
        for path in sorted((TOP / folder).rglob("*.py")):
            name = str(path.relative_to(TOP))
            if path.is_symlink() or name.startswith(GENERATED) or _is_linked(path):
                continue
            tree = ast.parse(path.read_text("utf-8"))
            yield from ((name, line, text) for line, text in sorted(_in(tree, name)))


def _is_linked(path: Path) -> bool:
    return any(parent.is_symlink() for parent in path.parents if parent.is_relative_to(TOP))


def _in(tree: ast.Module, name: str) -> Iterator[tuple[int, str]]:
    hidden = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            if ast.get_docstring(node) is not None:
                is_help = isinstance(node, ast.Module) and name.startswith(_COMMANDS)
                if not is_help:
                    hidden.add(node.body[0].value)  # type: ignore[attr-defined]
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            hidden.add(node.value)  # the docstring of an attribute
        elif isinstance(node, ast.Assert):
            hidden.update(ast.walk(node))  # type: ignore[arg-type]
        elif isinstance(node, ast.JoinedStr):
            hidden.update(node.values)  # type: ignore[arg-type]
    for node in ast.walk(tree):
        if node in hidden or not isinstance(node, ast.Constant | ast.JoinedStr):
            continue
        text = _text(node)
        if _PROSE.search(text):
            yield node.lineno, " ".join(text.split())


def _text(node: ast.expr) -> str:
    if isinstance(node, ast.JoinedStr):
        return "".join(map(_text, node.values))
    if isinstance(node, ast.FormattedValue):
        return "{…}"
    return str(node.value) if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def lines(words: Sequence[str]) -> Iterator[str]:
    """Yield a line for each text that has one of the words, or for all."""
    for name, line, text in texts():
        if not words or any(word in text for word in words):
            yield f"{name}:{line}: {text}"
