"""Selects what a support bundle contains of the cluster's state, field by field.

Messages about workloads are omitted: they quote the output of containers, health checks and git.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.cluster.support import OMITTED, redact_text
from dray.model import Event, EventKind
from dray.views import GetStatusResponse, Node, Problem

_STATUS_FIELDS: Final = "leader schedulers etcd nodes slots last_round orphans"
_UPGRADE_FIELDS: Final = "version previous_version phase is_rollback waiting started_unix_s"
_RECORD_FIELDS: Final = "name node_id is_manager availability subnet created_unix_s"
_INFO_FIELDS: Final = "version wire_minor engine_version platform advertise_address life capacity"
_NODE_FIELDS: Final = "condition condition_since_unix_s condition_reason faults usage tasks paths"
_PROBLEM_FIELDS: Final = "kind subject node since_unix_s ended_unix_s"
_EVENT_FIELDS: Final = "sequence unix_s kind level subject reason"
_EXPLAINED_PROBLEMS: Final = frozenset(
    {
        ProblemKind.DISK,
        ProblemKind.NODE,
        ProblemKind.NODE_DOWN,
        ProblemKind.QUORUM,
        ProblemKind.ZONE_DOWN,
    }
)
_EXPLAINED_EVENTS: Final = frozenset({EventKind.LEADER, EventKind.NODE})


def build_report(
    status: GetStatusResponse,
    nodes: Iterable[Node],
    problems: Iterable[Problem],
    events: Iterable[Event],
) -> dict[str, object]:
    """Return the parts of the report as JSON values."""
    return {
        "status": _select(status, _STATUS_FIELDS)
        | {"upgrade": _select(status.upgrade, _UPGRADE_FIELDS)},
        "nodes": [
            _select(node.record, _RECORD_FIELDS)
            | _select(node.info, _INFO_FIELDS)
            | _select(node, _NODE_FIELDS)
            for node in nodes
        ],
        "problems": [_select(item, _PROBLEM_FIELDS) | _select_message(item) for item in problems],
        "events": [_select(event, _EVENT_FIELDS) | _select_message(event) for event in events],
    }


def _select_message(item: Problem | Event) -> dict[str, object]:
    is_explained = item.kind in _EXPLAINED_PROBLEMS or item.kind in _EXPLAINED_EVENTS
    return {"message": redact_text(item.message) if is_explained else OMITTED}


def _select(value: object, names: str) -> dict[str, object]:
    return {} if value is None else {name: _to_json(getattr(value, name)) for name in names.split()}


def _to_json(value: object) -> object:
    match value:
        case enum.Enum():
            return value.name.lower()
        case None | int() | float():
            return value
        case str():
            return redact_text(value)
        case tuple():
            return list(map(_to_json, value))
        case _ if dataclasses.is_dataclass(value):
            return _select(value, " ".join(field.name for field in dataclasses.fields(value)))
        case _:
            return OMITTED
