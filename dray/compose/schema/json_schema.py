"""Generates the JSON Schema of Compose files with `x-dray`, for editors.

It is built from the tables of Compose keys, `x-dray` keys and key support, which supply the
descriptions. It uses draft 2020-12, and describes a file as written: before interpolation and
merging, in short and long syntax.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from dray.compose.schema.keys import COMPOSE_FILE_TYPE
from dray.compose.schema.support import find_key_support
from dray.compose.schema.value_types import NAME_PATTERN, KeySupport, SupportStatus, ValueType
from dray.compose.schema.xdray_keys import (
    LIST_LENGTH_MAX,
    MOUNT_KEYS,
    PROJECT_KEYS,
    RESOURCE_KEYS_BY_SECTION,
    RESOURCE_SECTIONS,
    SERVICE_KEYS,
    X_DRAY_KEY,
    X_DRAY_VERSION,
    KeySpec,
    XDrayValueKind,
)
from dray.compose.types import KeyPath

Json: TypeAlias = "bool | int | float | str | list[Json] | dict[str, Json] | None"
Schema: TypeAlias = "dict[str, Json]"

JSON_SCHEMA_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_JSON_TYPE_NAMES: Final = {
    "text": "string",
    "number": "number",
    "integer": "integer",
    "boolean": "boolean",
    "null": "null",
}
_EXTENSION_PATTERN_PROPERTIES: Final[Schema] = {"^x-": True}
# What a file says with a variable is known after interpolation only.
_INTERPOLATED_STRING_SCHEMA: Final[Schema] = {"type": "string", "pattern": "\\$"}


def compose_schema() -> Schema:
    """Return the schema of a Compose file as dray takes it."""
    return {
        "$schema": JSON_SCHEMA_DIALECT,
        "$id": f"urn:dray:compose:{X_DRAY_VERSION}",
        "title": "Compose file for dray",
        **_SchemaBuilder().value_schema(COMPOSE_FILE_TYPE, ()),
    }


def describe_support(row: KeySupport) -> str:
    """Describe a key's support status in a sentence."""
    if row.status is SupportStatus.IGNORED:
        return f"Has no effect: {row.reason}."
    if row.status is SupportStatus.UNSUPPORTED:
        return f"Refused: {row.reason}; {row.alternative}."
    if not row.reason:
        return "Supported."
    return f"{row.reason[0].upper()}{row.reason[1:].removesuffix('.')}."


