"""Tells a service without a stack as it was sent, where dray stores only what it means.

Swarm returns the very texts that it got, and no field that was left out. Terraform and Ansible take
any other answer for a change, at every run. So what was sent in another way than it would be told
is noted in a label of the service. A note applies only while the service still means the same.
"""

from __future__ import annotations

import copy
import json
import posixpath
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from dray.cli.docker_api.core.requests import parsed, part, parts, text, texts
from dray.cli.docker_api.core.values import Json

__all__ = ["SPELLING_LABEL", "as_sent", "note_of"]

SPELLING_LABEL: Final = "docker-api.dray.spelling"
_POLICY: Final = {
    "Parallelism": 1,
    "Delay": 0,
    "FailureAction": "pause",
    "Monitor": 5_000_000_000,
    "MaxFailureRatio": 0,
    "Order": "stop-first",
}
_DEFAULTS: Final[Mapping[str, Any]] = {
    "UpdateConfig": _POLICY,
    "RollbackConfig": _POLICY,
    "TaskTemplate.RestartPolicy.Window": 0,
    "TaskTemplate.Resources.Limits": {},
    "TaskTemplate.Resources.Reservations": {},
    "TaskTemplate.ContainerSpec.Privileges": {
        "CredentialSpec": None,
        "SELinuxContext": None,
        "NoNewPrivileges": False,
    },
}
"""What is told only if it was sent, or is another value."""
_MEANING: Final[Mapping[str, Callable[[str], str]]] = {
    "Constraints": lambda each: "".join(each.split()).lower(),
    "Configs": lambda each: posixpath.join("/", each),
    "Secrets": lambda each: posixpath.join("/run/secrets", each),
}
"""By kind of text: what is the same for two that are spelled in other ways."""


def note_of(sent: Json, told: Json) -> str:
    """Return the value of the label; empty: none is needed.

    Args:
        sent: The `ServiceSpec` of the request.
        told: The same as dray tells it, with all defaults.
    """
    note = {
        kind: sorted(set(_texts(sent, kind)).difference(_texts(told, kind))) for kind in _MEANING
    }
    note["defaults"] = [path for path in _at_default(told) if _value(sent, path) is not None]
    kept = {kind: found for kind, found in note.items() if found}
    return json.dumps(kept, ensure_ascii=False) if kept else ""


def as_sent(told: Json, label: str, *, with_defaults: bool) -> Json:
    """Return a `ServiceSpec` as it was sent.

    Args:
        told: As dray tells it, with all defaults.
        label: What `note_of` returned.
        with_defaults: Keep those that were not sent.
    """
    note, found = _read(label), copy.deepcopy(told)
    for path in () if with_defaults else _at_default(told):
        if path not in note.get("defaults", ()):
            folder, _, last = path.rpartition(".")
            del (_value(found, folder) if folder else found)[last]
    sent = {(kind, _MEANING[kind](each)): each for kind in _MEANING for each in note.get(kind, ())}

    def spelled(kind: str, own: str) -> str:
        return sent.get((kind, _MEANING[kind](own)), own)

    task = found["TaskTemplate"]
    if constraints := task.get("Placement", {}).get("Constraints"):
        constraints[:] = [spelled("Constraints", each) for each in constraints]
    for kind in ("Configs", "Secrets"):
        for each in task["ContainerSpec"].get(kind, ()):
            each["File"]["Name"] = spelled(kind, each["File"]["Name"])
    return found


def _texts(spec: Json, kind: str) -> Iterator[str]:
    task = part(spec, "TaskTemplate")
    if kind == "Constraints":
        yield from texts(part(task, "Placement"), kind)
    else:
        for each in parts(part(task, "ContainerSpec"), kind):
            yield text(part(each, "File"), "Name")


def _at_default(told: Json) -> list[str]:
    return [path for path, default in _DEFAULTS.items() if _value(told, path) == default]


def _value(spec: Json, path: str) -> Any:
    found: Any = spec
    for name in path.split("."):
        found = found.get(name) if isinstance(found, dict) else None
    return found


def _read(label: str) -> dict[str, list[str]]:
    """Return a note; an empty one if somebody has written something else into the label."""
    try:
        note = parsed(label)
    except ValueError:
        return {}
    return {
        kind: [each for each in found if isinstance(each, str)]
        for kind, found in (note.items() if isinstance(note, dict) else ())
        if isinstance(found, list)
    }
