"""Finds the unsupported, ignored and unknown keys of a config, using the key support table.

The rows are in `table`. A key without a row is rejected, so that none is silently dropped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Final

from dray.compose.project.reader import Path, PathSegment
from dray.compose.treatment.kinds import KeySupport, SupportStatus, ValueSupport
from dray.compose.treatment.table import KEY_SUPPORT_TABLE, VALUE_SUPPORT_TABLE

__all__ = [
    "KEY_SUPPORT_TABLE",
    "VALUE_SUPPORT_TABLE",
    "KeySupport",
    "SupportStatus",
    "UnappliedKey",
    "ValueSupport",
    "find_key_support",
    "find_unapplied_keys",
    "unknown_key_at",
]

_WILDCARD: Final = "*"
_LIST_ITEM_SEGMENT: Final = "[]"
_EXTENSION_PREFIX: Final = "x-"


@dataclass(slots=True)
class _TrieNode:
    """A node of the table's trie: a key's row, its value rows, and the keys below it."""

    support: KeySupport | None = None
    value_overrides: list[ValueSupport] = field(default_factory=list)
    children: dict[str, _TrieNode] = field(default_factory=dict)

    def insert_path(self, path: str) -> _TrieNode:
        """Return the branch of a table path, made when it is missing."""
        branch = self
        for step in path.replace(_LIST_ITEM_SEGMENT, f".{_LIST_ITEM_SEGMENT}").split("."):
            branch = branch.children.setdefault(step, _TrieNode())
        return branch

    def child(self, step: PathSegment) -> _TrieNode | None:
        """Return the branch below for a key or an index of a file."""
        if isinstance(step, int):
            return self.children.get(_LIST_ITEM_SEGMENT)
        return self.children.get(step) or self.children.get(_WILDCARD)


def _build_trie() -> _TrieNode:
    root = _TrieNode()
    for row in KEY_SUPPORT_TABLE:
        root.insert_path(row.path).support = row
    for value_row in VALUE_SUPPORT_TABLE:
        root.insert_path(value_row.path).value_overrides.append(value_row)
    return root


_SUPPORT_TRIE: Final = _build_trie()
_UNKNOWN_KEY_SUPPORT: Final = KeySupport(
    "", SupportStatus.UNSUPPORTED, reason="dray does not know this key", alternative="remove it"
)
_OTHER_EXTENSION_SUPPORT: Final = KeySupport(
    "x-*", SupportStatus.IGNORED, reason="dray reads `x-dray` and `x-ports` only"
)


@dataclass(frozen=True, slots=True)
class UnappliedKey:
    """A key of a file that is unsupported, ignored or unknown.

    Attributes:
        path: Which.
        support: Its treatment.
    """

    path: Path
    support: KeySupport

    @property
    def is_unsupported(self) -> bool:
        """Whether the key is unsupported; otherwise it is accepted without effect."""
        return self.support.status is not SupportStatus.IGNORED

    @property
    def is_unknown(self) -> bool:
        """Whether the table has no such key."""
        return self.support is _UNKNOWN_KEY_SUPPORT

    @property
    def message(self) -> str:
        """What is wrong with the key, or why it has no effect."""
        if self.is_unsupported:
            return f"is not supported: {self.support.reason}"
        return f"has no effect: {self.support.reason}"

    @property
    def ignored_message(self) -> str:
        """The warning for a key that --allow-ignored drops."""
        return f"is ignored: {self.support.reason}"

    @property
    def hint(self) -> str:
        """What to do."""
        return self.support.alternative


def unknown_key_at(path: Path) -> UnappliedKey:
    """Return the finding for an unknown or unread key."""
    return UnappliedKey(path, _UNKNOWN_KEY_SUPPORT)


def find_key_support(path: Path) -> KeySupport | None:
    """Return the treatment of a file's path: its own row, or that of the nearest key above it."""
    branch, row = _SUPPORT_TRIE, None
    for step in path:
        if (
            isinstance(step, str)
            and step.startswith(_EXTENSION_PREFIX)
            and step not in branch.children
        ):
            return _OTHER_EXTENSION_SUPPORT
        child = branch.child(step)
        if child is None:
            return row if row is not None and not branch.children else None
        branch, row = child, child.support or row
    return row


