"""Generates the dataclasses of `dray.views` and `dray.cluster` from the contract.

`README.md` in this directory describes the conventions. Ruff formats the result, and removes the
imports that a module does not use.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field

from proto.contract import Comment, Contract, ContractError, Definition

ADDITIONS: Final = Path(__file__).parent / "additions"
COLUMNS: Final = 100
INDENT: Final = "    "
TYPE_AND_ZERO_BY_SCALAR: Final = {
    Field.TYPE_BOOL: ("bool", "False"),
    Field.TYPE_BYTES: ("bytes", 'b""'),
    Field.TYPE_DOUBLE: ("float", "0.0"),
    Field.TYPE_INT32: ("int", "0"),
    Field.TYPE_INT64: ("int", "0"),
    Field.TYPE_STRING: ("str", '""'),
}
ID_TYPES: Final = ("ClusterId", "NodeId", "RequestId", "SchedulerId", "TaskId")
ID_FIELD: Final = re.compile(r"(?:^|_)(cluster|node|request|scheduler|task)_ids?$")
TYPE_BY_MESSAGE: Final = {
    ".dray.api.v1.Address": "HostPort",
    ".dray.api.v1.StringPair": "StringMap",
}
# What fields may refer to, other than the classes of messages and enums.
MODULE_BY_NAME: Final = {
    **dict.fromkeys(ID_TYPES, "dray.names"),
    "HostPort": "dray.addresses",
    "NO_HEADER": "dray.views.header",
    "StoreRevision": "dray.model",
    "StringMap": "dray.model.values",
}
OTHER_EXPORTS: Final = {"LogPositions": "dray.views.log_positions"}
IMPORTS: Final = """
from __future__ import annotations
import enum
from dataclasses import dataclass, field
from typing import TypeAlias
"""


def render_views(contract: Contract) -> dict[str, str]:
    """Return the source of each module and of the export stub, by path."""
    module_by_name = MODULE_BY_NAME | {
        definition.name: definition.module
        for definition in contract.definitions.values()
        if definition.has_class
    }
    sources = {
        f"{module.replace('.', '/')}.py": _render_module(contract, module, module_by_name)
        for module in contract.docstring_by_module
    }
    sources["dray/views/__init__.pyi"] = (
        "# The package's public names. Type checkers read this file, and so does `__init__.py`.\n\n"
    ) + "".join(
        f"from {module.removeprefix('dray.views')} import {name} as {name}\n"
        for name, module in (module_by_name | OTHER_EXPORTS).items()
        if module.startswith("dray.views.")
    )
    return sources


def _render_module(contract: Contract, module: str, module_by_name: dict[str, str]) -> str:
    imports, methods_by_class, statements = _read_additions(module)
    definitions = [item for item in contract.definitions.values() if item.module == module]
    lines: list[str] = []
    for definition in _sort_by_dependency(contract, definitions):
        descriptor = definition.descriptor
        if isinstance(descriptor, EnumDescriptorProto):
            lines += _render_enum(definition, descriptor) if definition.has_class else ()
        elif union := definition.comment.hints.get("union"):
            members = (
                contract.definitions[field.type_name].name
                for field in descriptor.field
                if field.HasField("oneof_index") and not field.proto3_optional
            )
            lines.append(f"{union}: TypeAlias = {' | '.join(members)}")
        elif definition.has_class:
            lines += _render_dataclass(contract, definition, descriptor)
        lines += methods_by_class.pop(definition.name, [])
    assert not methods_by_class, f"{module} has no classes {list(methods_by_class)}"
    body = "\n".join([*lines, *statements])
    imports += [
        f"from {module_by_name[name]} import {name}"
        for name in sorted(set(re.findall(r"\w+", body)))
        if module_by_name.get(name, module) != module
    ]
    docstring = _render_docstring(contract.docstring_by_module[module], "")
    return "\n".join([*docstring, IMPORTS, *imports, "", body])


def _read_additions(module: str) -> tuple[list[str], dict[str, list[str]], list[str]]:
    """Return a module's hand-written lines: imports, methods by class, and other statements."""
    path = ADDITIONS / f"{module}.py.in"
    source = path.read_text(encoding="utf-8") if path.exists() else ""
    lines = source.splitlines()
    imports: list[str] = []
    methods_by_class: dict[str, list[str]] = {}
    statements: list[str] = []
    start: int | None = 0
    for node in ast.parse(source, path).body:
        if isinstance(node, ast.ClassDef):
            methods_by_class[node.name] = lines[node.lineno : node.end_lineno]
        elif isinstance(node, ast.Import | ast.ImportFrom):
            imports += lines[start : node.end_lineno]
        else:
            statements += lines[start : node.end_lineno]
        start = node.end_lineno
    return imports, methods_by_class, statements


