"""Generates the JSON Schema of Compose files with `x-dray`, for editors.

It is built from the tables of Compose keys, `x-dray` keys and key support, which supply the
descriptions. It uses draft 2020-12, and describes a file as written: before interpolation and
merging, in short and long syntax.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from dray.compose.project.extensions.xdray import KEY
from dray.compose.project.reader import Path
from dray.compose.schema.keys import COMPOSE
from dray.compose.schema.value_types import NAME_PATTERN
from dray.compose.schema.value_types import ValueType as KeyKind
from dray.compose.schema.xdray_keys import (
    LIST_LENGTH_MAX,
    PROJECT_KEYS,
    SERVICE_KEYS,
    VERSION,
    KeySpec,
    Kind,
)
from dray.compose.treatment.lookup import KeySupport, Treatment, row_of

__all__ = ["DIALECT", "Schema", "compose_schema", "remark"]

Json: TypeAlias = "bool | int | float | str | list[Json] | dict[str, Json] | None"
Schema: TypeAlias = "dict[str, Json]"

DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_TYPES: Final = {
    "text": "string",
    "number": "number",
    "integer": "integer",
    "boolean": "boolean",
    "null": "null",
}
_EXTENSIONS: Final[Schema] = {"^x-": True}
# What a file says with a variable is known after interpolation only.
_VARIABLE: Final[Schema] = {"type": "string", "pattern": "\\$"}


def compose_schema() -> Schema:
    """Return the schema of a Compose file as dray takes it."""
    return {
        "$schema": DIALECT,
        "$id": f"urn:dray:compose:{VERSION}",
        "title": "Compose file for dray",
        **_SchemaBuilder().of(COMPOSE, ()),
    }


def remark(row: KeySupport) -> str:
    """Describe a key's support status in a sentence."""
    if row.treatment is Treatment.MEANINGLESS:
        return f"Has no effect: {row.reason}."
    if row.treatment is Treatment.REFUSED:
        return f"Refused: {row.reason}; {row.instead}."
    if not row.reason:
        return "Supported."
    return f"{row.reason[0].upper()}{row.reason[1:].removesuffix('.')}."


class _SchemaBuilder:
    """Builds schemas from key definitions, with each key's support status as description."""

    def of(self, kind: KeyKind, path: Path) -> Schema:
        """Return the schema of what may stand at a path of a file."""
        types = [_TYPES[scalar] for scalar in kind.scalars]
        schema: Schema = {}
        if kind.items is not None:
            types.append("array")
            schema["items"] = self.of(kind.items, (*path, 0))
            if kind.unique:
                schema["uniqueItems"] = True
        if kind.is_mapping:
            types.append("object")
            schema |= self.mapping(kind, path)
        if types:
            known: list[Json] = list(dict.fromkeys(types))
            schema["type"] = known[0] if len(known) == 1 else known
        _add_limits(schema, kind)
        return schema

    def mapping(self, kind: KeyKind, path: Path) -> Schema:
        """Return the part of a schema that is about keys."""
        schema: Schema = {}
        if kind.fields is not None:
            fields = sorted(kind.fields.items())
            properties: Schema = {
                name: self.described(self.of(inner, (*path, name)), (*path, name))
                for name, inner in fields
            }
            schema["properties"] = properties | self.extension(path)
        if kind.extensions:
            schema["patternProperties"] = dict(_EXTENSIONS)
        if kind.required:
            schema["required"] = list(kind.required)
        if kind.values is None:
            schema["additionalProperties"] = False
        else:
            schema["additionalProperties"] = self.of(kind.values, (*path, "*"))
            if kind.names:
                schema["propertyNames"] = {"pattern": f"^({NAME_PATTERN}|x-.*)$"}
        return schema

    def described(self, schema: Schema, path: Path) -> Schema:
        """Return a key's schema with how it is treated."""
        row = row_of(path)
        if row is None:
            return schema
        return {"description": remark(row), **schema}

    def extension(self, path: Path) -> Schema:
        """Return `x-dray` where a file can have it: at the top and in services."""
        words = {0: PROJECT_KEYS, 2: SERVICE_KEYS}.get(len(path))
        if words is None or path[:1] not in ((), ("services",)):
            return {}
        below = (*path, KEY)
        return {KEY: self.described(self.words(words, below), below)}

    def words(self, words: tuple[KeySpec, ...], path: Path) -> Schema:
        """Return the schema of a mapping of `x-dray`."""
        schema: Schema = {
            "type": "object",
            "properties": {
                word.name: self.described(self.word(word, (*path, word.name)), (*path, word.name))
                for word in words
            },
            "additionalProperties": False,
        }
        required: list[Json] = [word.name for word in words if word.required]
        return schema | ({"required": required} if required else {})

    def word(self, word: KeySpec, path: Path) -> Schema:
        """Return the schema of one `x-dray` key's value."""
        match word.kind:
            case Kind.FLAG:
                return {"anyOf": [{"type": "boolean"}, dict(_VARIABLE)]}
            case Kind.WHOLE | Kind.NUMBER:
                name = "integer" if word.kind is Kind.WHOLE else "number"
                number: Schema = {"type": name, "minimum": word.low, "maximum": word.high}
                return {"anyOf": [number, dict(_VARIABLE)]}
            case Kind.TEXT:
                return {"type": "string", "minLength": 1}
            case Kind.CHOICE:
                return {"anyOf": [{"enum": list(word.choices)}, dict(_VARIABLE)]}
            case Kind.SIZE:
                return {"type": ["string", "integer"], "minimum": 0}
            case Kind.TEXTS:
                return {"type": "array", "items": {"type": "string"}, "maxItems": LIST_LENGTH_MAX}
            case Kind.WHOLES:
                item: Schema = {"type": "integer", "minimum": word.low, "maximum": word.high}
                return {"type": "array", "items": item, "maxItems": LIST_LENGTH_MAX}
            case Kind.LABELS:
                return {
                    "type": "object",
                    "additionalProperties": {"type": ["string", "number", "boolean"]},
                }
            case Kind.MAPPING:
                return self.words(word.words, path)
            case Kind.TEXT_OR_MAPPING:
                return {"anyOf": [{"type": "string"}, self.words(word.words, path)]}
            case Kind.RULES:
                one: Schema = {"anyOf": [{"type": "string"}, self.words(word.words, (*path, 0))]}
                return {"type": "array", "items": one, "maxItems": LIST_LENGTH_MAX}


def _add_limits(schema: Schema, kind: KeyKind) -> None:
    """Add what strings and numbers are bounded by."""
    if kind.choices:
        schema["if"] = {"type": "string"}
        schema["then"] = {"anyOf": [{"enum": list(kind.choices)}, dict(_VARIABLE)]}
    elif kind.pattern:
        schema["if"] = {"type": "string"}
        schema["then"] = {"anyOf": [{"pattern": f"^({kind.pattern})$"}, dict(_VARIABLE)]}
    if kind.minimum is not None:
        schema["minimum"] = kind.minimum
    if kind.maximum is not None:
        schema["maximum"] = kind.maximum
