"""Descriptions in the public modules and in the API's messages can be read alone."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from tests.conventions import tree

WITHOUT_NOUN: Final = re.compile(
    r"(It|Its|They|Their|That|Those|Of|So many|Likewise|Whether (it|its|they|their))\b"
)
SECTION: Final = re.compile(r"^(?:Args|Attributes|Raises):\n((?: {4}.*\n?)+)", re.MULTILINE)
ENTRY: Final = re.compile(r"^ {4}[\w*.]+: (.*)", re.MULTILINE)
# The modules of these packages define the classes and methods that the packages export.
EXPORTED_DIRECTORIES: Final = tuple(
    tree.TOP / "dray" / name for name in ("client", "model", "views")
)


def list_descriptions(docstring: str) -> Iterator[str]:
    """Yield the first line of a docstring, and that of each entry in its sections."""
    yield docstring.partition("\n")[0]
    for section in SECTION.findall(docstring):
        yield from ENTRY.findall(section)


def is_public(path: Path) -> bool:
    """Return whether a module defines names that programs import."""
    return path.parent in EXPORTED_DIRECTORIES or path == tree.TOP / "dray/errors.py"


def read_docstrings() -> Iterator[tuple[Path, int, str]]:
    """Yield the descriptions in public modules, with the first line of their docstring."""
    for path in filter(is_public, tree.modules()):
        for node in tree.nodes(path):
            match node:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    for description in list_descriptions(inspect.cleandoc(text)):
                        yield path, node.lineno, description


def read_proto_comments() -> Iterator[tuple[Path, int, str]]:
    """Yield the first line of each comment in the API's proto files."""
    for path in sorted((tree.TOP / "proto/dray/api/v1").glob("*.proto")):
        lines = [line.strip() for line in path.read_text().splitlines()]
        for number, (before, line) in enumerate(pairwise(["", *lines]), 1):
            if line.startswith("// ") and not before.startswith("//"):
                yield path, number, line.removeprefix("// ")


@pytest.mark.parametrize("read", [read_docstrings, read_proto_comments])
def test_descriptions_name_their_subject(read) -> None:
    """No description begins with a word that refers to another one, such as "Its" or "Those"."""
    descriptions = list(read())
    assert len(descriptions) > 1_000
    found = [
        tree.shown(path, line, f'name the subject, as in "The node\'s name": {text}')
        for path, line, text in descriptions
        if WITHOUT_NOUN.match(text)
    ]
    assert not found, tree.report(found)
