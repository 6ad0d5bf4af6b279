"""Renders a parsed Go template, with limits on CPU work and output length."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from dray.templates.functions import (
    FUNCTIONS,
    LENGTH_MAX,
    Function,
    Group,
    Value,
    format_value,
    is_true,
)
from dray.templates.syntax import (
    Block,
    Call,
    Dot,
    Jump,
    Literal,
    Nested,
    Node,
    Operand,
    Pipeline,
    Template,
    TemplateError,
    Variable,
)

__all__ = ["LENGTH_MAX", "run"]

WORK_MAX: Final = 1_048_576  # characters read and written, and operands at 64 each …
_WORK_PER_CHARACTER: Final = 64  # … and what a longer template may take beyond that
_OPERAND_WORK: Final = 64
_ENTRY_WORK: Final = 8


def run(template: Template, given: Value, functions: Mapping[str, Function] | None = None) -> str:
    """Render a template.

    Args:
        template: The template.
        given: The initial value of `.` and `$`.
        functions: Functions in addition to the built-in ones.

    Raises:
        Fault: It refers to something that does not exist, or exceeds a limit.
    """
    work_max = WORK_MAX + _WORK_PER_CHARACTER * template.length
    return _Renderer(given, {**FUNCTIONS, **(functions or {})}, work_max).text(template.nodes)


class _LoopJump(Exception):
    """Unwinds a `break` or `continue` to its range."""


class _Renderer:
    """The state of one rendering of a template."""

    def __init__(self, given: Value, functions: Mapping[str, Function], work_max: int) -> None:
        self._functions = functions
        self._variables: list[tuple[str, Value]] = [("$", given)]
        self._given = given
        self._written: list[str] = []
        self._length = 0
        self._work_left = work_max

    def text(self, nodes: Iterable[Node]) -> str:
        self._nodes(nodes, self._given)
        return "".join(self._written)

    def _write(self, text: str) -> None:
        self._length += len(text)
        if self._length > LENGTH_MAX:
            raise TemplateError(f"the result has more than {LENGTH_MAX} characters")
        self._spend(len(text))
        self._written.append(text)

    def _spend(self, work: int) -> None:
        self._work_left -= work
        if self._work_left < 0:
            raise TemplateError("takes too long")

    def _nodes(self, nodes: Iterable[Node], dot: Value) -> None:
        for node in nodes:
            match node:
                case str():
                    self._write(node)
                case Jump(word=word):
                    raise _LoopJump(word)
                case _:
                    pipeline = node.pipeline if isinstance(node, Block) else node
                    try:
                        self._node(node, dot)
                    except TemplateError as fault:
                        at = pipeline.at if fault.at < 0 else fault.at
                        raise TemplateError(fault.message, fault.hint, at) from None

    def _node(self, node: Pipeline | Block, dot: Value) -> None:
        if isinstance(node, Pipeline):
            value = self._pipeline(node, dot)
            if not node.variables:
                self._write(format_value(value))
            return
        begun = len(self._variables)
        value = self._pipeline(node.pipeline, dot, is_each=node.word == "range")
        if node.word == "range":
            self._range(node, value, dot)
        elif is_true(value):
            self._nodes(node.then, value if node.word == "with" else dot)
        else:
            self._nodes(node.otherwise, dot)
        del self._variables[begun:]

    def _range(self, node: Block, value: Value, dot: Value) -> None:
        entries = _entries(value)
        self._spend(len(entries) * _ENTRY_WORK)
        if not entries:
            self._nodes(node.otherwise, dot)
        names = node.pipeline.variables
        begun = len(self._variables)
        for key, item in entries:
            self._spend(_OPERAND_WORK)
            values = (key, item) if len(names) == 2 else (item,)
            for name, one in zip(names, values, strict=False):
                self._set(name, one, is_new=node.pipeline.is_new)
            try:
                self._nodes(node.then, item)
            except _LoopJump as jumped:
                if jumped.args[0] == "break":
                    break
            finally:
                del self._variables[begun:]

    # ---- values --------------------------------------------------------------------------------

    def _pipeline(self, pipeline: Pipeline, dot: Value, *, is_each: bool = False) -> Value:
        first, *others = pipeline.stages
        value = self._operand(first, dot)
        for stage in others:
            assert isinstance(stage, Call), stage
            value = self._call(stage, dot, (value,))
        if not is_each:
            for name in pipeline.variables:
                self._set(name, value, is_new=pipeline.is_new)
        return value

    def _set(self, name: str, value: Value, *, is_new: bool) -> None:
        if is_new:
            self._variables.append((name, value))
            return
        for index in range(len(self._variables) - 1, -1, -1):
            if self._variables[index][0] == name:
                self._variables[index] = (name, value)
                return
        raise TemplateError(f"there is no variable {name} here")

    def _operand(self, operand: Operand, dot: Value) -> Value:
        self._spend(_OPERAND_WORK)
        match operand:
            case Literal(value=value):
                return value
            case Dot(path=path):
                return _field(dot, path, "")
            case Variable(name=name, path=path):
                matches = [value for known, value in self._variables if known == name]
                if not matches:
                    raise TemplateError(f"there is no variable {name} here")
                return _field(matches[-1], path, name)
            case Nested(pipeline=pipeline, path=path):
                return _field(self._pipeline(pipeline, dot), path, "(…)")
            case Call():
                return self._call(operand, dot, ())

    def _call(self, call: Call, dot: Value, last: tuple[Value, ...]) -> Value:
        if call.name in ("and", "or"):  # short-circuit evaluation
            return self._eval_and_or(call, dot, last)
        values = (*(self._operand(value, dot) for value in call.values), *last)
        self._spend(sum(len(value) for value in values if isinstance(value, str)))
        try:
            value = self._functions[call.name](*values)
        except TemplateError as fault:
            raise TemplateError(f"{call.name}: {fault.message}", fault.hint) from None
        if isinstance(value, str):
            self._spend(len(value))
            if len(value) > LENGTH_MAX:
                raise TemplateError(
                    f"{call.name}: the result has more than {LENGTH_MAX} characters"
                )
        return value

    def _eval_and_or(self, call: Call, dot: Value, last: tuple[Value, ...]) -> Value:
        value: Value = None
        for operand in call.values:
            value = self._operand(operand, dot)
            if is_true(value) is (call.name == "or"):
                return value
        if not call.values and not last:
            raise TemplateError(f"{call.name}: a value is missing")
        return last[0] if last else value


def _field(value: Value, path: tuple[str, ...], shown_path: str) -> Value:
    """Return a field of a value, of that field, and so on."""
    for name in path:
        if isinstance(value, Group):
            value = value.field(name, shown_path)
        elif isinstance(value, Mapping):
            if name not in value:
                raise TemplateError(f"{shown_path} has no entry {name}")
            value = value[name]
        else:
            raise TemplateError(f"{shown_path or '.'} has no fields")
        shown_path = f"{shown_path}.{name}"
    return value


def _entries(value: Value) -> list[tuple[Value, Value]]:
    """Return the items that a range iterates over: entries sorted by key, or numbers from 0."""
    if isinstance(value, Mapping):
        return sorted(value.items())
    if isinstance(value, int) and not isinstance(value, bool):
        if value > WORK_MAX // _OPERAND_WORK:
            raise TemplateError("takes too long")
        return [(number, number) for number in range(value)]
    raise TemplateError("range needs entries, such as .Service.Labels")
