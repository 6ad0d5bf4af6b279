"""Defines mappings and lists that record source positions, and the collector of load problems.

`MarkedDict` and `MarkedList` are a dict and a list with a side table of marks: (file, line,
column), counted from 1. They compare and serialise like plain dicts and lists.
"""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, TypeAlias

from dray.compose.types import PROBLEMS_MAX, KeyPath, Position, Problem, format_key_path

SourceMark: TypeAlias = tuple[str, int, int]

_PATH_SEPARATOR_PATTERN = re.compile(r"[.\[]")
_LIST_INDEX_PATTERN = re.compile(r"(\[[0-9]{1,9}\])")
_REJECTED_VALUES_MAX: Final = 2 * PROBLEMS_MAX  # per load, including duplicates of one problem


class MarkedDict(dict[str, Any]):
    """A mapping that knows where each key and each value was written."""

    __slots__ = ("key_marks", "mark", "marks")

    def __init__(self, mark: SourceMark | None = None) -> None:
        """Make an empty mapping that was written at `mark`."""
        self.mark = mark
        self.marks: dict[str, SourceMark] = {}
        self.key_marks: dict[str, SourceMark] = {}

    def put(
        self, key: str, value: Any, mark: SourceMark | None, key_mark: SourceMark | None = None
    ) -> None:
        """Set a value and where it was written."""
        self[key] = value
        if mark is not None:
            self.marks[key] = mark
        if key_mark is not None:
            self.key_marks[key] = key_mark

    def copy_entry(self, key: str, other: MarkedDict, other_key: str | None = None) -> None:
        """Set a key to what another mapping holds, marks included."""
        source = key if other_key is None else other_key
        self.put(key, other[source], other.marks.get(source), other.key_marks.get(source))

    def drop(self, key: str) -> None:
        """Remove a key if it is there."""
        self.pop(key, None)
        self.marks.pop(key, None)
        self.key_marks.pop(key, None)

    def get_mark(self, key: str) -> SourceMark | None:
        """Return where the value of a key was written, else its key, else the mapping."""
        return self.marks.get(key) or self.key_marks.get(key) or self.mark

    def key_mark(self, key: str) -> SourceMark | None:
        """Return where a key was written, else its value, else the mapping."""
        return self.key_marks.get(key) or self.marks.get(key) or self.mark


class MarkedList(list[Any]):
    """A list that knows where each item was written."""

    __slots__ = ("mark", "marks")

    def __init__(self, mark: SourceMark | None = None) -> None:
        """Make an empty list that was written at `mark`."""
        self.mark = mark
        self.marks: list[SourceMark | None] = []

    def add(self, value: Any, mark: SourceMark | None) -> None:
        """Append an item and where it was written."""
        self.append(value)
        self.marks.append(mark)

    def get_mark(self, index: int) -> SourceMark | None:
        """Return where an item was written, else the list."""
        return self.marks[index] or self.mark


