"""Reproduces a stackless service's spec as the client sent it, although dray normalizes it.

Swarm returns the exact strings that it received and omits fields that were not sent. Terraform and
Ansible treat any other response as a change, on every run. So the differences from dray's
normalized form are recorded in a service label. A recorded spelling applies only while it still
means the same as the stored value.
"""

from __future__ import annotations

import copy
import json
import posixpath
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from dray.docker_api.core.values import (
    Json,
    get_object,
    get_objects,
    get_string,
    get_strings,
    parse_json,
)

ORIGINAL_FORMAT_LABEL: Final = "docker-api.dray.spelling"
_DEFAULT_UPDATE_CONFIG: Final = {
    "Parallelism": 1,
    "Delay": 0,
    "FailureAction": "pause",
    "Monitor": 5_000_000_000,
    "MaxFailureRatio": 0,
    "Order": "stop-first",
}
_DEFAULTS_BY_PATH: Final[Mapping[str, Any]] = {
    "UpdateConfig": _DEFAULT_UPDATE_CONFIG,
    "RollbackConfig": _DEFAULT_UPDATE_CONFIG,
    "TaskTemplate.RestartPolicy.Window": 0,
    "TaskTemplate.Resources.Limits": {},
    "TaskTemplate.Resources.Reservations": {},
    "TaskTemplate.ContainerSpec.Privileges": {
        "CredentialSpec": None,
        "SELinuxContext": None,
        "NoNewPrivileges": False,
    },
}
"""Defaults that are returned only if the client sent them."""
_STRING_NORMALIZERS: Final[Mapping[str, Callable[[str], str]]] = {
    "Constraints": lambda constraint: "".join(constraint.split()).lower(),
    "Configs": lambda path: posixpath.join("/", path),
    "Secrets": lambda path: posixpath.join("/run/secrets", path),
}
"""For each kind of string, a function that maps equivalent spellings to the same value."""


def record_original_format(sent: Json, told: Json) -> str:
    """Return the value of the spelling label; empty if none is needed.

    Args:
        sent: The request's `ServiceSpec`.
        told: dray's normalized form of it, with all defaults.
    """
    note = {
        kind: sorted(
            set(_iter_normalizable_strings(sent, kind)).difference(
                _iter_normalizable_strings(told, kind)
            )
        )
        for kind in _STRING_NORMALIZERS
    }
    note["defaults"] = [
        path
        for path in _find_paths_with_default_value(told)
        if _get_value_at_path(sent, path) is not None
    ]
    kept = {kind: values for kind, values in note.items() if values}
    return json.dumps(kept, ensure_ascii=False) if kept else ""


def restore_original_format(told: Json, label: str, *, with_defaults: bool) -> Json:
    """Return a `ServiceSpec` as the client sent it.

    Args:
        told: dray's normalized form, with all defaults.
        label: The result of `record_original_format`.
        with_defaults: Keep the defaults that were not sent.
    """
    note, restored = _parse_format_label(label), copy.deepcopy(told)
    for path in () if with_defaults else _find_paths_with_default_value(told):
        if path not in note.get("defaults", ()):
            parent, _, last = path.rpartition(".")
            del (_get_value_at_path(restored, parent) if parent else restored)[last]
    sent = {
        (kind, _STRING_NORMALIZERS[kind](spelling)): spelling
        for kind in _STRING_NORMALIZERS
        for spelling in note.get(kind, ())
    }

    def spelled(kind: str, own: str) -> str:
        return sent.get((kind, _STRING_NORMALIZERS[kind](own)), own)

    task = restored["TaskTemplate"]
    if constraints := task.get("Placement", {}).get("Constraints"):
        constraints[:] = [spelled("Constraints", constraint) for constraint in constraints]
    for kind in ("Configs", "Secrets"):
        for reference in task["ContainerSpec"].get(kind, ()):
            reference["File"]["Name"] = spelled(kind, reference["File"]["Name"])
    return restored


def _iter_normalizable_strings(spec: Json, kind: str) -> Iterator[str]:
    task = get_object(spec, "TaskTemplate")
    if kind == "Constraints":
        yield from get_strings(get_object(task, "Placement"), kind)
    else:
        for reference in get_objects(get_object(task, "ContainerSpec"), kind):
            yield get_string(get_object(reference, "File"), "Name")


def _find_paths_with_default_value(spec: Json) -> list[str]:
    return [
        path
        for path, default in _DEFAULTS_BY_PATH.items()
        if _get_value_at_path(spec, path) == default
    ]


def _get_value_at_path(spec: Json, path: str) -> Any:
    value: Any = spec
    for name in path.split("."):
        value = value.get(name) if isinstance(value, dict) else None
    return value


def _parse_format_label(label: str) -> dict[str, list[str]]:
    """Parse the spelling label, ignoring anything malformed in it."""
    try:
        note = parse_json(label)
    except ValueError:
        return {}
    return {
        kind: [value for value in values if isinstance(value, str)]
        for kind, values in (note.items() if isinstance(note, dict) else ())
        if isinstance(values, list)
    }