def _sort_by_dependency(contract: Contract, definitions: list[Definition]) -> Iterator[Definition]:
    """Yield each definition after the types of its fields, which defaults and unions refer to."""
    remaining = list(definitions)

    def visit(definition: Definition) -> Iterator[Definition]:
        remaining.remove(definition)
        if isinstance(definition.descriptor, DescriptorProto):
            for field in definition.descriptor.field:
                if contract.definitions.get(field.type_name) in remaining:
                    yield from visit(contract.definitions[field.type_name])
        yield definition

    while remaining:
        yield from visit(remaining[0])


def _render_enum(definition: Definition, descriptor: EnumDescriptorProto) -> Iterator[str]:
    yield f"class {definition.name}(enum.Enum):"
    yield from _render_docstring(definition.comment.text, INDENT)
    prefix = descriptor.value[0].name.removesuffix("UNSPECIFIED")
    for value, comment in zip(descriptor.value[1:], definition.member_comments[1:], strict=True):
        yield f"{INDENT}{value.name.removeprefix(prefix)} = {value.number}"
        yield from _render_docstring(comment.text, INDENT)


def _render_dataclass(
    contract: Contract, definition: Definition, descriptor: DescriptorProto
) -> Iterator[str]:
    hints = definition.comment.hints
    required = hints["required"].split(",") if "required" in hints else []
    if required != [field.name for field in descriptor.field[: len(required)]]:
        raise ContractError(
            f"{definition.comment.position}:`required` must name the first fields, in order."
        )
    attributes: list[str] = []
    declarations: list[str] = []
    for field, comment in zip(descriptor.field, definition.member_comments, strict=True):
        annotation, default = _choose_type_and_default(contract, field, comment)
        text = comment.text
        if field.name in required:
            default = ""
        elif default == "None":
            absent = "absent|empty" if annotation in ID_TYPES else "absent|unspecified"
            text = re.sub(rf"\b({absent}):", "None:", text, flags=re.IGNORECASE)
            annotation += " | None"
        if "no_repr" in comment.hints:
            default = f"field(default={default}, repr=False)" if default else "field(repr=False)"
        attributes.append(f"{field.name}: {text}")
        declarations.append(
            f"{INDENT}{field.name}: {annotation}{' = ' if default else ''}{default}"
        )
    yield f"@dataclass(frozen=True, slots=True{', repr=False' if 'no_repr' in hints else ''})"
    yield f"class {definition.name}:"
    yield from _render_docstring(definition.comment.text, INDENT, attributes)
    yield from declarations


def _choose_type_and_default(contract: Contract, field: Field, comment: Comment) -> tuple[str, str]:
    """Return a field's annotation, without `| None`, and its default."""
    name = comment.hints.get("type") or _choose_item_type(contract, field, comment)
    if field.label == Field.LABEL_REPEATED:
        return name if name == "StringMap" else f"tuple[{name}, ...]", "()"
    if default := comment.hints.get("default"):
        if field.type == Field.TYPE_ENUM:
            return name, f"{name}.{default}"
        return name, f"{name}()" if default == "empty" else default
    if name == "ResponseHeader":
        return name, "NO_HEADER"
    if field.type_name or field.HasField("oneof_index") or name in ID_TYPES:
        return name, "None"  # an `optional` field is in a oneof of its own
    scalar, zero = TYPE_AND_ZERO_BY_SCALAR[field.type]
    return name, zero if name == scalar else f"{name}({zero})"


def _choose_item_type(contract: Contract, field: Field, comment: Comment) -> str:
    if field.type == Field.TYPE_BYTES and (match := ID_FIELD.search(field.name)):
        return f"{match[1].capitalize()}Id"
    if field.type in TYPE_AND_ZERO_BY_SCALAR:
        return TYPE_AND_ZERO_BY_SCALAR[field.type][0]
    if field.type_name in TYPE_BY_MESSAGE:
        return TYPE_BY_MESSAGE[field.type_name]
    definition = contract.definitions.get(field.type_name)
    if definition is None or not definition.has_class:
        raise ContractError(f"{comment.position}:The type of `{field.name}` has no Python class.")
    return definition.name


def _render_docstring(text: str, indent: str, attributes: Iterable[str] = ()) -> list[str]:
    """Lay out a docstring; if the first paragraph is long, its first sentence is the summary."""
    first, *paragraphs = text.split("\n")
    fits = len(f'{indent}"""{first}"""') <= COLUMNS
    paragraphs[:0] = [first] if fits else re.split(r"(?<=\.) ", first, maxsplit=1)
    lines = _wrap(paragraphs[0], f'{indent}"""', indent)
    for paragraph in paragraphs[1:]:
        lines += ["", *_wrap(paragraph, indent, indent)]
    if entries := [line for item in attributes for line in _wrap(item, INDENT * 2, INDENT * 3)]:
        lines += ["", f"{indent}Attributes:", *entries]
    return [f'{lines[0]}"""'] if fits and len(lines) == 1 else [*lines, f'{indent}"""']


def _wrap(text: str, first_indent: str, indent: str) -> list[str]:
    return textwrap.wrap(
        text.replace("\\", "\\\\"),
        COLUMNS,
        initial_indent=first_indent,
        subsequent_indent=indent,
        break_on_hyphens=False,
    )
