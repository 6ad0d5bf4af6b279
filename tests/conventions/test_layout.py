"""The directories stay navigable, and every reference to a module or file resolves."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.conventions import tree

LOOSE_FILES_MAX: Final = 5
DOTTED_NAME: Final = re.compile(r"(?<![\w./-])(?:dray\.cli|tests|benchmarks)(?:\.\w+)+")
PATH: Final = re.compile(r"(?<![\w-])(?<!\w/)(?:cli|tests|benchmarks)(?:/[\w.*{-]*[\w*{])+")
PLACEHOLDER: Final = re.compile(r"NAME|COMMAND|_N$|[*{]")
TEXT_SUFFIXES: Final = ("", ".md", ".sh", ".toml", ".yaml", ".yml", ".service", ".proto")
# They name files that they create in a copy of the repository.
CREATE_FILES: Final = ("test_checks_detect_violations.py", "test_leak_detection.py")


@cache
def list_imports(path: Path) -> list[tuple[int, str]]:
    """Return the line and the dotted name of each import, including those in functions."""
    return [
        (node.lineno, f"{node.module}.{alias.name}" if hasattr(node, "module") else alias.name)
        for node in tree.nodes(path)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]


def list_attributes(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line and the dotted name of each attribute that is read from an imported name."""
    nodes = tree.nodes(path)
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for node in nodes:
        match node:
            case ast.arg(arg=shadowed) | ast.Name(id=shadowed, ctx=ast.Store()):
                imported.pop(shadowed, None)
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name(name), attr) if name in imported and "__" not in attr:
                yield node.lineno, f"{imported[name]}.{attr}"


def list_bound_names(node: ast.AST) -> Iterator[str]:
    """Yield the names that a module defines or imports outside of functions and classes."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield node.name
        case ast.alias():
            yield node.asname or node.name.partition(".")[0]
        case ast.Name(ctx=ast.Store()):
            yield node.id
        case _:
            for child in ast.iter_child_nodes(node):
                yield from list_bound_names(child)


@cache
def resolves(dotted_name: str) -> bool:
    """Return whether a name is a package, a module, or something that a module binds."""
    path, parts = tree.TOP, dotted_name.removeprefix("dray.").split(".")
    while parts and any((path / parts[0]).rglob("*.py")):
        path /= parts.pop(0)
    is_module = bool(parts) and (path / f"{parts[0]}.py").exists()
    path /= f"{parts.pop(0)}.py" if is_module else "__init__.py"
    return not parts or (path.exists() and parts[0] in list_bound_names(tree.parsed(path)))


def list_texts(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the lines of a text file, or the imports, strings and comments of a module."""
    if path.suffix in TEXT_SUFFIXES:
        yield from enumerate(path.read_text(errors="replace").splitlines(), 1)
    elif path.suffix == ".py" and re.search(r"\b(cli|tests|benchmarks)\b", path.read_text()):
        yield from list_imports(path)
        yield from list_attributes(path)
        for node in tree.nodes(path):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.lineno, re.sub(r"from ([\w.]+) import (?=\w)", r"\1.", node.value)
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if comment := line.partition("# ")[2]:
                yield number, comment


@pytest.mark.parametrize("directory", ["cli", "tests", "benchmarks"])
def test_directory_has_at_most_five_loose_files(directory: str) -> None:
    """A new file goes into the package of its subject."""
    loose = [path.name for path in tree.files() if path.parent == tree.TOP / directory]
    assert len(loose) <= LOOSE_FILES_MAX, loose


def test_no_module_imports_a_test_module() -> None:
    """Code that tests share belongs in a helper module beside them, or in tests/support."""
    findings = [
        tree.shown(path, line, f"imports {name}; move it to a helper module")
        for path in tree.modules()
        if path.relative_to(tree.TOP).parts[0] in ("tests", "benchmarks")
        for line, name in list_imports(path)
        if name.startswith("tests.") and ".test_" in name
    ]
    assert not findings, tree.report(findings)


def test_module_names_and_paths_resolve() -> None:
    """This covers what no type checker sees: tests, benchmarks, strings and documents."""
    findings = []
    for path in tree.files():
        for line, text in list_texts(path):
            missing = [name for name in DOTTED_NAME.findall(text) if not resolves(name)]
            if path.name not in CREATE_FILES:
                missing += [name for name in PATH.findall(text) if not (tree.TOP / name).exists()]
            findings += [
                tree.shown(path, line, f"{name} does not exist")
                for name in missing
                if not PLACEHOLDER.search(name)
            ]
    assert not findings, tree.report(findings)


def test_only_modules_listed_in_the_cli_readme_run_the_cli_as_a_subprocess() -> None:
    """The import contract cannot see a subprocess, so cli/README.md gives the reason for each."""
    callers = {
        str(path.relative_to(tree.TOP))
        for path in tree.modules()
        if path.relative_to(tree.TOP).parts[0] in ("docker_api", "dray", "node", "scheduler")
        and re.search(r'"dray\.cli[".]', path.read_text())
    }
    section = (tree.TOP / "cli/README.md").read_text().partition("## Subprocesses")[2]
    assert callers == set(re.findall(r"`([\w/]+\.py)`", section.partition("\n## ")[0]))
