"""Tables of docs/reference/x-dray.md: the keys that dray adds to Compose."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from dray.compose.changes.effects import TaskImpact
from dray.compose.schema.xdray_keys import (
    BACKUP_KEYS,
    PROJECT_KEYS,
    REPLICATION_KEYS,
    SERVICE_KEYS,
    KeySpec,
    XDrayValueKind,
)
from tests.tools.manual.compose import effects
from tests.tools.manual.markdown import table

_HEAD: Final = ("key", "value", "meaning")
_REPLACED: Final = "replaces the tasks"
_VALUE_TEXT_BY_KIND: Final = {
    XDrayValueKind.SIZE: "size, such as `10g`",
    XDrayValueKind.STRING_LIST: "list of strings",
    XDrayValueKind.LABELS: "mapping of strings",
    XDrayValueKind.MAPPING: "mapping",
    XDrayValueKind.FALSE_OR_MAPPING: "false or mapping",
    XDrayValueKind.STRING_OR_MAPPING: "string or mapping",
    XDrayValueKind.BOOLEAN_STRING_OR_MAPPING: "boolean, name or mapping",
    XDrayValueKind.STRING_OR_MAPPING_LIST: "list of names or mappings",
    XDrayValueKind.VARIABLES: "mapping or list",
}


def of_project() -> str:
    """Return the keys at the top of a file."""
    return _table(PROJECT_KEYS)


def of_service() -> str:
    """Return the keys of a service."""
    return _table(SERVICE_KEYS)


def of_backup() -> str:
    """Return the keys of `backup`; `after` has the same keys as `before`."""
    lines = (line for line in _lines("", BACKUP_KEYS) if not line[0].startswith("`after."))
    return table(_HEAD, lines)


def of_replication() -> str:
    """Return the keys of a replicated volume."""
    return table(_HEAD, _lines("", REPLICATION_KEYS))


def _table(words: tuple[KeySpec, ...]) -> str:
    """Return the keys, then what a change of each does to running tasks."""
    names: dict[str, list[str]] = defaultdict(list)
    for word in words:
        if effect := _on_change(word.name):
            names[effect].append(f"`{word.name}`")
    replacing = ", ".join(names.pop(_REPLACED, []))
    summary = f"Changing any of {replacing} replaces the tasks. " if replacing else ""
    summary += f"Tasks keep running when these {'other ' if replacing else ''}keys change:"
    rows = ((", ".join(group), effect) for effect, group in names.items())
    changes = table(("changed key", "what happens"), rows)
    return f"{table(_HEAD, _lines('', words))}\n{summary}\n\n{changes}"


def _lines(prefix: str, words: tuple[KeySpec, ...]) -> Iterator[tuple[str, ...]]:
    for word in words:
        path = f"{prefix}{word.name}"
        yield f"`{path}`", _takes(word), word.description
        if word.name != "anti_affinity":  # same keys as affinity
            item = "[]" if word.kind is XDrayValueKind.STRING_OR_MAPPING_LIST else ""
            yield from _lines(f"{path}{item}.", word.nested_keys)


def _on_change(word: str) -> str:
    """Return what a change of a word does to running tasks."""
    word = "canary" if word == "blue_green" else word
    name = f"x-dray.{word.removeprefix('anti_')}"
    for key, effect in effects().items():
        if key == name or key.startswith(f"{name}."):
            is_replaced = effect.consequence is TaskImpact.NEW_TASK
            return _REPLACED if is_replaced else effect.remark.replace("also for", "also affects")
    return ""


def _range(word: KeySpec) -> str:
    """Return the bounds of a number in decimal notation."""
    low, high = (f"{bound:,f}".rstrip("0").rstrip(".") for bound in (word.minimum, word.maximum))
    return low if low == high else f"{low} to {high}"


def _takes(word: KeySpec) -> str:
    needed = ", required" if word.required else ""
    match word.kind:
        case XDrayValueKind.BOOLEAN:
            return "boolean" + needed
        case XDrayValueKind.INTEGER | XDrayValueKind.NUMBER:
            return _range(word) + needed
        case XDrayValueKind.INTEGER_OR_MAPPING:
            return f"{_range(word)}, or mapping"
        case XDrayValueKind.CHOICE:
            return ", ".join(f"`{choice}`" for choice in word.choices) + needed
        case XDrayValueKind.CHOICE_OR_DURATION:
            return ", ".join(f"`{choice}`" for choice in word.choices) + " or a duration"
        case XDrayValueKind.STRING:
            return "string" + needed
        case XDrayValueKind.INTEGER_LIST:
            return f"list of integers, {_range(word)}"
        case XDrayValueKind.COMMAND:
            forms = "string, list or mapping" if word.nested_keys else "string or list"
            return forms + needed
        case _:
            return _VALUE_TEXT_BY_KIND[word.kind]
