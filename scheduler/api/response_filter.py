"""Removes from each response what its caller may not see.

The scheduler that authenticated the caller does this last, so it also covers responses from the
leader, later pages of a list, and the stored response of a repeated write. The rules are by message
type, and so hold for every RPC that returns that type.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from google.protobuf.message import Message

from dray.errors import DrayError
from dray.images import full_name
from dray.model import EventKind
from dray.scheduler.access.core.permissions import Caller, sees_only_own_projects
from dray.scheduler.access.core.visibility import TenantScope
from dray.scheduler.api.confidential import hide_values
from dray.scheduler.application.rpc import AuthorizedCall, Rpc
from dray.scheduler.store.core.snapshot import Snapshot

_EVENT_KIND_BY_NUMBER: Final = {kind.value: kind for kind in EventKind}
# The project of each type of list item that belongs to one.
_PROJECT_BY_TYPE: Final[Mapping[str, Callable[[Any], str]]] = {
    "Project": lambda project: project.name,
    "Service": lambda service: service.record.project,
    "Task": lambda task: task.slot.project,
    "Problem": lambda problem: problem.project,
    "Job": lambda job: job.project,
    "Sync": lambda sync: sync.project,
    "Orphan": lambda orphan: orphan.slot.project,
    "PlannedAction": lambda action: action.slot.project,
    "PendingExplanation": lambda pending: pending.slots[0].project if pending.slots else "",
    "RouteStatus": lambda route: route.service.project,
    "StoredSecret": lambda secret: secret.project,
    "StoredVolume": lambda volume: volume.project,
    "ProtectedVolume": lambda volume: volume.project,
    "ReplicatedVolume": lambda volume: volume.project,
    "DnsEndpoint": lambda entry: entry.endpoint.slot.project,
}
# Fields for the cluster's operators, which can mention any project.
_OPERATOR_FIELDS_BY_TYPE: Final[Mapping[str, tuple[str, ...]]] = {
    "BackupTarget": ("spec", "volume_count", "cluster_backups", "problem"),
    "StorageAnswer": ("build_cache_bytes",),
    "StoredImage": ("containers", "shared_bytes"),
}
_HIDDEN_FAULT_MESSAGE: Final = "an operator of the cluster can see the details"
# Text fields in which dray explains something, and may name another project's service.
_DIAGNOSTIC_FIELDS: Final = frozenset(
    {
        "activity",
        "blocked_reason",
        "cause",
        "effect",
        "fix",
        "headline",
        "logged_reasons",
        "message",
        "mounted_by",
        "operation",
        "problem",
        "problems",
        "progress_lines",
        "reason",
        "reasons",
        "smallest_change",
        "stopped_users",
        "summary",
        "users",
        "warnings",
    }
)
# The tenant's own data, which stays unchanged.
_VERBATIM_TYPES: Final = frozenset({"IngressRoute", "LogLine", "ProjectSpec", "ServiceRecord"})


def filter_response(rpc: Rpc, response: Any, call: AuthorizedCall, snapshot: Snapshot) -> None:
    """Edit a response in place, so that it has only what the caller may see.

    Raises:
        DrayError: The caller may see none of it.
    """
    hide_values(response, call)
    user = call.caller.user
    if user is None or not sees_only_own_projects(user):
        return
    scope = TenantScope(user, snapshot)
    if rpc.check_tenant is not None:
        rpc.check_tenant(response, scope)
    for name in rpc.operator_fields:
        response.ClearField(name)
    _filter_message(response, scope)


@contextlib.contextmanager
def filter_errors(caller: Caller, get_snapshot: Callable[[], Snapshot]) -> Iterator[None]:
    """Remove other projects' services, such as the holder of a port, from a tenant's errors."""
    try:
        yield
    except DrayError as error:
        if caller.user is not None and sees_only_own_projects(caller.user):
            with contextlib.suppress(DrayError):  # while the mirror resyncs, keep the call's error
                scope = TenantScope(caller.user, get_snapshot())
                error.message = scope.hide_service_names(error.message)
                if scope.hide_service_names(error.hint) != error.hint:
                    error.hint = ""  # a command that the tenant may not run
        raise


def _filter_message(message: Any, scope: TenantScope) -> None:
    type_name = message.DESCRIPTOR.name
    if type_name in _VERBATIM_TYPES:
        return
    if type_name == "StorageAnswer" and scope.hides_images:
        _hide_image_names(message.images, scope)
    elif type_name == "Fault":
        message.message = _HIDDEN_FAULT_MESSAGE
        message.ClearField("unpublished")
    for name in _OPERATOR_FIELDS_BY_TYPE.get(type_name, ()):
        message.ClearField(name)
    for field, value in message.ListFields():
        if isinstance(value, Message):
            _filter_message(value, scope)
        elif field.message_type is not None:
            _filter_list(value, scope)
        elif field.name in _DIAGNOSTIC_FIELDS and field.type == field.TYPE_STRING:
            if isinstance(value, str):
                setattr(message, field.name, scope.hide_service_names(value))
            else:
                value[:] = [scope.hide_service_names(text) for text in value]


def _filter_list(items: Any, scope: TenantScope) -> None:
    for index in reversed(range(len(items))):
        if _is_visible(items[index], scope):
            _filter_message(items[index], scope)
        else:
            del items[index]


def _is_visible(item: Any, scope: TenantScope) -> bool:
    match item.DESCRIPTOR.name:
        case "ObjectChange":
            field = item.WhichOneof("object")  # None: a kind that only a newer leader knows
            return field is not None and _is_visible(getattr(item, field), scope)
        case "Event":
            kind = _EVENT_KIND_BY_NUMBER.get(item.kind)
            return kind is not None and scope.has_event(kind, item.subject)
        case "Risk" | "ProjectNodes" | "MetricHistory" | "Mark":  # those of nodes concern everyone
            return not item.project or scope.has_project(item.project)
        case "CertificateStatus":
            return item.host in scope.hosts
        case "StoredImage":
            return bool(item.tags or item.digests)
        case type_name:
            get_project = _PROJECT_BY_TYPE.get(type_name)
            return get_project is None or scope.has_project(get_project(item))


def _hide_image_names(images: Iterable[Any], scope: TenantScope) -> None:
    """Keep only the names that the tenant's services use; an image may have others too."""
    for image in images:
        for names in (image.tags, image.digests):
            names[:] = [name for name in names if full_name(name) in scope.images]