class _SchemaBuilder:
    """Builds schemas from key definitions, with each key's support status as description."""

    def value_schema(self, value_type: ValueType, path: KeyPath) -> Schema:
        """Return the schema of what may stand at a path of a file."""
        types = [_JSON_TYPE_NAMES[scalar] for scalar in value_type.scalars]
        schema: Schema = {}
        if value_type.items is not None:
            types.append("array")
            schema["items"] = self.value_schema(value_type.items, (*path, 0))
            if value_type.unique:
                schema["uniqueItems"] = True
        if value_type.is_mapping:
            types.append("object")
            schema |= self.mapping_schema(value_type, path)
        if types:
            known: list[Json] = list(dict.fromkeys(types))
            schema["type"] = known[0] if len(known) == 1 else known
        _add_value_constraints(schema, value_type)
        return schema

    def mapping_schema(self, value_type: ValueType, path: KeyPath) -> Schema:
        """Return the part of a schema that is about keys."""
        schema: Schema = {}
        if value_type.fields is not None:
            fields = sorted(value_type.fields.items())
            properties: Schema = {
                name: self.with_description(self.value_schema(inner, (*path, name)), (*path, name))
                for name, inner in fields
            }
            schema["properties"] = properties | self.x_dray_property(path)
        if value_type.allows_extension_keys:
            schema["patternProperties"] = dict(_EXTENSION_PATTERN_PROPERTIES)
        if value_type.required:
            schema["required"] = list(value_type.required)
        if value_type.values is None:
            schema["additionalProperties"] = False
        else:
            schema["additionalProperties"] = self.value_schema(value_type.values, (*path, "*"))
            if value_type.validates_key_names:
                schema["propertyNames"] = {"pattern": f"^({NAME_PATTERN}|x-.*)$"}
        return schema

    def with_description(self, schema: Schema, path: KeyPath) -> Schema:
        """Return a key's schema with how it is treated."""
        row = find_key_support(path)
        if row is None:
            return schema
        return {"description": describe_support(row), **schema}

    def x_dray_property(self, path: KeyPath) -> Schema:
        """Return `x-dray` where files can have it: at the top, in services, mounts, resources."""
        key_specs: tuple[KeySpec, ...]
        match path:
            case ():
                key_specs = PROJECT_KEYS
            case ("services", _):
                key_specs = SERVICE_KEYS
            case ("services", _, "volumes", _):
                key_specs = MOUNT_KEYS
            case (section, _) if section in RESOURCE_SECTIONS:
                key_specs = RESOURCE_KEYS_BY_SECTION[str(section)]
            case _:
                return {}
        x_dray_path = (*path, X_DRAY_KEY)
        return {
            X_DRAY_KEY: self.with_description(
                self.x_dray_mapping_schema(key_specs, x_dray_path), x_dray_path
            )
        }

    def x_dray_mapping_schema(self, key_specs: tuple[KeySpec, ...], path: KeyPath) -> Schema:
        """Return the schema of a mapping of `x-dray`."""
        schema: Schema = {
            "type": "object",
            "properties": {
                key_spec.name: self.with_description(
                    self.x_dray_value_schema(key_spec, (*path, key_spec.name)),
                    (*path, key_spec.name),
                )
                for key_spec in key_specs
            },
            "additionalProperties": False,
        }
        required: list[Json] = [key_spec.name for key_spec in key_specs if key_spec.required]
        return schema | ({"required": required} if required else {})

    def x_dray_value_schema(self, key_spec: KeySpec, path: KeyPath) -> Schema:
        """Return the schema of one `x-dray` key's value."""
        match key_spec.kind:
            case XDrayValueKind.BOOLEAN:
                return {"anyOf": [{"type": "boolean"}, dict(_INTERPOLATED_STRING_SCHEMA)]}
            case XDrayValueKind.INTEGER | XDrayValueKind.NUMBER | XDrayValueKind.INTEGER_OR_MAPPING:
                return self._x_dray_number_schema(key_spec, path)
            case XDrayValueKind.STRING:
                return {"type": "string", "minLength": 1}
            case XDrayValueKind.CHOICE | XDrayValueKind.CHOICE_OR_DURATION:
                return _choice_schema(key_spec)
            case XDrayValueKind.SIZE:
                return {"type": ["string", "integer"], "minimum": 0}
            case XDrayValueKind.STRING_LIST:
                return {"type": "array", "items": {"type": "string"}, "maxItems": LIST_LENGTH_MAX}
            case XDrayValueKind.INTEGER_LIST:
                item = _number_schema(key_spec)
                return {"type": "array", "items": item, "maxItems": LIST_LENGTH_MAX}
            case XDrayValueKind.LABELS:
                return {
                    "type": "object",
                    "additionalProperties": {"type": ["string", "number", "boolean"]},
                }
            case XDrayValueKind.VARIABLES:
                return {"type": ["object", "array"], "items": {"type": "string"}}
            case XDrayValueKind.COMMAND:
                return self._x_dray_command_schema(key_spec, path)
            case XDrayValueKind.MAPPING:
                return self.x_dray_mapping_schema(key_spec.nested_keys, path)
            case XDrayValueKind.FALSE_OR_MAPPING:
                mapping = self.x_dray_mapping_schema(key_spec.nested_keys, path)
                return {"anyOf": [{"enum": [False, "false"]}, mapping]}
            case XDrayValueKind.STRING_OR_MAPPING | XDrayValueKind.BOOLEAN_STRING_OR_MAPPING:
                takes_boolean = key_spec.kind is XDrayValueKind.BOOLEAN_STRING_OR_MAPPING
                return {
                    "anyOf": [
                        {"type": ["boolean", "string"] if takes_boolean else "string"},
                        self.x_dray_mapping_schema(key_spec.nested_keys, path),
                    ]
                }
            case XDrayValueKind.STRING_OR_MAPPING_LIST:
                item_schema: Schema = {
                    "anyOf": [
                        {"type": "string"},
                        self.x_dray_mapping_schema(key_spec.nested_keys, (*path, 0)),
                    ]
                }
                return {"type": "array", "items": item_schema, "maxItems": LIST_LENGTH_MAX}

    def _x_dray_number_schema(self, key_spec: KeySpec, path: KeyPath) -> Schema:
        forms: list[Json] = [_number_schema(key_spec), dict(_INTERPOLATED_STRING_SCHEMA)]
        if key_spec.nested_keys:
            forms.append(self.x_dray_mapping_schema(key_spec.nested_keys, path))
        return {"anyOf": forms}

    def _x_dray_command_schema(self, key_spec: KeySpec, path: KeyPath) -> Schema:
        forms: list[Json] = [{"type": ["string", "array"], "items": {"type": "string"}}]
        if key_spec.nested_keys:
            forms.append(self.x_dray_mapping_schema(key_spec.nested_keys, path))
        return {"anyOf": forms}


def _number_schema(key_spec: KeySpec) -> Schema:
    name = "number" if key_spec.kind is XDrayValueKind.NUMBER else "integer"
    return {"type": name, "minimum": key_spec.minimum, "maximum": key_spec.maximum}


def _choice_schema(key_spec: KeySpec) -> Schema:
    forms: list[Json] = [{"enum": list(key_spec.choices)}]
    if key_spec.kind is XDrayValueKind.CHOICE_OR_DURATION:
        forms.append({"type": "string", "pattern": "^[0-9.]"})
    return {"anyOf": [*forms, dict(_INTERPOLATED_STRING_SCHEMA)]}


def _add_value_constraints(schema: Schema, value_type: ValueType) -> None:
    """Add what strings and numbers are bounded by."""
    if value_type.choices:
        schema["if"] = {"type": "string"}
        schema["then"] = {
            "anyOf": [{"enum": list(value_type.choices)}, dict(_INTERPOLATED_STRING_SCHEMA)]
        }
    elif value_type.pattern:
        schema["if"] = {"type": "string"}
        schema["then"] = {
            "anyOf": [{"pattern": f"^({value_type.pattern})$"}, dict(_INTERPOLATED_STRING_SCHEMA)]
        }
    if value_type.minimum is not None:
        schema["minimum"] = value_type.minimum
    if value_type.maximum is not None:
        schema["maximum"] = value_type.maximum
