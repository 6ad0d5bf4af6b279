"""Defines the value types and support statuses with which `keys` describes the Compose schema."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal, TypeAlias

NAME_PATTERN: Final = r"[a-zA-Z0-9._-]+"

CastType: TypeAlias = Literal["integer", "mask", "float", "boolean"]
MergeRule: TypeAlias = Literal[
    "replace",
    "concatenate",
    "concatenate unique",
    "by name",
    "dependencies",
    "build",
    "logging",
    "pools",
]
ListItemKeyKind: TypeAlias = Literal[
    "key", "text", "path", "port", "volume", "device", "config", "secret"
]


@dataclass(frozen=True, slots=True)
class ValueType:
    """The allowed types of a value: scalars, a list, a mapping, or a union of these.

    Attributes:
        scalars: Allowed scalar types: "text", "number", "integer", "boolean", "null".
        items: What the items of a list are; None: no list.
        unique: Whether a list may not hold an item twice.
        fields: The known keys of a mapping; None: it has no fixed keys.
        values: The type of values under user-defined keys; None: no such keys.
        validates_key_names: Whether chosen keys must match `NAME_PATTERN`.
        required: Keys that must be there.
        allows_extension_keys: Whether keys that start with "x-" are taken as well.
        choices: The only allowed strings; empty: any.
        pattern: What a string must contain, as a regular expression; empty: anything.
        minimum: The least number; None: any.
        maximum: The greatest number; None: any.
        form: How the value is printed, see `dray.compose.canonical.shape`; empty: as it is.
        always_printed_keys: Keys that are printed even when absent, as an empty mapping.
        prints_empty_value: Whether the value is printed though it is zero, false or empty.
        cast: The type that a string is converted to after interpolation; None: it stays a string.
        merge: How a later file's value is merged, see `dray.compose.merge.overlay`; None:
            mappings by key, lists concatenated, scalars replaced.
        item_key: What identifies a list item, so that a later one replaces it; None: nothing.
        support: The key's support status, without its path; None: ignored or refused if its parent
            key is, otherwise supported.
    """

    scalars: tuple[str, ...] = ()
    items: ValueType | None = None
    unique: bool = False
    fields: Mapping[str, ValueType] | None = None
    values: ValueType | None = None
    validates_key_names: bool = False
    required: tuple[str, ...] = ()
    allows_extension_keys: bool = True
    choices: tuple[str, ...] = ()
    pattern: str = ""
    minimum: int | None = None
    maximum: int | None = None
    form: str = ""
    always_printed_keys: tuple[str, ...] = field(default=())
    prints_empty_value: bool = False
    cast: CastType | None = None
    merge: MergeRule | None = None
    item_key: ListItemKeyKind | None = None
    support: KeySupport | None = None

    @property
    def is_mapping(self) -> bool:
        """Whether a mapping is allowed."""
        return self.fields is not None or self.values is not None


def scalar(
    *types: str,
    form: str = "text",
    choices: tuple[str, ...] = (),
    pattern: str = "",
    minimum: int | None = None,
    maximum: int | None = None,
    keep: bool = False,
    cast: CastType | None = None,
) -> ValueType:
    """Return a scalar type; the arguments are those of `ValueType`."""
    return ValueType(
        types,
        form=form,
        choices=choices,
        pattern=pattern,
        minimum=minimum,
        maximum=maximum,
        prints_empty_value=keep,
        cast=cast,
    )


def list_of(items: ValueType, *, unique: bool = False) -> ValueType:
    """Return the type of a list."""
    return ValueType(items=items, unique=unique)


def map_of(values: ValueType, *, names: bool = False, form: str = "") -> ValueType:
    """Return the type of a mapping with user-defined keys."""
    return ValueType(values=values, validates_key_names=names, form=form)


def record(
    fields: Mapping[str, ValueType],
    *required: str,
    form: str = "",
    always: tuple[str, ...] = (),
    extensions: bool = True,
) -> ValueType:
    """Return the type of a mapping with known keys."""
    return ValueType(
        fields=fields,
        required=required,
        form=form,
        always_printed_keys=always,
        allows_extension_keys=extensions,
    )


def union_of(*options: ValueType, form: str = "") -> ValueType:
    """Return the union of several types."""
    joined = options[0]
    for option in options[1:]:
        joined = replace(
            joined,
            scalars=joined.scalars + option.scalars,
            items=joined.items or option.items,
            unique=joined.unique or option.unique,
            fields=joined.fields if joined.fields is not None else option.fields,
            values=joined.values or option.values,
            validates_key_names=joined.validates_key_names or option.validates_key_names,
            required=joined.required or option.required,
            allows_extension_keys=joined.allows_extension_keys and option.allows_extension_keys,
            choices=joined.choices or option.choices,
            always_printed_keys=joined.always_printed_keys or option.always_printed_keys,
        )
    return replace(joined, form=form)


def with_doc_note(value_type: ValueType, note: str) -> ValueType:
    """Add a note for the manual and the JSON Schema to a supported key."""
    return replace(value_type, support=KeySupport("", reason=note))


def mark_ignored(
    value_type: ValueType, reason: str, *, neutral: tuple[object, ...] = ()
) -> ValueType:
    """Mark a key as accepted without effect; `neutral` values get no warning."""
    return replace(
        value_type, support=KeySupport("", SupportStatus.IGNORED, reason, harmless_values=neutral)
    )


def mark_unsupported(
    value_type: ValueType,
    reason: str,
    instead: str,
    *,
    neutral: tuple[object, ...] = (),
    is_vital: bool = False,
) -> ValueType:
    """Mark a key as unsupported; the arguments are those of `KeySupport`."""
    support = KeySupport("", SupportStatus.UNSUPPORTED, reason, instead, neutral, is_vital)
    return replace(value_type, support=support)


class SupportStatus(enum.Enum):
    """The support status of a Compose key."""

    SUPPORTED = "honoured"
    """Supported."""
    IGNORED = "does not apply here"
    """Accepted, has no effect, and the reason is given."""
    UNSUPPORTED = "refused"
    """Not supported in a cluster; a reason and an alternative are given."""


@dataclass(frozen=True, slots=True)
class KeySupport:
    """The support status of one key.

    Attributes:
        path: Its path, with "*" for names that users choose and "[]" for items of a list.
        reason: Why not (MEANINGLESS, REFUSED); a remark (HONOURED).
        alternative: What to do (REFUSED).
        harmless_values: Values that ask for nothing beyond the default, and so are not reported.
        is_never_ignorable: The rejection cannot be ignored: the service makes no sense without the
            key.
    """

    path: str
    status: SupportStatus = SupportStatus.SUPPORTED
    reason: str = ""
    alternative: str = ""
    harmless_values: tuple[object, ...] = ()
    is_never_ignorable: bool = False


@dataclass(frozen=True, slots=True)
class ValueSupport:
    """The support status of particular values of a key, which overrides its `KeySupport`.

    Attributes:
        path: As in `KeySupport`: what is treated, with all that is below it.
        values: The values, as users write them; a trailing "*" stands for any end.
        support: The treatment of them.
        key: The key of a mapping at `path` that has the value; empty: the value is at `path`.
    """

    path: str
    values: tuple[str, ...]
    support: KeySupport
    key: str = ""
