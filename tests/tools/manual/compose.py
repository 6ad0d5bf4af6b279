"""Tables of docs/reference/compose.md: what dray does with each key of a Compose file."""

from __future__ import annotations

import dataclasses
import types
import typing
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from dray.compose.changes.diff import compose_path_of
from dray.compose.changes.effects import ChangeRule as Effect
from dray.compose.changes.effects import TaskImpact, find_change_rule
from dray.compose.schema.support import KEY_SUPPORT_TABLE, VALUE_SUPPORT_TABLE
from dray.compose.schema.value_types import KeySupport, SupportStatus
from dray.model import ProjectSpec
from tests.differential.scenario import load_differences
from tests.tools.manual.markdown import merge_rows, table

_SECTIONS: Final = {
    "File": "",
    "Services": "services.*.",
    "Networks": "networks.*.",
    "Volumes": "volumes.*.",
    "Configs": "configs.*.",
    "Secrets": "secrets.*.",
}
# Rows that files do not have in these words: as the official tool prints them, or by a name.
_UNLISTED: Final = (".Path", ".Rate", ".Weight", ".default", "secrets.*.content", "*", "[]")
# What only the API and `dray restart` can change, and what another row of the same key covers.
_NOT_IN_FILES: Final = (
    "services.mode.parallel_max",
    "services.task.force",
    "services.placement.platforms",
    "services.ports.takes_over",
    "secrets.stored_key",
    "volumes.has_explicit_single_copy",
    "volumes.has_explicit_interval",
)
_OF_FILE: Final = ("include", "jobs", "models", "name", "version")
_OF_PROJECT: Final = {"name": "name"}
_OF_RESOURCE: Final = {
    "ipam_driver": "ipam.driver",
    "ipam_pools": "ipam.config",
    "shared_with": "x-dray.shared_with",
    "copies": "x-dray.copies",
    "replication_interval_s": "x-dray.every",
}


def keys() -> str:
    """Return how each key is treated, in a section for each part of a file."""
    parts = []
    for title, prefix in _SECTIONS.items():
        lines = list(_key_lines(prefix))
        plain = [line for line in lines if line[1:] == ("works", "")]
        others = merge_rows(line for line in lines if line not in plain)
        parts += [
            f"### {title}\n",
            f"These work: {', '.join(line[0] for line in plain)}.\n",
            table(("key", "support", "notes"), others),
        ]
    return "\n".join(parts)


def values() -> str:
    """Return the values that are treated in another way than their key."""
    return table(("key", "value", "support", "notes"), merge_rows(_value_lines()))


def changes() -> str:
    """Return the keys whose change replaces no task."""
    return table(("changed key", "what happens"), _change_lines())


def treatment(row: KeySupport) -> tuple[str, str]:
    """Return what becomes of a key, in a word, and what else there is to say."""
    if row.status is SupportStatus.IGNORED:
        return "no effect", row.reason
    if row.status is SupportStatus.UNSUPPORTED:
        return "refused", f"{row.reason}; {row.alternative}"
    return "works", row.reason


def _key_lines(prefix: str) -> Iterator[tuple[str, ...]]:
    """Yield the keys of a section, without those that are treated as the key around them."""
    shown: dict[str, tuple[str, str]] = {}
    for row in sorted(KEY_SUPPORT_TABLE, key=lambda row: row.path):
        key = row.path.removeprefix(prefix)
        is_here = row.path.startswith(prefix) if prefix else row.path.split(".")[0] in _OF_FILE
        if not is_here or "x-dray" in key or row.path.endswith(_UNLISTED):
            continue
        around = next((shown[each] for each in _around(key) if each in shown), None)
        here = shown[key] = treatment(row)
        if around is None or (around[0] == "works" and here not in (around, ("works", ""))):
            yield f"`{key}`", *here


def _around(key: str) -> Iterator[str]:
    """Yield the keys that a key is part of, the nearest first."""
    while "." in key:
        key = key.rpartition(".")[0].removesuffix(".*").removesuffix("[]")
        yield key


def _value_lines() -> Iterator[tuple[str, ...]]:
    for row in VALUE_SUPPORT_TABLE:
        path = f"{row.path}.{row.key}" if row.key else row.path
        values = ", ".join(f"`{value}`" for value in row.values)
        yield f"`{path.removeprefix('services.*.')}`", values, *treatment(row.support)


# ---- changes


def model_fields(of: type = ProjectSpec, below: str = "") -> Iterator[str]:
    """Yield the path of every field that holds a value: `services.task.container.hostname`."""
    hints = typing.get_type_hints(of)
    for field in dataclasses.fields(of):
        path = f"{below}.{field.name}".lstrip(".")
        inner = _values_of(hints[field.name])
        if inner is None:
            yield path
        else:
            yield from model_fields(inner, path)


def _values_of(hint: Any) -> type | None:
    """Return the class of the model that a field holds one or several of; None: plain values."""
    if dataclasses.is_dataclass(hint):
        return typing.cast("type", hint)
    if typing.get_origin(hint) in (tuple, types.UnionType):
        found = (_values_of(each) for each in typing.get_args(hint) if each is not Ellipsis)
        return next((each for each in found if each is not None), None)
    return None


def effects() -> dict[str, Effect]:
    """Return what a change does, by the key as a file has it."""
    found = {}
    for path in model_fields():
        if path not in _NOT_IN_FILES:
            found[_key(path)] = find_change_rule(path)
    return found


def _key(path: str) -> str:
    section, _, field = path.partition(".")
    if not field:
        return _OF_PROJECT.get(path, f"x-dray.{path}")
    if section == "backups":
        return "volumes.*.x-dray.backup"
    if field == ("name" if section == "services" else "key"):
        return f"{section}.*"
    if section == "services":
        return compose_path_of(field)
    first, dot, rest = field.partition(".")
    return f"{section}.*.{_OF_RESOURCE.get(first, first)}{dot}{rest}"


def _change_lines() -> Iterator[tuple[str, str]]:
    """Yield the keys whose change replaces no task, by what it does."""
    all_effects = effects()
    keys: dict[str, list[str]] = defaultdict(list)
    for key, effect in all_effects.items():
        if "x-dray" in key or effect.consequence in (TaskImpact.NEW_TASK, TaskImpact.REFUSED):
            continue
        if key.startswith("volumes.*.local"):  # a field of the model, which no file can set
            continue
        shortest = key
        for above in _around(key):
            below = {each for name, each in all_effects.items() if name.startswith(f"{above}.")}
            if below == {effect}:
                shortest = above
        if shortest not in keys[effect.remark]:
            keys[effect.remark].append(shortest)
    for remark, names in keys.items():
        yield ", ".join(f"`{name}`" for name in names), remark


def list_differences(scope: str) -> str:
    """Return the deliberate differences from `docker compose` of one scope."""
    entries = (entry for entry in load_differences().values() if entry.scope == scope)
    rows = ((entry.compose, entry.dray, entry.reason) for entry in entries)
    return table(("Compose", "dray", "why"), rows)
