"""Finds misspelled or misplaced `x-dray` and `x-ports`, which pass as other tools' extensions."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from dray.cluster.notices import NoticeKind
from dray.compose.parse.tree import MarkedDict, MarkedList
from dray.compose.types import KeyPath, Position, Problem, format_key_path
lazy from dray.compose.schema.support import find_key_support

_SECTIONS: Final = ("services", "volumes", "networks", "configs", "secrets")
# Users choose the keys of these mappings, and each has its effect whatever it is called.
_FREE_FORM_KEYS: Final = frozenset(
    {"annotations", "args", "driver_opts", "environment", "headers", "labels", "options"}
)
_OTHER_WORDS: Final = frozenset(
    {
        "ray",
        "xray",
        "gray",
        "tray",
        "day",
        "dry",
        "draw",
        "drag",
        "parts",
        "posts",
        "sorts",
        "sports",
    }
)


def suggest_extension(key: str, parent: KeyPath) -> str:
    """Return the key of dray that a key differs from by one typo at most, or nothing."""
    word = key.lower().removeprefix("x").lstrip("-_.").partition(".")[0]
    is_in_service = len(parent) >= 2 and parent[0] == "services"
    for name in ("dray", "ports") if is_in_service and key.startswith(("x", "X")) else ("dray",):
        if key != f"x-{name}" and word not in _OTHER_WORDS and _is_within_one_typo(word, name):
            return f"x-{name}"
    return ""


def find_near_misses(tree: MarkedDict, anchored_keys: Collection[str]) -> Iterator[Problem]:
    """Yield a warning for each such extension, unless it holds a YAML anchor at top level."""
    for path, mapping in _list_mappings(tree, ()):
        for key in mapping:
            if not key.startswith("x-") or (not path and key in anchored_keys):
                continue
            if hint := _suggest_fix(key, path):
                mark = mapping.key_mark(key)
                yield Problem(
                    Position(*mark) if mark else None,
                    format_key_path((*path, key)),
                    "has no effect",
                    hint,
                    NoticeKind.MISPLACED_EXTENSION,
                )


def _suggest_fix(key: str, parent: KeyPath) -> str:
    """Return how to make a key work; nothing if it does, or is not meant for dray."""
    suggestion = suggest_extension(key, parent)
    name, fixes = suggestion or key, [f"did you mean {suggestion!r}?"] if suggestion else []
    if name in ("x-dray", "x-ports") and not _is_read(name, parent):
        is_in_entry = len(parent) > 2 and _is_read(name, parent[:2])
        owner = format_key_path(parent[:2]) if is_in_entry else "a service"
        fixes.append(f"it belongs directly under {owner}")
    return " ".join(fixes)


def _is_read(name: str, parent: KeyPath) -> bool:
    """Return whether dray reads one of its extensions in a mapping."""
    row = find_key_support((*parent, name))
    return row is not None and row.path.endswith(name)


def _list_mappings(value: object, path: KeyPath) -> Iterator[tuple[KeyPath, MarkedDict]]:
    """Yield the mappings that may have extensions, but not those inside other tools' extensions."""
    if isinstance(value, MarkedList):
        for index, item in enumerate(value):
            yield from _list_mappings(item, (*path, index))
    elif isinstance(value, MarkedDict):
        is_section = len(path) == 1 and path[0] in _SECTIONS  # its keys are names
        if not is_section:
            yield path, value
        for key, child in value.items():
            is_foreign = key.startswith("x-") and key != "x-dray"
            if is_section or not (is_foreign or key in _FREE_FORM_KEYS):
                yield from _list_mappings(child, (*path, key))


def _is_within_one_typo(word: str, name: str) -> bool:
    """Return whether at most one letter is wrong, missing, added or swapped with the next."""
    while word and word[:1] == name[:1]:
        word, name = word[1:], name[1:]
    return word[1:] in (name, name[1:]) or word in (name[1:], name[1::-1] + name[2:])
