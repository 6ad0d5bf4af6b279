"""Finds the conditions of a module, and wraps each in a call that can force its value."""

from __future__ import annotations

import ast
import collections
import hashlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

PROBE_NAME: Final = "__probe__"
BOOLEAN_PREFIXES: Final = ("is_", "has_", "may_", "can_")

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Mutant:
    """A condition that always has one value.

    Attributes:
        condition: `path function: source`, which edits elsewhere in the file do not change.
        function_digest: Changes with the function's code, but not with its comments.
    """

    condition: str
    value: bool
    line: int
    function_digest: str

    @property
    def name(self) -> str:
        """The name in reports and in the list of accepted survivors."""
        return f"{self.condition} -> {self.value}"

    @property
    def path(self) -> str:
        """The module's path in the repository."""
        return self.condition.partition(" ")[0]


class _Wrapper(ast.NodeTransformer):
    """Replaces each given expression by `__probe__(condition, expression)`."""

    def __init__(self, conditions: dict[ast.AST, str]) -> None:
        self._conditions = conditions

    def visit(self, node: ast.AST) -> ast.AST:
        self.generic_visit(node)
        if node not in self._conditions:
            return node
        probe = ast.copy_location(ast.Name(PROBE_NAME, ast.Load()), node)
        name = ast.copy_location(ast.Constant(self._conditions[node]), node)
        return ast.copy_location(ast.Call(probe, [name, node], []), node)


def instrument(path: str, source: str | bytes) -> ast.Module:
    """Return a module in which each condition of a function is passed through the probe."""
    module = ast.parse(source)
    named = _name_conditions(path, list_functions(module))
    names = {node: name for _, conditions in named for node, name, _ in conditions}
    return _Wrapper(names).visit(module)


def list_mutants(
    path: str, module: ast.Module, chosen: Collection[str]
) -> Iterator[tuple[Function, list[tuple[ast.expr, Mutant]]]]:
    """Yield each chosen function of a module with its mutants, and the condition of each."""
    functions = (function for function in list_functions(module) if function.name in chosen)
    for function, conditions in _name_conditions(path, functions):
        code = function.body[1:] if ast.get_docstring(function) else function.body
        digest = hashlib.sha256("".join(map(ast.dump, code)).encode()).hexdigest()[:16]
        mutants = [
            (node, Mutant(name, value, node.lineno, digest))
            for node, name, values in conditions
            for value in values
        ]
        yield function, mutants


def _name_conditions(
    path: str, functions: Iterable[Function]
) -> Iterator[tuple[Function, list[tuple[ast.expr, str, list[bool]]]]]:
    """Yield each function with its conditions, their names, and the values to force."""
    counts: collections.Counter[str] = collections.Counter()
    for function in functions:
        conditions = []
        for node, values in _find_conditions(function).items():
            text = f"{path} {function.name}: {ast.unparse(node)}"
            counts[text] += 1
            name = text if counts[text] == 1 else f"{text} #{counts[text]}"
            conditions.append((node, name, values))
        yield function, conditions


def list_functions(scope: ast.Module | ast.ClassDef) -> Iterator[Function]:
    """Yield the functions and methods. A nested function is a part of the one around it."""
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from list_functions(node)
        elif isinstance(node, Function):
            yield node


def _find_conditions(function: Function) -> dict[ast.expr, list[bool]]:
    """Return each condition with the values to force, in the order of the source.

    A whole one is forced both ways. An operand is dropped: true in `and`, and false in `or`.
    """
    nodes = list(ast.walk(function))  # parents come before their children
    asserted = {part for node in nodes if isinstance(node, ast.Assert) for part in ast.walk(node)}
    found = {test: [True, False] for node in nodes for test in _list_tests(node)}
    booleans = set(found)
    returns_boolean = function.returns is not None and ast.unparse(function.returns) == "bool"
    for node in nodes:
        match node:
            case ast.Return(value) if returns_boolean:
                booleans.add(value)
            case ast.Assign([ast.Name(name)], value) if name.startswith(BOOLEAN_PREFIXES):
                booleans.add(value)
            case ast.UnaryOp(ast.Not(), operand):
                booleans.add(operand)
            case ast.Call(ast.Name("any" | "all"), [ast.GeneratorExp(element)]):
                booleans.add(element)
            case ast.BoolOp(operator, operands) if node in booleans or not _is_default(node):
                booleans.update(operands)
                found |= {operand: [isinstance(operator, ast.And)] for operand in operands}
    ordered = sorted(found, key=lambda node: (node.lineno, node.col_offset))
    return {
        node: found[node]
        for node in ordered
        if node not in asserted and not isinstance(node, ast.Constant)
    }


def _list_tests(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.If(test) | ast.While(test) | ast.IfExp(test):
            return [test]
        case ast.comprehension(ifs=tests):
            return tests
        case ast.match_case(guard=guard) if guard:
            return [guard]
    return []


def _is_default(node: ast.BoolOp) -> bool:
    """Return whether an expression is like `name or "none"`, which chooses a value."""
    compares = any(isinstance(operand, ast.Compare | ast.UnaryOp) for operand in node.values)
    return isinstance(node.op, ast.Or) and not compares
