"""Defines `StringMap`, the immutable string-to-string map used throughout the model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

StringMap: TypeAlias = tuple[tuple[str, str], ...]
"""An immutable, hashable map of strings: pairs sorted by key, each key once.

`dict(value)` gives a dict.
"""


def string_map(values: Mapping[str, str]) -> StringMap:
    """Return `values` as a `StringMap`."""
    return tuple(sorted(values.items()))
