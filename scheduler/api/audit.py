"""Extracts what a call concerns, and which task makes it, for the audit log."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from google.protobuf.message import Message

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
    "sha256": ("bundle.sha256",),
    "account": ("user", "user.name"),
}
_LIST_PATH_BY_FIELD: Final = {
    "service": "query.services",
    "volume": "removal.volumes",
    "image": "removal.images",
    "projects": "user.projects",
    "allowed": "user.allowed",
}
# What else a call changes, by path. Only fields that cannot hold a credential: no URL, no token id.
_DETAIL_PATHS: Final = frozenset(
    """
    write.dry_run force replace name target.name services scales run to_revision remove_volumes
    remove_absent_services force_replace is_paused spec.branch duration_s hosts
    availability labels labels_removed taints taints_removed protect_labels unprotect_labels
    failover_delay_s zone_failover_delay_s ipv6 is_off rotate_key plain_zones settings
    version rollback kind ttl_s uses_max user.quota oidc.repository removal.build_cache
    user.default_limits user.max_limits
    source_project source_volume source_node selection discards_old_data snapshot_id is_recovery
    """.split()  # noqa: SIM905 - a list would take a line for each
)
_DETAIL_PARENTS: Final = frozenset(path.partition(".")[0] for path in _DETAIL_PATHS if "." in path)
_DETAIL_ITEMS_MAX: Final = 32  # of one list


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
    fields["details"] = " ".join(_list_details(request))
    return {name: text[:_VALUE_CHARS_MAX] for name, text in fields.items() if text}


def _list_details(message: Any, prefix: str = "") -> Iterator[str]:
    """Yield `name=value` for the fields of `_DETAIL_PATHS` that are set."""
    for field, value in message.ListFields():
        path = prefix + field.name
        if path in _DETAIL_PATHS:
            yield f"{field.name}={_format_value(field, value)}"
        elif path in _DETAIL_PARENTS and isinstance(value, Message):
            yield from _list_details(value, f"{path}.")


def _format_value(field: Any, value: Any) -> str:
    if isinstance(value, Message):
        return (
            "(" + " ".join(f"{f.name}={_format_value(f, v)}" for f, v in value.ListFields()) + ")"
        )
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return ",".join(_format_value(field, item) for item in islice(value, _DETAIL_ITEMS_MAX))
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return str(field.enum_type.values_by_number[value].name).lower()
    return str(value)[:_VALUE_CHARS_MAX]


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
