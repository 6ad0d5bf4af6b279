"""The files of tests/texts are what `python -m tests.texts --write` writes, and tests use them."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

from tests.conventions import tree
from tests.texts.plugin import COMMAND, FOLDER, read, written


@cache
def checking(path: Path) -> set[str]:
    """Return the tests of a module that check texts."""
    functions = ast.walk(tree.parsed(path)) if path.exists() else ()
    return {
        each.name
        for each in functions
        if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
        and any(argument.arg == "check_text" for argument in each.args.args)
    }


def test_each_snapshot_belongs_to_an_existing_test() -> None:
    """No text stays behind when its test goes or stops checking it."""
    found = [
        f"{file.name}: {module} {test}: no such test; {COMMAND}"
        for file in FOLDER.glob("*.txt")
        for module, test in read(file)
        if test.partition("[")[0].partition(" ")[0]
        not in checking(tree.TOP / "tests" / file.stem / module)
    ]
    assert not found, tree.report(found)


def test_snapshot_files_are_in_canonical_form() -> None:
    """They are read back whole, and nobody has written into them by hand."""
    for file in FOLDER.glob("*.txt"):
        assert written(read(file)) == file.read_text("utf-8"), f"{file.name}: {COMMAND}"
