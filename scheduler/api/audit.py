"""Extracts what a call concerns, and which task makes it, for the audit log."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from dray.model import SlotKey
from dray.names import ID_BYTES, TaskId, id_text
from dray.views import Role

__all__ = ["extract_request_fields", "extract_task_fields"]

_VALUE_CHARS_MAX: Final = 256  # requests are logged before they are validated
_ROLE_NAMES: Final = {role.value: role.name.lower() for role in Role}
_TARGETS: Final = ("start.target", "options.target", "target.target")
_PATHS_BY_FIELD: Final = {
    "service": ("service", *(f"{target}.service" for target in _TARGETS)),
    "node": ("node", "node_name", "options.volume.node"),
    "volume": ("volume", "options.volume.name"),
    "image": ("image.reference",),
    "account": ("user", "user.name"),
}
_LIST_PATH_BY_FIELD: Final = {
    "service": "query.services",
    "volume": "removal.volumes",
    "image": "removal.images",
    "projects": "user.projects",
    "allowed": "user.allowed",
}


def extract_request_fields(request: Any, project: str) -> dict[str, str]:
    """Return the names in a request. Commands and paths are omitted: they can contain secrets."""
    fields = {"project": project}
    for name, path in _LIST_PATH_BY_FIELD.items():
        fields[name] = ",".join(islice(_read_path(request, path) or (), _VALUE_CHARS_MAX))
    fields["role"] = _ROLE_NAMES.get(_read_path(request, "user.role"), "")
    for name, paths in _PATHS_BY_FIELD.items():
        for path in paths:
            if isinstance(text := _read_path(request, path), str) and text:
                fields[name] = text
    return {name: text[:_VALUE_CHARS_MAX] for name, text in fields.items() if text}


def extract_task_fields(
    request: Any, find_slot: Callable[[TaskId], SlotKey | None], *, is_from_task: bool
) -> dict[str, str]:
    """Resolve a request's task ids: that of its target, and that of the calling task."""
    fields: dict[str, str] = {}
    for target in _TARGETS:
        raw_id = _read_path(request, f"{target}.task_id") or b""
        if len(raw_id) == ID_BYTES and (slot := find_slot(TaskId(id_text(raw_id)))):
            fields.update(project=slot.project, service=slot.service)
    if is_from_task:
        task_id = fields["task_id"] = TaskId(id_text(request.header.for_task))
        if slot := find_slot(task_id):
            fields["task"] = f"{slot.project}/{slot.service}.{slot.slot}"
    return fields


def _read_path(message: Any, path: str) -> Any:
    for name in path.split("."):
        message = getattr(message, name, None)
    return message
