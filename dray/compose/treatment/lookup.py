"""Finds the unsupported, ignored and unknown keys of a config, using the key support table.

The rows are in `table`. A key without a row is rejected, so that none is silently dropped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Final

from dray.compose.project.reader import Path, Step
from dray.compose.treatment.kinds import (
    AVAILABLE,
    DEFAULT_NAME,
    Executor,
    KeySupport,
    Treatment,
    ValueSupport,
)
from dray.compose.treatment.table import ROWS, VALUE_ROWS

__all__ = [
    "AVAILABLE",
    "DEFAULT_NAME",
    "ROWS",
    "VALUE_ROWS",
    "Executor",
    "Finding",
    "KeySupport",
    "Treatment",
    "ValueSupport",
    "find_unapplied_keys",
    "row_of",
    "unknown",
]

_ANY: Final = "*"
_ITEM: Final = "[]"
_EXTENSION: Final = "x-"


@dataclass(slots=True)
class _TrieNode:
    """A node of the table's trie: a key's row, its value rows, and the keys below it."""

    row: KeySupport | None = None
    values: list[ValueSupport] = field(default_factory=list)
    below: dict[str, _TrieNode] = field(default_factory=dict)

    def grow(self, path: str) -> _TrieNode:
        """Return the branch of a table path, made when it is missing."""
        branch = self
        for step in path.replace(_ITEM, f".{_ITEM}").split("."):
            branch = branch.below.setdefault(step, _TrieNode())
        return branch

    def child(self, step: Step) -> _TrieNode | None:
        """Return the branch below for a key or an index of a file."""
        if isinstance(step, int):
            return self.below.get(_ITEM)
        return self.below.get(step) or self.below.get(_ANY)


def _build_trie() -> _TrieNode:
    root = _TrieNode()
    for row in ROWS:
        root.grow(row.path).row = row
    for value_row in VALUE_ROWS:
        root.grow(value_row.path).values.append(value_row)
    return root


_ROOT: Final = _build_trie()
_UNKNOWN: Final = KeySupport(
    "", Treatment.REFUSED, reason="dray does not know this key", instead="remove it"
)
_FOREIGN_EXTENSION: Final = KeySupport(
    "x-*", Treatment.MEANINGLESS, reason="dray reads `x-dray` and `x-ports` only"
)


@dataclass(frozen=True, slots=True)
class Finding:
    """A key of a file that is unsupported, ignored or unknown.

    Attributes:
        path: Which.
        row: Its treatment.
        missing: Executors that are not available, in the table's order (HONOURED).
    """

    path: Path
    row: KeySupport
    missing: tuple[Executor, ...] = ()

    @property
    def is_refused(self) -> bool:
        """Whether the key is unsupported; otherwise it is accepted without effect."""
        return self.row.treatment is not Treatment.MEANINGLESS

    @property
    def is_unknown(self) -> bool:
        """Whether the table has no such key."""
        return self.row is _UNKNOWN

    @property
    def message(self) -> str:
        """What is wrong with the key, or why it has no effect."""
        if self.missing:
            return f"is not supported yet: it needs {self._missing_executors}"
        if self.is_refused:
            return f"is not supported: {self.row.reason}"
        return f"has no effect: {self.row.reason}"

    @property
    def ignored_message(self) -> str:
        """The warning for a key that --allow-ignored drops."""
        if self.missing:
            return f"is ignored: it needs {self._missing_executors}"
        return f"is ignored: {self.row.reason}"

    @property
    def _missing_executors(self) -> str:
        return " and ".join(f"{executor.name} ({executor.value})" for executor in self.missing)

    @property
    def hint(self) -> str:
        """What to do."""
        if self.missing:
            return "remove it, or use --allow-ignored to continue without it"
        return self.row.instead


def unknown(path: Path) -> Finding:
    """Return the finding for an unknown or unread key."""
    return Finding(path, _UNKNOWN)


def row_of(path: Path) -> KeySupport | None:
    """Return the treatment of a file's path: its own row, or that of the nearest key above it."""
    branch, row = _ROOT, None
    for step in path:
        if isinstance(step, str) and step.startswith(_EXTENSION) and step not in branch.below:
            return _FOREIGN_EXTENSION
        child = branch.child(step)
        if child is None:
            return row if row is not None and not branch.below else None
        branch, row = child, child.row or row
    return row


