"""Hides confidential values in responses, and refuses requests that bring the placeholder back.

A value is sent only to a caller who asks for values and may deploy its project. The rules are by
message type, and so hold for every RPC. Only the fields that can lead to such a value are visited.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, Final

from dray.access.identity import IdentityKind
from dray.cluster.confidential import CONFIDENTIAL_FIELDS
from dray.cluster.label_proxies import ROUTING_VARIABLES
from dray.errors import InvalidRequest
from dray.scheduler.access.core.permissions import Caller, may_read_values
from dray.scheduler.application.rpc import AuthorizedCall
from dray.utils.secret_text import HIDDEN

_CHANGE_TYPE: Final = "SpecChange"
_HIDDEN_BYTES: Final = HIDDEN.encode()
# The types that name the project of their contents. Anything else is of the request's project.
_PROJECT_BY_TYPE: Final[Mapping[str, Callable[[Any], str]]] = {
    "ComposeProject": lambda project: project.name,
    "ProjectSpec": lambda spec: spec.name,
    "RouteStatus": lambda route: route.service.project,
    "ServiceRecord": lambda record: record.project,
    "Takeover": lambda takeover: takeover.project,
}


def hide_values(response: Any, call: AuthorizedCall) -> None:
    """Replace the confidential values that the caller does not get, in place."""
    caller, header = call.caller, call.header
    if _is_forwarded(caller, header):
        return  # the scheduler that has authenticated the user does it
    # An earlier dray cannot ask, and needs the values: it writes specs back, and feeds proxies.
    is_asked = header.with_values if header.HasField("with_values") else bool(header.version)
    is_for_proxy = is_asked and caller.task_access is not None
    is_shown = cache(lambda project: is_asked and may_read_values(caller, project))
    for project, message in _find_holders(response, call.project):
        if is_shown(project):
            continue
        if message.DESCRIPTOR.name == _CHANGE_TYPE:
            _hide_change(message)
            continue
        for name in CONFIDENTIAL_FIELDS[message.DESCRIPTOR.name]:
            if not (is_for_proxy and _is_routing_field(message, name)):
                _hide_field(message, name)


def refuse_hidden_values(request: Any) -> None:
    """Refuse a spec that was read without its values: storing it would destroy them.

    Raises:
        InvalidRequest: A confidential field has the placeholder.
    """
    if not may_hold_values(request.DESCRIPTOR) or has_literal_values(request):
        return
    if _HIDDEN_BYTES not in request.SerializeToString():
        return
    for _, message in _find_holders(request, ""):
        kind = message.DESCRIPTOR.name
        for name in CONFIDENTIAL_FIELDS.get(kind, ()):
            content = _get_content(message, name)
            items = [content] if isinstance(content, str) else content
            if any(getattr(item, "value", item) == HIDDEN for item in items):
                raise InvalidRequest(
                    f"{kind}.{name} has {HIDDEN} in place of a value; nothing was changed",
                    hint="read the spec with its values: `dray.connect(with_values=True)`, or "
                    "`with_values` in the request's header; "
                    "if that text is the value, use `dray up`",
                )


def has_literal_values(request: Any) -> bool:
    """Return whether a request's spec comes from Compose files, where any text is a value."""
    match request.DESCRIPTOR.name:
        case "DeployOpen":
            return bool(request.submission.files.declared_services)
        case "RunServiceRequest":  # it has the result of such a deployment, and replaces no spec
            return bool(request.header.with_values)
    return False


def may_hold_values(descriptor: Any) -> bool:
    """Return whether a message type can have a confidential value at any depth."""
    return _is_holder(descriptor) or bool(_list_leading_fields(descriptor))


def _is_forwarded(caller: Caller, header: Any) -> bool:
    if caller.identity is None:  # without a CA, anyone may ask for values anyway
        return bool(header.forwarded_by)
    return caller.identity.kind is IdentityKind.SCHEDULER


def _is_routing_field(message: Any, name: str) -> bool:
    """Return whether proxies with Docker's socket, such as Traefik, need a field of any project."""
    if name == "environment" and message.DESCRIPTOR.name == "ContainerSpec":
        return any(item.name.startswith(ROUTING_VARIABLES) for item in message.environment)
    return name == "labels"


def _hide_change(change: Any) -> None:
    if change.masked_before or change.masked_after:
        change.before, change.after = change.masked_before, change.masked_after


def _hide_field(message: Any, name: str) -> None:
    content = _get_content(message, name)
    if not content:
        return
    if isinstance(content, str):
        setattr(message, name, HIDDEN)
    elif isinstance(content[0], str):
        content[:] = [HIDDEN]
    else:
        for item in content:
            if item.value:
                item.value = HIDDEN


def _get_content(message: Any, name: str) -> Any:
    """Return a field's text, its words, or its named values."""
    content = getattr(message, name)
    return getattr(content, "items", content)  # of a `StringList`


def _find_holders(message: Any, project: str) -> Iterator[tuple[str, Any]]:
    """Yield the messages that have confidential fields, each with its project."""
    descriptor = message.DESCRIPTOR
    if get_project := _PROJECT_BY_TYPE.get(descriptor.name):
        project = get_project(message)
    if _is_holder(descriptor):
        yield project, message
    for name, is_repeated in _list_leading_fields(descriptor):
        if is_repeated:
            for child in getattr(message, name):
                yield from _find_holders(child, project)
        elif message.HasField(name):
            yield from _find_holders(getattr(message, name), project)


def _is_holder(descriptor: Any) -> bool:
    return descriptor.name in CONFIDENTIAL_FIELDS or descriptor.name == _CHANGE_TYPE


@cache
def _list_leading_fields(descriptor: Any) -> tuple[tuple[str, bool], ...]:
    """Return the fields that lead to a value, and whether they repeat; no type is recursive."""
    return tuple(
        (field.name, field.is_repeated)
        for field in descriptor.fields
        if field.message_type is not None and may_hold_values(field.message_type)
    )
