"""Merges the fields that a request names into stored settings; all others stay."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import fields, replace
from typing import TYPE_CHECKING

from dray.errors import InvalidRequest

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


def check_changed_names(changed: Collection[str], *types: type[DataclassInstance]) -> None:
    """Refuse a name that none of the types has, such as an option of a newer client."""
    if unknown := set(changed) - {field.name for kind in types for field in fields(kind)}:
        raise InvalidRequest(
            f"this scheduler has no option {min(unknown)[:80]!r}", context={"field": "changed"}
        )


def merge_changes[T: DataclassInstance](stored: T, given: T, changed: Collection[str]) -> T:
    """Return `stored` with the named fields of `given`; an empty value clears its field."""
    names = (field.name for field in fields(stored) if field.name in changed)
    return replace(stored, **{name: getattr(given, name) for name in names})


def set_fields[T: DataclassInstance](settings: T, values: Mapping[str, object]) -> T:
    """Return `settings` with those of the values that it has a field for."""
    names = (field.name for field in fields(settings) if field.name in values)
    return replace(settings, **{name: values[name] for name in names})
