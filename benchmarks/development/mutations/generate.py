"""Prints the mutations of the source on standard input as JSON, using mutmut's operators.

It runs in its own process, with mutmut on its path. mutmut's own runner is not used: it skips
decorated classes, properties and module-level tables, and does not know the links in `dray/`.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from typing import Final

import libcst as cst
import libcst.matchers as m
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

_OPPOSITES: Final = {"min": "max", "max": "min", "any": "all", "all": "any"}
_SKIPPED: Final = m.OneOf(
    m.Annotation(),
    m.Decorator(),
    m.Raise(),
    m.Assert(),
    m.FormattedString(),
    m.Assign(targets=[m.AssignTarget(m.Name("__all__"))]),
    m.AnnAssign(annotation=m.Annotation(m.Name("TypeAlias"))),
    m.MatchCase(
        body=m.IndentedBlock([m.SimpleStatementLine([m.Expr(m.Call(m.Name("assert_never")))])])
    ),
)
_SKIPPED_TYPES: Final = tuple(getattr(cst, type(option).__name__) for option in _SKIPPED.options)


def _mutate(node: cst.CSTNode) -> Iterator[cst.CSTNode]:
    for node_type, name, operator in mutation_operators:
        # A change of case would count each string three times.
        if isinstance(node, node_type) and name not in ("string.lower", "string.upper"):
            yield from operator(node)
    # mutmut has no operators for a forgotten check, or for choosing the wrong extreme.
    if isinstance(node, cst.If):
        test = node.test.with_changes(lpar=[cst.LeftParen()], rpar=[cst.RightParen()])
        yield node.with_changes(test=cst.BooleanOperation(test, cst.And(), cst.Name("False")))
    if isinstance(node, cst.Name) and node.value in _OPPOSITES:
        yield node.with_changes(value=_OPPOSITES[node.value])


class _Collector(cst.CSTVisitor):
    METADATA_DEPENDENCIES = (PositionProvider,)

    def __init__(self, module: cst.Module, source: str) -> None:
        self.mutations: list[tuple[int, int, str]] = []
        self._module = module
        self._lines = source.splitlines(keepends=True)
        self._enum_members: set[cst.CSTNode] = set()

    def on_visit(self, node: cst.CSTNode) -> bool:
        if node in self._enum_members or (
            isinstance(node, _SKIPPED_TYPES) and m.matches(node, _SKIPPED)
        ):
            return False
        if isinstance(node, cst.SimpleString) and re.search(r"\w[,:;]? [\w`]", node.value):
            return False  # a message
        if isinstance(node, cst.ClassDef) and any(
            "Enum" in self._module.code_for_node(base) for base in node.bases
        ):
            self._enum_members.update(
                line for line in node.body.body if isinstance(line, cst.SimpleStatementLine)
            )
        for mutated in _mutate(node):
            self._add(*((node.test, mutated.test) if isinstance(node, cst.If) else (node, mutated)))
        return True

    def _add(self, node: cst.CSTNode, mutated: cst.CSTNode) -> None:
        position = self.get_metadata(PositionProvider, node)
        start, end = (
            sum(map(len, self._lines[: point.line - 1])) + point.column
            for point in (position.start, position.end)
        )
        if getattr(node, "lpar", None) and mutated.lpar == node.lpar:  # outside of its position
            mutated = mutated.with_changes(lpar=(), rpar=())
        if isinstance(node, cst.Match):
            mutated = mutated.with_changes(leading_lines=())
        text = self._module.code_for_node(mutated).strip()
        indent = re.match(" *", self._lines[position.start.line - 1])[0]
        self.mutations.append((start, end, text.replace("\n", f"\n{indent}")))


def main() -> None:
    """Print a list of [start, end, replacement], with offsets in characters."""
    source = sys.stdin.read()
    wrapper = MetadataWrapper(cst.parse_module(source))
    collector = _Collector(wrapper.module, source)
    wrapper.visit(collector)
    json.dump(collector.mutations, sys.stdout)


if __name__ == "__main__":
    main()
