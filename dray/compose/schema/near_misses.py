"""Finds misspellings of `x-dray` and `x-ports`, which would pass as other tools' extensions."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from dray.compose.parse.tree import MarkedDict
from dray.compose.types import KeyPath, Position, Problem, format_key_path

_SECTIONS: Final = ("services", "volumes", "networks", "configs", "secrets")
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
    is_service = len(parent) == 2 and parent[0] == "services"
    for name in ("dray", "ports") if is_service and key.startswith(("x", "X")) else ("dray",):
        if key != f"x-{name}" and word not in _OTHER_WORDS and _is_within_one_typo(word, name):
            return f"x-{name}"
    return ""


def find_near_misses(tree: MarkedDict, anchored_keys: Collection[str]) -> Iterator[Problem]:
    """Yield a warning for each misspelled extension, unless it holds a YAML anchor at top level."""
    for path, mapping in _list_extension_owners(tree):
        for key in mapping:
            if not key.startswith("x-") or (not path and key in anchored_keys):
                continue
            if suggestion := suggest_extension(key, path):
                mark = mapping.key_mark(key)
                yield Problem(
                    Position(*mark) if mark else None,
                    format_key_path((*path, key)),
                    "has no effect",
                    f"did you mean {suggestion!r}?",
                )


def _list_extension_owners(tree: MarkedDict) -> Iterator[tuple[KeyPath, MarkedDict]]:
    yield (), tree
    for section in _SECTIONS:
        for name, entry in (tree.get(section) or {}).items():
            if isinstance(entry, MarkedDict):
                yield (section, name), entry
                if isinstance(entry.get("deploy"), MarkedDict):
                    yield (section, name, "deploy"), entry["deploy"]


def _is_within_one_typo(word: str, name: str) -> bool:
    """Return whether at most one letter is wrong, missing, added or swapped with the next."""
    while word and word[:1] == name[:1]:
        word, name = word[1:], name[1:]
    return word[1:] in (name, name[1:]) or word in (name[1:], name[1::-1] + name[2:])