def find_unapplied_keys(config: Mapping[str, object]) -> list[UnappliedKey]:
    """Return every unsupported, ignored or unknown key of a config, in the file's order.

    Nothing below a refused or meaningless key is listed again.
    """
    return list(_check_children(config, (), _SUPPORT_TRIE))


def _check_children(value: object, path: Path, branch: _TrieNode) -> Iterator[UnappliedKey]:
    """Yield the findings among the keys or items of a value."""
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _check_key(child, (*path, str(key)), branch)
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _check_key(child, (*path, index), branch)


def _check_key(value: object, path: Path, parent: _TrieNode) -> Iterator[UnappliedKey]:
    """Yield the findings at and below one key."""
    step = path[-1]
    branch = parent.children.get(_LIST_ITEM_SEGMENT if isinstance(step, int) else step)
    if branch is None and isinstance(step, str):
        if step.startswith(_EXTENSION_PREFIX):
            # Other tools' extensions or YAML anchors: report only likely typos of x-dray.
            if get_close_matches(step, ("x-dray",), cutoff=0.8):
                yield UnappliedKey(path, _OTHER_EXTENSION_SUPPORT)
            return
        branch = parent.children.get(_WILDCARD)
    if branch is None:
        yield UnappliedKey(path, _UNKNOWN_KEY_SUPPORT)
        return
    override = (
        _find_value_support(value, branch.value_overrides) if branch.value_overrides else None
    )
    if override is not None and override.key:
        # An item of a list, such as a mount, is refused as a whole; of other mappings one key.
        rejects_item = (
            isinstance(step, int) and override.support.status is not SupportStatus.IGNORED
        )
        options = () if rejects_item else _check_options(value, path, branch.value_overrides)
        yield from options
        if options:
            return
        if override.support.status is SupportStatus.SUPPORTED and isinstance(value, dict):
            others = (str(key) for key in value if key != override.key)
            if branch.support is not None and branch.support.status is SupportStatus.IGNORED:
                yield from (UnappliedKey((*path, key), branch.support) for key in others)
                return
        override = override if rejects_item else None
    row = branch.support if override is None else override.support
    if row is not None and _should_report(value, row):
        yield UnappliedKey(path, row)
    elif branch.children and override is None:
        yield from _check_children(value, path, branch)


def _check_options(value: object, path: Path, rows: list[ValueSupport]) -> tuple[UnappliedKey, ...]:
    """Return the findings for individual keys of a mapping whose other keys are accepted."""
    options = value if isinstance(value, dict) else {}
    return tuple(
        UnappliedKey((*path, row.key), row.support)
        for row in rows
        if _matches_value_support(value, row) and _should_report(options[row.key], row.support)
    )


def _should_report(value: object, row: KeySupport) -> bool:
    """Return whether a value asks for something that dray does not do."""
    return row.status is not SupportStatus.SUPPORTED and not any(
        _is_same_value(value, neutral) for neutral in row.harmless_values
    )


def _is_same_value(value: object, other: object) -> bool:
    return value == other and isinstance(value, bool) is isinstance(other, bool)


def _find_value_support(value: object, rows: list[ValueSupport]) -> ValueSupport | None:
    return next((row for row in rows if _matches_value_support(value, row)), None)


def _matches_value_support(value: object, row: ValueSupport) -> bool:
    if row.key:
        if not isinstance(value, dict) or row.key not in value:
            return False
        value = "" if value[row.key] is None else value[row.key]
    if value is None:
        return False
    text = str(value)
    return any(
        text.startswith(value[:-1]) if value.endswith(_WILDCARD) else text == value
        for value in row.values
    )