def find_unapplied_keys(
    config: Mapping[str, object], available: frozenset[Executor] = AVAILABLE
) -> list[Finding]:
    """Return every unsupported, ignored or unknown key of a config, in the file's order.

    Nothing below a refused or meaningless key is listed again.
    """
    walk = _SupportChecker(str(config.get("name") or ""), available)
    return list(walk.below(config, (), _ROOT))


class _SupportChecker:
    """One walk over a config."""

    def __init__(self, project: str, available: frozenset[Executor]) -> None:
        self.project = project
        self.available = available

    def below(self, value: object, path: Path, branch: _TrieNode) -> Iterator[Finding]:
        """Yield the findings among the keys or items of a value."""
        if isinstance(value, dict):
            for key, child in value.items():
                yield from self.one(child, (*path, str(key)), branch)
        elif isinstance(value, list):
            for index, child in enumerate(value):
                yield from self.one(child, (*path, index), branch)

    def one(self, value: object, path: Path, around: _TrieNode) -> Iterator[Finding]:
        """Yield the findings at and below one key."""
        step = path[-1]
        branch = around.below.get(_ITEM if isinstance(step, int) else step)
        if branch is None and isinstance(step, str):
            if step.startswith(_EXTENSION):
                # Other tools' extensions or YAML anchors: report only likely typos of x-dray.
                if get_close_matches(step, ("x-dray",), cutoff=0.8):
                    yield Finding(path, _FOREIGN_EXTENSION)
                return
            branch = around.below.get(_ANY)
        if branch is None:
            yield Finding(path, _UNKNOWN)
            return
        valued = _find_value_row(value, branch.values) if branch.values else None
        if valued is not None and valued.key:
            # An item of a list, such as a mount, is refused as a whole; of other mappings one key.
            is_whole = isinstance(step, int) and valued.row.treatment is not Treatment.MEANINGLESS
            options = () if is_whole else self.options(value, path, branch.values)
            yield from options
            if options:
                return
            valued = valued if is_whole else None
        row = branch.row if valued is None else valued.row
        finding = None if row is None else self.judge(value, path, row)
        if finding is not None:
            yield finding
        elif branch.below and valued is None:
            yield from self.below(value, path, branch)

    def options(self, value: object, path: Path, rows: list[ValueSupport]) -> tuple[Finding, ...]:
        """Return the findings for individual keys of a mapping whose other keys are accepted."""
        options = value if isinstance(value, dict) else {}
        results = (
            self.judge(options[row.key], (*path, row.key), row.row)
            for row in rows
            if _matches_value_row(value, row)
        )
        return tuple(finding for finding in results if finding is not None)

    def judge(self, value: object, path: Path, row: KeySupport) -> Finding | None:
        """Return the finding for a key by its row; None when it is supported."""
        missing: tuple[Executor, ...] = ()
        if row.treatment is Treatment.HONOURED:
            if self.available.issuperset(row.executors):
                return None
            missing = tuple(
                executor for executor in row.executors if executor not in self.available
            )
        return None if self.is_neutral(value, path, row) else Finding(path, row, missing)

    def is_neutral(self, value: object, path: Path, row: KeySupport) -> bool:
        """Return whether the value asks for nothing beyond the default."""
        if value is None and row.treatment is Treatment.HONOURED:
            # Null means unset, except under a user-defined name, where it declares the entry.
            return None in row.neutral or not row.path.endswith(_ANY)
        return any(
            value == f"{self.project}_{path[-2]}"
            if neutral == DEFAULT_NAME
            else _is_same_value(value, neutral)
            for neutral in row.neutral
        )


def _is_same_value(value: object, other: object) -> bool:
    return value == other and isinstance(value, bool) is isinstance(other, bool)


def _find_value_row(value: object, rows: list[ValueSupport]) -> ValueSupport | None:
    return next((row for row in rows if _matches_value_row(value, row)), None)


def _matches_value_row(value: object, row: ValueSupport) -> bool:
    if row.key:
        if not isinstance(value, dict) or row.key not in value:
            return False
        value = "" if value[row.key] is None else value[row.key]
    if value is None:
        return False
    text = str(value)
    return any(
        text.startswith(value[:-1]) if value.endswith(_ANY) else text == value
        for value in row.values
    )
