"""Parses YAML into trees with source positions, with limits on size and depth.

Parser events from libyaml (or the pure Python parser) are composed here, because PyYAML's composer
overflows the stack on deep nesting, keeps the last of duplicate keys, and mangles dates.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

import yaml

from dray.compose.parse.scalars import parse_plain_scalar, parse_tagged_scalar
from dray.compose.parse.tree import (
    LoadAborted,
    MarkedDict,
    MarkedList,
    ProblemCollector,
    SourceMark,
    deep_copy,
)
from dray.compose.types import KeyPath

# Values of all files of a project, with aliases and `extends` written out: 2,000 services of 100
# values each, which load in about ten seconds.
PROJECT_VALUES_MAX: Final = 200_000
# Characters of all values, counted likewise: four files of the largest size.
PROJECT_CHARACTERS_MAX: Final = 67_108_864
KEY_LENGTH_MAX: Final = 1024  # characters; no name is nearly as long
TOO_LARGE_MESSAGE: Final = (
    f"has more than {PROJECT_VALUES_MAX:,} values or {PROJECT_CHARACTERS_MAX:,} characters, after "
    "expanding aliases, extends, variables and port ranges"
)
TOO_LARGE_HINT: Final = "split the project, or reduce repetition"
_MERGE_KEY_TAG: Final = "tag:yaml.org,2002:merge"  # `!!merge <<:`, as some programs write it
DOCUMENTS_PER_FILE_MAX: Final = 50  # documents of one file; they are merged like files
NESTING_DEPTH_MAX: Final = 100  # nested mappings and lists; far above what any key needs

_LINE_END_PATTERN: Final = re.compile("\r\n|[\n\r\x85\u2028\u2029]")  # as YAML parsers count

_Loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@dataclass(slots=True)
class Document:
    """One YAML document of a file.

    Attributes:
        root: Its content.
        reset_paths: Paths that were tagged `!reset` or `!override`: what earlier files say there is
            forgotten.
        anchored_keys: The file's top-level keys that define a YAML anchor, at any depth.
    """

    root: Any
    reset_paths: list[KeyPath]
    anchored_keys: Collection[str] = ()


class _ResetOrOverride:
    """A value under a `!reset` or `!override` tag, until its path is known."""

    __slots__ = ("is_override", "value")

    def __init__(self, value: Any, is_override: bool) -> None:
        self.value = value
        self.is_override = is_override


class SizeBudget:
    """The size budget of a project: values and characters, with aliases and `extends` expanded."""

    def __init__(self) -> None:
        """Start with nothing spent."""
        self.values_used = 0
        self.characters_used = 0

    def try_spend(self, values: int, characters: int = 0) -> bool:
        """Count values and their characters; return False if there are too many now."""
        self.values_used += values
        self.characters_used += characters
        return (
            self.values_used <= PROJECT_VALUES_MAX
            and self.characters_used <= PROJECT_CHARACTERS_MAX
        )


def read_documents(
    path: str, content: bytes, problems: ProblemCollector, budget: SizeBudget
) -> list[Document]:
    """Return the documents of a file; what is wrong is added to `problems`.

    Raises:
        LoadAborted: It is not YAML at all, or too large or deep.
    """
    builder = _TreeBuilder(path, problems, budget)
    documents = []
    for root in builder.parse_documents(content):
        resets: list[KeyPath] = []
        clean = _extract_reset_tags(root, (), resets) if builder.has_reset_tags else root
        documents.append(Document(clean, resets, builder.anchored_keys))
    return documents


def _split_lines(content: bytes, characters_max: int | None = None) -> list[str]:
    """Return the lines of a file, or of its start, for the position and the hint of an error."""
    try:  # libyaml's errors do not name the encoding, which the first two bytes decide
        encoding = yaml.reader.Reader(content[:2]).encoding
    except yaml.reader.ReaderError:  # they are not a whole character of UTF-8, or a forbidden one
        encoding = "utf-8"
    text = content.decode(encoding, "ignore")[:characters_max]
    return _LINE_END_PATTERN.split(text.removeprefix("\ufeff"))


def _extract_reset_tags(value: Any, path: KeyPath, resets: list[KeyPath]) -> Any:
    """Take the tagged values out of a tree and note their paths."""
    if isinstance(value, MarkedDict):
        for key in list(value):
            inner = value[key]
            if isinstance(inner, _ResetOrOverride):
                resets.append((*path, key))
                if inner.is_override:
                    value[key] = _extract_reset_tags(inner.value, (*path, key), [])
                else:
                    value.drop(key)
            elif isinstance(inner, (MarkedDict, MarkedList)):
                _extract_reset_tags(inner, (*path, key), resets)
    elif isinstance(value, MarkedList):
        kept = MarkedList(value.mark)
        for index, inner in enumerate(value):
            if isinstance(inner, _ResetOrOverride):
                resets.append((*path, index))
                if inner.is_override:
                    kept.add(
                        _extract_reset_tags(inner.value, (*path, index), []), value.marks[index]
                    )
            else:
                kept.add(_extract_reset_tags(inner, (*path, index), resets), value.marks[index])
        value[:] = kept
        value.marks = kept.marks
    elif isinstance(value, _ResetOrOverride):
        return value.value if value.is_override else None
    return value


def _explain_yaml_error(problem: str, lines: list[str], mark: SourceMark) -> tuple[str, str]:
    """Return a plain message and hint for a YAML error; empty if the parser's own must do.

    Args:
        lines: The file.
        mark: Where it was noticed; the cause may be in the line above.
    """
    if "maximum nesting depth" in problem:  # libyaml reads ahead, and meets its own limit first
        return f"is nested more than {NESTING_DEPTH_MAX} levels deep", ""
    line, before = lines[mark[1] - 1] if mark[1] <= len(lines) else "", lines[max(mark[1] - 2, 0)]
    if line.lstrip().startswith("```"):
        return "is a Markdown fence, not YAML", "remove the lines with ```"
    if "\xa0" in line + before:
        return (
            "has a non-breaking space, which YAML does not treat as whitespace",
            "replace it with a normal space",
        )
    if any(text.lstrip(" ").startswith("\t") for text in (line, before)):
        return "is indented with a tab", "indent with spaces, not with tabs"
    position = mark[2] - 1
    if "cannot start any token" in problem and position < len(line):
        character = line[position]
        return f"has a value that begins with {character}, which YAML forbids", "put it in quotes"
    if problem.startswith("mapping values are not allowed"):
        if ": " in line[:position]:
            return "has a second colon in one line", "put the value in quotes"
        return "is indented below a line that has a value already", "indent it like its neighbours"
    if "expected key" in problem or "expected '-' indicator" in problem:
        return (
            "is not indented like the lines above",
            "align entries of the same level",
        )
    return "", ""


class _TreeBuilder:
    """Builds values from the events of one file."""

    def __init__(self, path: str, problems: ProblemCollector, budget: SizeBudget) -> None:
        self._path = path
        self._problems = problems
        self._budget = budget
        self.has_reset_tags = False  # whether a value is under `!reset` or `!override`
        self._anchors: dict[str, tuple[Any, int, int]] = {}  # value, size, height
        self._characters_by_anchor: dict[str, int] = {}  # characters of each anchor's value
        self._unfinished_anchors: set[str] = set()
        self.anchored_keys: set[str] = set()

    def parse_documents(self, content: bytes) -> list[Any]:
        try:
            parser = _Loader(content)
            self._next_event = parser.get_event
            return self._parse_stream()
        except yaml.reader.ReaderError as error:
            if error.encoding == "unicode":  # only the pure Python parser counts characters
                before = _split_lines(content, error.position)
            else:
                before = _split_lines(content[: error.position])
            mark = (self._path, len(before), len(before[-1]) + 1)
            hint = "save the file as UTF-8, without control characters"
            self._problems.add(mark, "", f"is not valid YAML: {error.reason}", hint)
        except yaml.MarkedYAMLError as error:
            # What is left open is looked for where it starts, anything else where it is noticed.
            is_open = "flow" in (error.context or "") or "quoted" in (error.context or "")
            marks = (error.problem_mark, error.context_mark)
            position = next(filter(None, reversed(marks) if is_open else marks), None)
            mark = (
                (self._path, position.line + 1, position.column + 1)
                if position
                else (self._path, 1, 1)
            )
            context = f" {error.context}" if error.context else ""
            cause, hint = _explain_yaml_error(error.problem or "", _split_lines(content), mark)
            message = cause or f"is not valid YAML: {error.problem}{context}"
            self._problems.add(mark, "", message, hint)
        raise LoadAborted

    def _parse_stream(self) -> list[Any]:
        roots: list[Any] = []
        while True:
            event = self._next_event()
            if isinstance(event, yaml.StreamEndEvent):
                return roots
            if isinstance(event, yaml.DocumentStartEvent):
                if len(roots) >= DOCUMENTS_PER_FILE_MAX:
                    raise self._report_fatal_error(
                        event, f"contains more than {DOCUMENTS_PER_FILE_MAX} documents"
                    )
                self._anchors.clear()
                roots.append(self._parse_value(self._next_event(), 0)[0])

    def _mark_of_event(self, event: Any) -> SourceMark:
        start = event.start_mark
        return (self._path, start.line + 1, start.column + 1)

    def _report_fatal_error(self, event: Any, message: str, hint: str = "") -> LoadAborted:
        self._problems.add(self._mark_of_event(event), "", message, hint)
        return LoadAborted()

    def _parse_value(self, event: Any, depth: int) -> tuple[Any, int, int]:
        """Return the value that starts with an event, its size in values and its height."""
        kind = type(event)
        if kind is yaml.AliasEvent:
            return self._resolve_alias(event, depth)
        before = self._budget.characters_used
        length = len(event.value) if kind is yaml.ScalarEvent else 0
        if not self._budget.try_spend(1, length):
            raise self._report_fatal_error(event, TOO_LARGE_MESSAGE, TOO_LARGE_HINT)
        if kind is yaml.ScalarEvent:
            built = (self._parse_scalar(event), 1, 0)
        else:
            if depth >= NESTING_DEPTH_MAX:
                raise self._report_fatal_error(
                    event, f"is nested more than {NESTING_DEPTH_MAX} levels deep"
                )
            if event.anchor:
                self._unfinished_anchors.add(event.anchor)
            is_map = kind is yaml.MappingStartEvent
            built = (
                self._parse_mapping(event, depth) if is_map else self._parse_sequence(event, depth)
            )
            self._unfinished_anchors.discard(event.anchor)
        if event.tag in ("!reset", "!override"):
            self.has_reset_tags = True
            built = (_ResetOrOverride(built[0], event.tag == "!override"), built[1], built[2])
        if event.anchor:
            self._anchors[event.anchor] = built
            self._characters_by_anchor[event.anchor] = self._budget.characters_used - before
        return built

    def _resolve_alias(self, event: Any, depth: int) -> tuple[Any, int, int]:
        name = event.anchor
        if name in self._unfinished_anchors:
            raise self._report_fatal_error(
                event, f"alias *{name} is inside the value that it refers to"
            )
        if name not in self._anchors:
            raise self._report_fatal_error(
                event, f"alias *{name} refers to an anchor that does not exist"
            )
        value, size, height = self._anchors[name]
        if not self._budget.try_spend(size, self._characters_by_anchor[name]):
            raise self._report_fatal_error(event, TOO_LARGE_MESSAGE, TOO_LARGE_HINT)
        if depth + height > NESTING_DEPTH_MAX:
            raise self._report_fatal_error(
                event, f"is nested more than {NESTING_DEPTH_MAX} levels deep"
            )
        if isinstance(value, _ResetOrOverride):
            return _ResetOrOverride(deep_copy(value.value), value.is_override), size, height
        return deep_copy(value), size, height

    def _parse_scalar(self, event: Any) -> Any:
        if "\0" in event.value:
            raise self._report_fatal_error(event, "contains a NUL byte")
        if event.implicit[0]:
            return parse_plain_scalar(event.value)
        if event.tag is None or event.implicit[1]:
            return event.value
        try:
            return parse_tagged_scalar(event.tag, event.value)
        except ValueError as error:
            raise self._report_fatal_error(event, str(error)) from None

    def _parse_sequence(self, event: Any, depth: int) -> tuple[Any, int, int]:
        result = MarkedList(self._mark_of_event(event))
        size, height = 1, 0
        while type(item := self._next_event()) is not yaml.SequenceEndEvent:
            value, inner_size, inner_height = self._parse_value(item, depth + 1)
            result.add(value, self._mark_of_event(item))
            size += inner_size
            height = max(height, inner_height)
        return result, size, height + 1

    def _parse_mapping(self, event: Any, depth: int) -> tuple[Any, int, int]:
        result = MarkedDict(self._mark_of_event(event))
        marks, key_marks, path = result.marks, result.key_marks, self._path
        merged: list[MarkedDict] = []
        seen: dict[str, int] = {}
        size, height = 1, 0
        while type(item := self._next_event()) is not yaml.MappingEndEvent:
            key = self._parse_key(item, seen)
            value_event, anchor_count = self._next_event(), len(self._anchors)
            value, inner_size, inner_height = self._parse_value(value_event, depth + 1)
            size += inner_size
            height = max(height, inner_height)
            if key is None:
                merged.extend(self._mappings_to_merge(value_event, value))
                continue
            result[key] = value
            if not depth and len(self._anchors) > anchor_count:
                self.anchored_keys.add(key)
            start = item.start_mark
            key_marks[key] = (path, start.line + 1, start.column + 1)
            start = value_event.start_mark
            marks[key] = (path, start.line + 1, start.column + 1)
        for source in merged:
            for key in source:
                if key not in result:
                    result.copy_entry(key, source)
        return result, size, height + 1

    def _parse_key(self, event: Any, seen: dict[str, int]) -> str | None:
        """Return a mapping's key; None for the merge key."""
        if type(event) is yaml.AliasEvent:
            text = self._resolve_alias(event, 0)[0]
            is_plain = False
        elif type(event) is yaml.ScalarEvent:
            text, is_plain = event.value, event.implicit[0]
        else:
            raise self._report_fatal_error(event, "a key must be a string, not a mapping or a list")
        if isinstance(text, str) and len(text) > KEY_LENGTH_MAX:
            message = f"a key has {len(text):,} characters; the limit is {KEY_LENGTH_MAX:,}"
            raise self._report_fatal_error(event, message)
        is_tagged = type(event) is yaml.ScalarEvent and event.tag
        value = self._parse_scalar(event) if is_plain or is_tagged else text
        if not isinstance(value, str):
            raise self._report_fatal_error(
                event, f"key {text!r} is not a string", f'write it as "{text}"'
            )
        line = event.start_mark.line + 1
        if text in seen:
            raise self._report_fatal_error(
                event, f"key {text!r} occurs twice, first in line {seen[text]}"
            )
        seen[text] = line
        if event.anchor and type(event) is yaml.ScalarEvent:
            self._anchors[event.anchor] = (text, 1, 0)
            self._characters_by_anchor[event.anchor] = len(text)
        return None if text == "<<" and (is_plain or event.tag == _MERGE_KEY_TAG) else text

    def _mappings_to_merge(self, event: Any, value: Any) -> list[MarkedDict]:
        candidates = value if isinstance(value, MarkedList) else [value]
        for candidate in candidates:
            if not isinstance(candidate, MarkedDict):
                raise self._report_fatal_error(
                    event, "<< can only merge a mapping or a list of mappings"
                )
        return list(candidates)
