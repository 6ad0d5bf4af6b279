"""Converts cluster events to Docker API events of scope `swarm`, and applies event filters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.docker_api.core.entries import Filters
from dray.docker_api.core.values import Json
from dray.model import Event, EventKind
from dray.templates.swarm import swarm_service_id, swarm_service_name

_EVENT_TYPE_BY_KIND: Final = {EventKind.SERVICE: "service", EventKind.NODE: "node"}
_ACTION_BY_REASON: Final = {
    "service created": "create",
    "service removed": "remove",
    "node joined": "create",
    "node removed": "remove",
}
_SWARM_EVENT_TYPES: Final = frozenset({"service", "node", "secret", "config"})
# As in Docker, each of these is compared with the actor of an event of any type.
_NAME_FILTERS: Final = _SWARM_EVENT_TYPES | {"container", "daemon", "network", "plugin", "volume"}


def event_to_json(event: Event, node_ids: Mapping[str, str]) -> Json | None:
    """Return an event, or None if Docker has none of this kind."""
    kind = _EVENT_TYPE_BY_KIND.get(event.kind)
    if kind is None:
        return None
    if event.kind is EventKind.SERVICE:
        project, _, service = event.subject.partition("/")
        if not service or not event.reason.startswith("service "):
            return None  # of one of its slots
        name, actor_id = swarm_service_name(project, service), swarm_service_id(project, service)
    else:
        name = event.subject.removeprefix("node ")
        actor_id = node_ids.get(name, name)
    return {
        "Type": kind,
        "Action": _ACTION_BY_REASON.get(event.reason, "update"),
        "Actor": {"ID": actor_id, "Attributes": {"name": name}},
        "scope": "swarm",
        "time": int(event.unix_s),
        "timeNano": int(event.unix_s * 1_000_000_000),
    }


def matches_filters(message: Json, filters: Filters) -> bool:
    """Return whether filters let an event through."""
    kind, actor = message["Type"], message["Actor"]
    exact = {"type": kind, "scope": "swarm", "event": message["Action"]}
    identifiers = (actor["ID"], actor["Attributes"]["name"])
    for key, values in filters.items():
        if key in exact:
            is_match = exact[key] in values
        elif key in _NAME_FILTERS:
            is_match = any(identifier.startswith(tuple(values)) for identifier in identifiers)
        elif key == "label":  # compared with the attributes
            is_match = values <= {"name", f"name={actor['Attributes']['name']}"}
        else:  # Docker ignores filters that it does not know
            is_match = key != "image"
        if not is_match:
            return False
    return True


def wants_swarm_events(filters: Filters) -> bool:
    """Return whether the filters can match a cluster event."""
    types = filters.get("type", _SWARM_EVENT_TYPES)
    return "swarm" in filters.get("scope", ("swarm",)) and bool(types & _SWARM_EVENT_TYPES)


def wants_engine_events(filters: Filters) -> bool:
    """Return whether the filters can match an event of the local engine."""
    types = filters.get("type")
    is_other = types is None or bool(types - _SWARM_EVENT_TYPES)
    return "local" in filters.get("scope", ("local",)) and is_other
