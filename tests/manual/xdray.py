"""Tables of docs/reference/x-dray.md: the keys that dray adds to Compose."""

from __future__ import annotations

from collections.abc import Iterator

from dray.compose.changes.effects import Consequence
from dray.compose.schema.xdray_keys import PROJECT_WORDS, SERVICE_WORDS, Kind, Word
from dray.compose.treatment.lookup import AVAILABLE, Executor
from tests.manual.compose import effects
from tests.manual.markdown import table


def of_project() -> str:
    """Return the keys at the top of a file."""
    return _table(PROJECT_WORDS)


def of_service() -> str:
    """Return the keys of a service."""
    return _table(SERVICE_WORDS)


def _table(words: tuple[Word, ...]) -> str:
    return table(("key", "takes", "meaning", "on a change, running tasks"), _lines("", words, None))


def _lines(
    prefix: str, words: tuple[Word, ...], around: Executor | None
) -> Iterator[tuple[str, ...]]:
    for word in words:
        executor = word.executor or around
        path = f"{prefix}{word.name}"
        is_built = executor in AVAILABLE
        on_change = _on_change(word.name) if is_built and not prefix else ""
        yield (
            f"`{path}`",
            _takes(word),
            f"{'' if is_built else '*Refused.* '}{word.means}",
            on_change,
        )
        if word.name != "anti_affinity":  # as affinity
            item = "[]" if word.kind is Kind.RULES else ""
            yield from _lines(f"{path}{item}.", word.words, executor)


def _on_change(word: str) -> str:
    """Return what a change of a word does to running tasks."""
    word = "canary" if word == "blue_green" else word
    name = f"x-dray.{word.removeprefix('anti_')}"
    for key, effect in effects().items():
        if key == name or key.startswith(f"{name}."):
            is_replaced = effect.consequence is Consequence.NEW_TASK
            return "are replaced" if is_replaced else f"go on; {effect.remark}"
    return ""


def _takes(word: Word) -> str:
    needed = ", required" if word.required else ""
    match word.kind:
        case Kind.FLAG:
            return "true or false" + needed
        case Kind.WHOLE | Kind.NUMBER:
            span = f"{word.low}" if word.low == word.high else f"{word.low} to {word.high}"
            return span + needed
        case Kind.CHOICE:
            return " or ".join(f"`{choice}`" for choice in word.choices) + needed
        case Kind.TEXT:
            return "text" + needed
        case Kind.SIZE:
            return "a size, such as `10g`"
        case Kind.TEXTS:
            return "a list of texts"
        case Kind.WHOLES:
            return f"a list of numbers, {word.low} to {word.high}"
        case Kind.LABELS:
            return "a map of texts"
        case Kind.MAPPING:
            return "a mapping"
        case Kind.TEXT_OR_MAPPING:
            return "text or a mapping"
        case Kind.RULES:
            return "a list of names or mappings"
