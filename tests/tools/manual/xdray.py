"""Tables of docs/reference/x-dray.md: the keys that dray adds to Compose."""

from __future__ import annotations

from collections.abc import Iterator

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


def of_project() -> str:
    """Return the keys at the top of a file."""
    return _table(PROJECT_KEYS)


def of_service() -> str:
    """Return the keys of a service."""
    return _table(SERVICE_KEYS)


def of_backup() -> str:
    """Return the keys of `backup`; `after` has the same keys as `before`."""
    lines = (line[:3] for line in _lines("", BACKUP_KEYS) if not line[0].startswith("`after."))
    return table(("key", "value", "meaning"), lines)


def of_replication() -> str:
    """Return the keys of a replicated volume."""
    return table(("key", "value", "meaning"), (line[:3] for line in _lines("", REPLICATION_KEYS)))


def _table(words: tuple[KeySpec, ...]) -> str:
    return table(("key", "value", "meaning", "on a change, running tasks"), _lines("", words))


def _lines(prefix: str, words: tuple[KeySpec, ...]) -> Iterator[tuple[str, ...]]:
    for word in words:
        path = f"{prefix}{word.name}"
        yield f"`{path}`", _takes(word), word.description, "" if prefix else _on_change(word.name)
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
            return "are replaced" if is_replaced else f"keep running; {effect.remark}"
    return ""


def _range(word: KeySpec) -> str:
    """Return the bounds of a number in decimal notation."""
    low, high = (f"{bound:,f}".rstrip("0").rstrip(".") for bound in (word.minimum, word.maximum))
    return low if low == high else f"{low} to {high}"


def _takes(word: KeySpec) -> str:
    needed = ", required" if word.required else ""
    match word.kind:
        case XDrayValueKind.BOOLEAN:
            return "true or false" + needed
        case XDrayValueKind.INTEGER | XDrayValueKind.NUMBER:
            return _range(word) + needed
        case XDrayValueKind.CHOICE:
            return " or ".join(f"`{choice}`" for choice in word.choices) + needed
        case XDrayValueKind.CHOICE_OR_DURATION:
            return ", ".join(f"`{choice}`" for choice in word.choices) + " or a duration"
        case XDrayValueKind.STRING:
            return "a string" + needed
        case XDrayValueKind.SIZE:
            return "a size, such as `10g`"
        case XDrayValueKind.STRING_LIST:
            return "a list of strings"
        case XDrayValueKind.INTEGER_LIST:
            return f"a list of integers, {_range(word)}"
        case XDrayValueKind.LABELS:
            return "a mapping of strings"
        case XDrayValueKind.MAPPING:
            return "a mapping"
        case XDrayValueKind.FALSE_OR_MAPPING:
            return "false or a mapping"
        case XDrayValueKind.STRING_OR_MAPPING:
            return "a string or a mapping"
        case XDrayValueKind.BOOLEAN_STRING_OR_MAPPING:
            return "true, false, a name or a mapping"
        case XDrayValueKind.STRING_OR_MAPPING_LIST:
            return "a list of names or mappings"
        case XDrayValueKind.COMMAND:
            forms = "a string, a list or a mapping" if word.nested_keys else "a string or a list"
            return forms + needed
        case XDrayValueKind.VARIABLES:
            return "a mapping or a list"
