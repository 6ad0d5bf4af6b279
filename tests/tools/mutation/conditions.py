"""Finds the conditions of a module, and wraps each in a call that can force its value."""

from __future__ import annotations

import ast
import collections
import hashlib
from collections.abc import Collection, Iterator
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


class _Wrapper(ast.NodeTransformer):
    """Replaces each given expression by `__probe__(condition, expression)`."""

    def __init__(self, conditions: dict[ast.AST, str]) -> None:
        self._conditions = conditions

    def visit(self, node: ast.AST) -> ast.AST:
        self.generic_visit(node)
        if node not in self._conditions:
            return node
        arguments = [ast.Constant(self._conditions[node]), node]
        return ast.copy_location(ast.Call(ast.Name(PROBE_NAME, ast.Load()), arguments, []), node)


def instrument(path: str, source: str, chosen: Collection[str]) -> tuple[ast.AST, list[Mutant]]:
    """Return the module with probes in the chosen functions (all, if none), and their mutants."""
    module = ast.parse(source)
    functions = list(_list_functions(module))
    if unknown := set(chosen) - {function.name for function in functions}:
        raise LookupError(f"{path} has no function {', '.join(sorted(unknown))}; see areas.py")
    conditions, mutants = {}, []
    counts: collections.Counter[str] = collections.Counter()
    for function in functions:
        if chosen and function.name not in chosen:
            continue
        code = function.body[1:] if ast.get_docstring(function) else function.body
        digest = hashlib.sha256("".join(map(ast.dump, code)).encode()).hexdigest()[:16]
        for node, values in _find_conditions(function).items():
            text = f"{path} {function.name}: {ast.unparse(node)}"
            counts[text] += 1
            conditions[node] = text if counts[text] == 1 else f"{text} #{counts[text]}"
            mutants += [Mutant(conditions[node], value, node.lineno, digest) for value in values]
    return ast.fix_missing_locations(_Wrapper(conditions).visit(module)), mutants


def _list_functions(scope: ast.Module | ast.ClassDef) -> Iterator[Function]:
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from _list_functions(node)
        elif isinstance(node, Function):
            yield node


def _find_conditions(function: Function) -> dict[ast.expr, list[bool]]:
    """Return each condition with the values to force, in the order of the source.

    A guard is forced both ways. An operand is dropped: it is true in `and`, and false in `or`.
    """
    nodes = list(ast.walk(function))  # parents come before their children
    asserted = {part for node in nodes if isinstance(node, ast.Assert) for part in ast.walk(node)}
    found = {guard: [True, False] for node in nodes for guard in _list_guards(node)}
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


def _list_guards(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.If(test) | ast.While(test) | ast.IfExp(test):
            return [test]
        case ast.comprehension(ifs=guards):
            return guards
        case ast.match_case(guard=guard) if guard:
            return [guard]
    return []


def _is_default(node: ast.BoolOp) -> bool:
    """Return whether an expression is like `name or "none"`, which chooses a value."""
    compares = any(isinstance(operand, ast.Compare | ast.UnaryOp) for operand in node.values)
    return isinstance(node.op, ast.Or) and not compares
