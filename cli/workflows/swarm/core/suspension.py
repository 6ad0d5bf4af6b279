"""Stops a Swarm service reversibly: its original spec is saved in a label."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final

from dray.docker_api.core.values import Json, get_object, get_string_map

_ORIGINAL_SPEC_LABEL: Final = "dray.import.before"
"""Holds the original spec as JSON: the command may be interrupted and retried elsewhere."""

_DATA_NODES_LABEL: Final = "dray.import.homes"
"""Holds the ids of the nodes with its data: the Swarm forgets the tasks after scaling to 0."""

_IMPOSSIBLE_CONSTRAINT: Final = "node.id == none"
_UPDATE_ALL_AT_ONCE: Final[Json] = {
    "Parallelism": 0,
    "Order": "stop-first",
    "FailureAction": "continue",
}


def is_suspended(service: Json) -> bool:
    """Return whether a service was stopped for the migration."""
    return _ORIGINAL_SPEC_LABEL in get_string_map(get_object(service, "Spec"), "Labels")


def restore_original_spec(service: Json) -> Json:
    """Return a service as it was before it was stopped for the migration."""
    saved = get_string_map(get_object(service, "Spec"), "Labels").get(_ORIGINAL_SPEC_LABEL)
    return service if saved is None else service | {"Spec": json.loads(saved)}


def get_saved_data_nodes(service: Json) -> tuple[str, ...]:
    """Return the ids of the nodes that had a service's data when it was stopped to move."""
    return tuple(
        get_string_map(get_object(service, "Spec"), "Labels").get(_DATA_NODES_LABEL, "").split()
    )


def build_suspended_spec(
    spec: Json, homes: Iterable[str] = (), constraints: Iterable[str] = ()
) -> Json:
    """Return a spec that stops all of a service's tasks and records how to restore it.

    Args:
        spec: The current spec.
        homes: The ids of the nodes that have its data.
        constraints: The constraints that keep it on those nodes when it is restored.
    """
    before = json.dumps(_with_constraints(spec, constraints))
    labels = get_string_map(spec, "Labels") | {
        _ORIGINAL_SPEC_LABEL: before,
        _DATA_NODES_LABEL: " ".join(homes),
    }
    if get_object(spec, "Mode").get("Global") is None:
        return spec | {"Labels": labels, "Mode": {"Replicated": {"Replicas": 0}}}
    return _with_constraints(spec, [_IMPOSSIBLE_CONSTRAINT]) | {
        "Labels": labels,
        "UpdateConfig": _UPDATE_ALL_AT_ONCE,
    }


def _with_constraints(spec: Json, constraints: Iterable[str]) -> Json:
    """Return a spec with further constraints."""
    template = get_object(spec, "TaskTemplate")
    placement = get_object(template, "Placement")
    existing = placement.get("Constraints") or []
    if not (more := [constraint for constraint in constraints if constraint not in existing]):
        return spec
    placement = placement | {"Constraints": [*existing, *more]}
    return spec | {"TaskTemplate": template | {"Placement": placement}}