class ProblemCollector:
    """Collects deduplicated problems, and tracks which values were rejected.

    Each stage adds its problems and continues; `prune_rejected` then prunes the rejected values
    from the tree, so that later stages see only valid ones. To avoid follow-on errors, a stage
    checks `is_rejected_or_incomplete` before it reports something as missing.
    """

    def __init__(self) -> None:
        """Start with none."""
        self._problems_by_key: dict[tuple[object, str], Problem] = {}
        self._has_reached_limit = False
        self._paths_to_prune: list[KeyPath] = []  # refused, and still in the tree
        self._rejected_paths: set[KeyPath] = set()
        self._incomplete_paths: set[KeyPath] = set()
        self._removed_indexes_by_list: dict[
            KeyPath, list[int]
        ] = {}  # indexes that were taken out of a list

    def __bool__(self) -> bool:
        """Return whether there is any."""
        return bool(self._problems_by_key)

    def __len__(self) -> int:
        """Return how many there are."""
        return len(self._problems_by_key)

    def add(
        self,
        mark: SourceMark | None,
        path: KeyPath | str,
        message: str,
        hint: str = "",
        node: KeyPath | None = None,
    ) -> None:
        """Record a problem, and refuse what it is about.

        Args:
            mark: Where it is.
            node: What is refused, if it is not what is at `path`.

        Raises:
            LoadAborted: There are too many now.
        """
        where = Position(*mark) if mark else None
        text = path if isinstance(path, str) else format_key_path(self._original_path(path))
        # A value repeated by an alias or `extends` is reported once.
        self._problems_by_key.setdefault(
            (where or text, message), Problem(where, text, message, hint)
        )
        if node is None and not isinstance(path, str):
            node = path
        if node:
            self.reject(node)
        self._has_reached_limit = (
            self._has_reached_limit or len(self._problems_by_key) >= PROBLEMS_MAX
        )
        if self._has_reached_limit:
            raise LoadAborted

    @property
    def unpruned_count(self) -> int:
        """The number of rejected values that `prune_rejected` has not pruned yet."""
        return len(self._paths_to_prune)

    def reject(self, path: KeyPath) -> None:
        """Reject the value at a path without recording a problem."""
        self._paths_to_prune.append(path)
        self._rejected_paths.add(self._original_path(path))
        if (
            len(self._paths_to_prune) > _REJECTED_VALUES_MAX
            or len(self._rejected_paths) > _REJECTED_VALUES_MAX
        ):
            self._has_reached_limit = True

    def suppress_missing_errors_under(self, path: KeyPath) -> None:
        """Mark a path as possibly incomplete, so that nothing below it is reported as missing."""
        self._incomplete_paths.add(self._original_path(path))

    def is_rejected(self, path: KeyPath) -> bool:
        """Return whether a path or one of its ancestors was rejected."""
        return bool(self._rejected_paths) and not self._rejected_paths.isdisjoint(
            _path_prefixes(self._original_path(path))
        )

    def is_rejected_or_incomplete(self, path: KeyPath) -> bool:
        """Return whether a path or one of its ancestors was rejected or is incomplete."""
        if not self._problems_by_key:
            return False  # incompleteness counts only once there is a problem
        prefixes = _path_prefixes(self._original_path(path))
        return not (
            self._rejected_paths.isdisjoint(prefixes)
            and self._incomplete_paths.isdisjoint(prefixes)
        )

    def has_no_rejections(self, path: KeyPath) -> bool:
        """Return whether nothing at, above or below a path was rejected."""
        original = self._original_path(path)
        length = len(original)
        is_below = any(lost[:length] == original for lost in self._rejected_paths)
        return not is_below and not self.is_rejected(path)

    def prune_rejected(self, tree: MarkedDict, *, is_other: bool = False) -> bool:
        """Prune newly rejected values from a tree; return whether there were any.

        Args:
            tree: What the paths lead through.
            is_other: Forget the paths afterwards: they are those of a file that is only read to
                extend its services.
        """
        if not self._paths_to_prune:
            return False
        paths = sorted(set(self._paths_to_prune), key=_removal_sort_key, reverse=True)
        originals = {path: self._original_path(path) for path in paths}
        self._paths_to_prune.clear()
        for path in paths:
            parent = _parent_of(tree, path)
            last = path[-1]
            if isinstance(parent, MarkedDict) and isinstance(last, str):
                parent.drop(last)
            elif isinstance(parent, MarkedList) and isinstance(last, int) and last < len(parent):
                del parent[last], parent.marks[last]
                original = originals[path]
                if not is_other:
                    insort(
                        self._removed_indexes_by_list.setdefault(original[:-1], []),
                        int(original[-1]),
                    )
        if is_other:
            self._rejected_paths.difference_update(originals.values())
        return True

    def _original_path(self, path: KeyPath) -> KeyPath:
        """Return a path with the indexes that items had before others were taken out."""
        if not self._removed_indexes_by_list:
            return path
        original: KeyPath = ()
        for part in path:
            if isinstance(part, int):
                for gap in self._removed_indexes_by_list.get(original, ()):
                    part += gap <= part
            original = (*original, part)
        return original

    def add_after_pruning(self, problems_found: Iterable[Problem]) -> None:
        """Add problems found in a pruned tree, except those that follow from a rejection."""
        gaps = {
            format_key_path(path): indexes
            for path, indexes in self._removed_indexes_by_list.items()
        }
        parent_paths = {
            format_key_path(path[:end])
            for path in self._rejected_paths
            for end in range(3, len(path))
        }
        refused = {format_key_path(path) for path in self._rejected_paths}
        for problem in problems_found:
            path = _with_original_indexes(problem.path, gaps)
            prefixes = {path[: match.start()] for match in _PATH_SEPARATOR_PATTERN.finditer(path)}
            if path in parent_paths or path in refused or not refused.isdisjoint(prefixes):
                continue
            reindexed = replace(problem, path=path)
            self._problems_by_key.setdefault((problem.position or path, problem.message), reindexed)

    def sorted_by_position(self) -> tuple[Problem, ...]:
        """Return them by position; those without one first, and a last one if loading ended."""
        return sort_problems(self._problems_by_key.values(), is_full=self._has_reached_limit)


class LoadAborted(Exception):
    """Aborts loading; the problems are in `ProblemCollector`. Caught where loading starts."""


class UnreadableFile(LoadAborted):
    """A file cannot be read; the reason is in `ProblemCollector`."""


