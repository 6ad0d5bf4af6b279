"""Hides the password hashes of routes from callers who may not change their project.

A hash lets its reader guess the password offline.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

from dray.scheduler.access.core.permissions import Caller, may_change
from dray.views import Role

__all__ = ["hide_password_hashes"]

_HIDDEN: Final = "hidden"  # not a valid hash, so applying such a spec is refused
_ROUTE_TYPE: Final = "IngressRoute"


def hide_password_hashes(response: Any, caller: Caller) -> None:
    """Edit a response in place."""
    user = caller.user
    is_read_only = caller.task_access is not None and caller.task_access.is_read_only
    if user is None or (user.role is Role.ADMIN and not is_read_only):
        return
    for project, route in _find_routes(response, ""):
        if is_read_only or not may_change(user, project):
            for account in route.users:
                account.value = _HIDDEN


def _find_routes(message: Any, project: str) -> Iterator[tuple[str, Any]]:
    """Yield the routes in a message, each with its project."""
    match message.DESCRIPTOR.name:
        case "ProjectSpec":
            project = message.name
        case "ServiceRecord":
            project = message.project
        case "RouteStatus":
            project = message.service.project
        case name if name == _ROUTE_TYPE:
            yield project, message
    for field in _list_fields_with_routes(message.DESCRIPTOR):
        value = getattr(message, field.name)
        for child in value if field.is_repeated else (value,):
            yield from _find_routes(child, project)


@cache
def _list_fields_with_routes(descriptor: Any) -> tuple[Any, ...]:
    """Return the fields of a type that can hold a route; the API has no recursive types."""
    return tuple(
        field
        for field in descriptor.fields
        if (nested := field.message_type) is not None
        and (nested.name == _ROUTE_TYPE or _list_fields_with_routes(nested))
    )
