"""Reads the messages and enums of the proto files, with their comments and hints for Python.

`README.md` in this directory describes the hints.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    SourceCodeInfo,
)

PACKAGE: Final = "dray.api.v1"
MODEL_FILES: Final = ("spec.proto", "state.proto")  # their classes are written by hand
MODEL_MODULE: Final = "dray.model"
TYPE_HINTS: Final = frozenset({"name", "no_repr", "required", "skip", "union"})
FIELD_HINTS: Final = frozenset({"default", "no_repr", "type"})
HINT_LINE: Final = re.compile(r"^ ?python:(.*)$", re.MULTILINE)
SECTION: Final = re.compile(r" ?python module: (\S+)(.*)", re.DOTALL)

ElementPath = tuple[int, ...]  # as in `SourceCodeInfo.Location`


class ContractError(Exception):
    """No Python can be generated from a proto file; the message starts with path:line:column."""


@dataclass(frozen=True, slots=True)
class Comment:
    """The comment of a message, enum, field or enum value, and its position as path:line:column."""

    text: str
    hints: dict[str, str]
    position: str


@dataclass(frozen=True, slots=True)
class Definition:
    """A message or an enum, with the comments of its fields or values in their order."""

    descriptor: DescriptorProto | EnumDescriptorProto
    module: str
    comment: Comment
    member_comments: tuple[Comment, ...]
    has_class: bool

    @property
    def name(self) -> str:
        """The name of its class."""
        return self.comment.hints.get("name", self.descriptor.name)


@dataclass(slots=True)
class Contract:
    """The definitions by their full protobuf names, and the modules to generate."""

    definitions: dict[str, Definition] = field(default_factory=dict)
    docstring_by_module: dict[str, str] = field(default_factory=dict)


def read_contract(image: bytes) -> Contract:
    """Read a serialized `FileDescriptorSet` that includes comments."""
    files = [file for file in FileDescriptorSet.FromString(image).file if file.package == PACKAGE]
    requests = {
        method.input_type for file in files for service in file.service for method in service.method
    }
    contract = Contract()
    for file in files:
        _read_file(file, requests, contract)
    contract.docstring_by_module.pop(MODEL_MODULE, None)
    return contract


def _read_file(file: FileDescriptorProto, requests: set[str], contract: Contract) -> None:
    locations = {tuple(location.path): location for location in file.source_code_info.location}
    module = MODEL_MODULE if file.name.endswith(MODEL_FILES) else ""
    for path, name, descriptor in sorted(_walk(file), key=lambda item: locations[item[0]].span[0]):
        for detached in locations[path].leading_detached_comments:
            if section := SECTION.match(detached):
                module = section[1]
                known = contract.docstring_by_module.get(module)
                contract.docstring_by_module[module] = known or _join_lines(section[2])
        comment = _read_comment(file, locations[path], TYPE_HINTS)
        if isinstance(descriptor, DescriptorProto):
            kind, count = DescriptorProto.FIELD_FIELD_NUMBER, len(descriptor.field)
        else:
            kind, count = EnumDescriptorProto.VALUE_FIELD_NUMBER, len(descriptor.value)
        members = tuple(
            _read_comment(file, locations[*path, kind, index], FIELD_HINTS)
            for index in range(count)
        )
        is_skipped = name in requests or bool(comment.hints.keys() & {"skip", "union"})
        contract.definitions[name] = Definition(
            descriptor, module, comment, members, has_class=bool(module) and not is_skipped
        )


def _walk(
    file: FileDescriptorProto,
) -> Iterator[tuple[ElementPath, str, DescriptorProto | EnumDescriptorProto]]:
    """Yield the enums, the messages and the messages directly in those, with their full names."""
    for index, enum in enumerate(file.enum_type):
        yield (file.ENUM_TYPE_FIELD_NUMBER, index), f".{PACKAGE}.{enum.name}", enum
    for index, message in enumerate(file.message_type):
        path, name = (file.MESSAGE_TYPE_FIELD_NUMBER, index), f".{PACKAGE}.{message.name}"
        yield path, name, message
        for position, inner in enumerate(message.nested_type):
            yield (*path, message.NESTED_TYPE_FIELD_NUMBER, position), f"{name}.{inner.name}", inner


def _read_comment(
    file: FileDescriptorProto, location: SourceCodeInfo.Location, allowed: frozenset[str]
) -> Comment:
    position = f"proto/{file.name}:{location.span[0] + 1}:1"
    text = location.leading_comments + location.trailing_comments
    words = " ".join(HINT_LINE.findall(text)).split()
    hints = {name: value for name, _, value in (word.partition("=") for word in words)}
    if unknown := hints.keys() - allowed:
        raise ContractError(
            f"{position}:Unknown hint `{min(unknown)}`; use {', '.join(sorted(allowed))}."
        )
    return Comment(_join_lines(HINT_LINE.sub("", text)), hints, position)


def _join_lines(text: str) -> str:
    """Put each paragraph on one line."""
    return "\n".join(" ".join(paragraph.split()) for paragraph in text.strip().split("\n\n"))