def sort_problems(
    problems_found: Iterable[Problem], *, is_full: bool = False
) -> tuple[Problem, ...]:
    """Return problems by position, `PROBLEMS_MAX` at most, and a last one if there may be more."""
    problems = sorted(problems_found, key=_position_sort_key)
    if is_full or len(problems) > PROBLEMS_MAX:
        hint = "fix these first"
        more = Problem(None, "", "there may be more problems than these", hint)
        return (*problems[:PROBLEMS_MAX], more)
    return tuple(problems)


def _path_prefixes(path: KeyPath) -> set[KeyPath]:
    return {path[:length] for length in range(1, len(path) + 1)}


def _with_original_indexes(path: str, gaps: Mapping[str, list[int]]) -> str:
    """Return a written path with the indexes that items had before others were taken out."""
    if not gaps or "[" not in path:
        return path
    original = ""
    for part in _LIST_INDEX_PATTERN.split(path):
        if part.startswith("["):
            index = int(part[1:-1])
            for gap in gaps.get(original, ()):
                index += gap <= index
            part = f"[{index}]"
        original += part
    return original


def _removal_sort_key(path: KeyPath) -> tuple[tuple[bool, str | int], ...]:
    return tuple((isinstance(part, int), part) for part in path)


def _parent_of(tree: Any, path: KeyPath) -> Any:
    """Return the mapping or list that contains a path, or None."""
    for part in path[:-1]:
        exists = (isinstance(tree, MarkedDict) and part in tree) or (
            isinstance(tree, MarkedList) and isinstance(part, int) and part < len(tree)
        )
        tree = tree[part] if exists else None
    return tree


def _position_sort_key(problem: Problem) -> tuple[bool, str, int, int, str]:
    position = problem.position
    if position is None:
        return (False, "", 0, 0, problem.path)
    return (True, position.file, position.line, position.column, problem.path)


def deep_copy(value: Any) -> Any:
    """Return a deep copy; scalars are shared."""
    if isinstance(value, MarkedDict):
        copy = MarkedDict(value.mark)
        for key, inner in value.items():
            copy[key] = deep_copy(inner) if isinstance(inner, (MarkedDict, MarkedList)) else inner
        copy.marks = dict(value.marks)
        copy.key_marks = dict(value.key_marks)
        return copy
    if isinstance(value, MarkedList):
        items = MarkedList(value.mark)
        items.extend(deep_copy(inner) for inner in value)
        items.marks = list(value.marks)
        return items
    return value


def count_values(value: Any) -> int:
    """Return how many values a tree holds, itself included."""
    if isinstance(value, MarkedDict):
        return 1 + sum(count_values(inner) for inner in value.values())
    if isinstance(value, MarkedList):
        return 1 + sum(count_values(inner) for inner in value)
    return 1


def count_characters(value: Any) -> int:
    """Return how many characters the strings of a tree have."""
    if isinstance(value, MarkedDict):
        return sum(len(key) + count_characters(inner) for key, inner in value.items())
    if isinstance(value, MarkedList):
        return sum(count_characters(inner) for inner in value)
    return len(value) if isinstance(value, str) else 0


def mark_at(tree: Any, path: KeyPath) -> SourceMark | None:
    """Return where the value at a path, or its nearest known ancestor, was written."""
    mark: SourceMark | None = getattr(tree, "mark", None)
    for part in path:
        if isinstance(tree, MarkedDict) and isinstance(part, str) and part in tree:
            # A person looks for a mapping or list at its key, for anything else at the value.
            is_collection = isinstance(tree[part], MarkedDict | MarkedList)
            child_mark = tree.key_mark(part) if is_collection else tree.get_mark(part)
            mark = child_mark or mark
        elif isinstance(tree, MarkedList) and isinstance(part, int) and 0 <= part < len(tree):
            mark = tree.marks[part] or mark
        else:
            return mark
        tree = tree[part]
    return mark


def strip_marks(value: Any) -> Any:
    """Return a copy made of plain dicts and lists."""
    if isinstance(value, Mapping):
        return {key: strip_marks(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [strip_marks(inner) for inner in value]
    return value


def with_marks(value: Any, mark: SourceMark | None) -> Any:
    """Convert plain dicts and lists to `MarkedDict` and `MarkedList`, positioned at `mark`."""
    if isinstance(value, dict):
        result = MarkedDict(mark)
        for key, inner in value.items():
            result.put(key, with_marks(inner, mark), mark, mark)
        return result
    if isinstance(value, list):
        items = MarkedList(mark)
        for inner in value:
            items.add(with_marks(inner, mark), mark)
        return items
    return value
