"""Defines the tags of dray's restic snapshots. They are a stored format: users select by them."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import quote, unquote

DRAY_TAG: Final = "dray"
_DIGITS_MAX: Final = 18


class SnapshotKind(enum.StrEnum):
    """The values of the tag `kind`."""

    VOLUME = "volume"
    BEFORE_RESTORE = "before-restore"
    CLUSTER = "cluster"
    IMAGE = "image"


def format_tags(**values: object) -> tuple[str, ...]:
    """Return `dray` and one `NAME=VALUE` for each value. Commas would separate restic's tags."""
    quoted = {name: quote(str(value), safe="/:") for name, value in values.items()}
    return (DRAY_TAG, *(f"{name}={text.replace('~', '%7E')}" for name, text in quoted.items()))


def format_size_tag(size_bytes: int) -> str:
    """Return the tag with the size of a snapshot's files, which restic 0.14 does not record."""
    return f"size={size_bytes}"


def parse_tags(tags: Iterable[str]) -> dict[str, str]:
    """Return the values of tags by name."""
    return {name: unquote(value) for name, _, value in (tag.partition("=") for tag in tags)}


def parse_number(tags: Mapping[str, str], name: str) -> int | None:
    """Return a tag's value as a number; None: it is missing, or is none."""
    text = tags.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= _DIGITS_MAX else None
