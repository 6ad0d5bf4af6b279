"""Renders a parsed Go template, with limits on CPU work and output length."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from dray.templates.errors import TemplateError
from dray.templates.functions import (
    BUILTIN_FUNCTIONS,
    OUTPUT_LENGTH_MAX,
    Function,
    StructValue,
    Value,
    format_value,
    is_true,
)
from dray.templates.syntax import (
    Block,
    Call,
    DotField,
    Literal,
    LoopControl,
    Node,
    Operand,
    ParenthesizedPipeline,
    Pipeline,
    Template,
    Variable,
)

WORK_BUDGET: Final = 1_048_576  # characters read and written, and operands at 64 each …
_EXTRA_WORK_PER_TEMPLATE_CHARACTER: Final = 64  # … and what a longer template may take beyond that
_WORK_PER_OPERAND: Final = 64
_WORK_PER_RANGE_ENTRY: Final = 8


def render_template(
    template: Template, root: Value, functions: Mapping[str, Function] | None = None
) -> str:
    """Render a template.

    Args:
        root: The initial value of `.` and `$`.
        functions: Functions in addition to the built-in ones.

    Raises:
        TemplateError: The template refers to something that does not exist, or exceeds a limit.
    """
    work_max = WORK_BUDGET + _EXTRA_WORK_PER_TEMPLATE_CHARACTER * template.source_length
    return _Renderer(root, {**BUILTIN_FUNCTIONS, **(functions or {})}, work_max).render(
        template.nodes
    )


class _BreakOrContinue(Exception):
    """Unwinds a `break` or `continue` to its range."""


class _Renderer:
    """The state of one rendering of a template."""

    def __init__(self, root: Value, functions: Mapping[str, Function], work_max: int) -> None:
        self._functions = functions
        self._variables: list[tuple[str, Value]] = [("$", root)]
        self._root_value = root
        self._output_parts: list[str] = []
        self._output_length = 0
        self._remaining_work_budget = work_max

    def render(self, nodes: Iterable[Node]) -> str:
        self._render_nodes(nodes, self._root_value)
        return "".join(self._output_parts)

    def _write(self, text: str) -> None:
        self._output_length += len(text)
        if self._output_length > OUTPUT_LENGTH_MAX:
            raise TemplateError(f"the result has more than {OUTPUT_LENGTH_MAX} characters")
        self._charge_work_budget(len(text))
        self._output_parts.append(text)

    def _charge_work_budget(self, work: int) -> None:
        self._remaining_work_budget -= work
        if self._remaining_work_budget < 0:
            raise TemplateError("is too expensive to render")

    def _render_nodes(self, nodes: Iterable[Node], dot: Value) -> None:
        for node in nodes:
            match node:
                case str():
                    self._write(node)
                case LoopControl(keyword=word):
                    raise _BreakOrContinue(word)
                case _:
                    pipeline = node.pipeline if isinstance(node, Block) else node
                    try:
                        self._render_node(node, dot)
                    except TemplateError as fault:
                        at = pipeline.offset if fault.offset < 0 else fault.offset
                        raise TemplateError(fault.message, fault.hint, at) from None

    def _render_node(self, node: Pipeline | Block, dot: Value) -> None:
        if isinstance(node, Pipeline):
            value = self._eval_pipeline(node, dot)
            if not node.variables:
                self._write(format_value(value))
            return
        scope_start = len(self._variables)
        value = self._eval_pipeline(node.pipeline, dot, is_each=node.keyword == "range")
        if node.keyword == "range":
            self._render_range(node, value, dot)
        elif is_true(value):
            self._render_nodes(node.body, value if node.keyword == "with" else dot)
        else:
            self._render_nodes(node.else_body, dot)
        del self._variables[scope_start:]

    def _render_range(self, node: Block, value: Value, dot: Value) -> None:
        entries = _range_entries(value)
        self._charge_work_budget(len(entries) * _WORK_PER_RANGE_ENTRY)
        if not entries:
            self._render_nodes(node.else_body, dot)
        names = node.pipeline.variables
        scope_start = len(self._variables)
        for key, item in entries:
            self._charge_work_budget(_WORK_PER_OPERAND)
            values = (key, item) if len(names) == 2 else (item,)
            for name, element in zip(names, values, strict=False):
                self._set_variable(name, element, is_new=node.pipeline.is_declaration)
            try:
                self._render_nodes(node.body, item)
            except _BreakOrContinue as jumped:
                if jumped.args[0] == "break":
                    break
            finally:
                del self._variables[scope_start:]

    # ---- values --------------------------------------------------------------------------------

    def _eval_pipeline(self, pipeline: Pipeline, dot: Value, *, is_each: bool = False) -> Value:
        first, *others = pipeline.stages
        value = self._eval_operand(first, dot)
        for stage in others:
            assert isinstance(stage, Call), stage
            value = self._eval_call(stage, dot, (value,))
        if not is_each:
            for name in pipeline.variables:
                self._set_variable(name, value, is_new=pipeline.is_declaration)
        return value

    def _set_variable(self, name: str, value: Value, *, is_new: bool) -> None:
        if is_new:
            self._variables.append((name, value))
            return
        for index in range(len(self._variables) - 1, -1, -1):
            if self._variables[index][0] == name:
                self._variables[index] = (name, value)
                return
        raise TemplateError(f"there is no variable {name} here")

    def _eval_operand(self, operand: Operand, dot: Value) -> Value:
        self._charge_work_budget(_WORK_PER_OPERAND)
        match operand:
            case Literal(value=value):
                return value
            case DotField(path=path):
                return _resolve_field_path(dot, path, "")
            case Variable(name=name, path=path):
                matches = [value for known, value in self._variables if known == name]
                if not matches:
                    raise TemplateError(f"there is no variable {name} here")
                return _resolve_field_path(matches[-1], path, name)
            case ParenthesizedPipeline(pipeline=pipeline, path=path):
                return _resolve_field_path(self._eval_pipeline(pipeline, dot), path, "(…)")
            case Call():
                return self._eval_call(operand, dot, ())

    def _eval_call(self, call: Call, dot: Value, piped: tuple[Value, ...]) -> Value:
        if call.name in ("and", "or"):  # short-circuit evaluation
            return self._eval_and_or(call, dot, piped)
        values = (*(self._eval_operand(value, dot) for value in call.arguments), *piped)
        self._charge_work_budget(sum(len(value) for value in values if isinstance(value, str)))
        try:
            value = self._functions[call.name](*values)
        except TemplateError as fault:
            raise TemplateError(f"{call.name}: {fault.message}", fault.hint) from None
        if isinstance(value, str):
            self._charge_work_budget(len(value))
            if len(value) > OUTPUT_LENGTH_MAX:
                raise TemplateError(
                    f"{call.name}: the result has more than {OUTPUT_LENGTH_MAX} characters"
                )
        return value

    def _eval_and_or(self, call: Call, dot: Value, piped: tuple[Value, ...]) -> Value:
        value: Value = None
        for operand in call.arguments:
            value = self._eval_operand(operand, dot)
            if is_true(value) is (call.name == "or"):
                return value
        if not call.arguments and not piped:
            raise TemplateError(f"{call.name}: a value is missing")
        return piped[0] if piped else value


def _resolve_field_path(value: Value, path: tuple[str, ...], shown_path: str) -> Value:
    """Return a field of a value, of that field, and so on."""
    for name in path:
        if isinstance(value, StructValue):
            value = value.get_field(name, shown_path)
        elif isinstance(value, Mapping):
            if name not in value:
                raise TemplateError(f"{shown_path} has no entry {name}")
            value = value[name]
        else:
            raise TemplateError(f"{shown_path or '.'} has no fields")
        shown_path = f"{shown_path}.{name}"
    return value


def _range_entries(value: Value) -> list[tuple[Value, Value]]:
    """Return the items that a range iterates over: entries sorted by key, or numbers from 0."""
    if isinstance(value, Mapping):
        return sorted(value.items())
    if isinstance(value, int) and not isinstance(value, bool):
        if value > WORK_BUDGET // _WORK_PER_OPERAND:
            raise TemplateError("is too expensive to render")
        return [(number, number) for number in range(value)]
    raise TemplateError("range needs a map or a number, such as .Service.Labels")
