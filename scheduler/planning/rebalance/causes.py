"""Decides when the cluster looks for moves by itself.

It does when a node has joined or returned, and, if the settings name a part of the day, when that
begins; always only while the cluster is calm. Nodes are new if the record of the leader does not
list them: so neither a restart nor another leader makes them new again.
"""

from __future__ import annotations

import enum
from typing import Final

from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.situation import Situation
from dray.scheduler.planning.rollout import GOING
from dray.scheduler.store.core.records import MovesRecord, RebalancingRecord
from dray.views import RebalanceSettings

__all__ = ["Cause", "cause_of", "is_due", "is_in_hours", "open_nodes", "still_in_use"]

CALM_S: Final = 10.0  # since the last node came or went
_DAY_S: Final = 86_400.0
_MINUTE_S: Final = 60.0


class Cause(enum.Enum):
    """Why the cluster looks for moves; the value is the phrase that users see."""

    NODES = "a node has joined or returned"
    TIME = "the set time of day has come"


def is_due(situation: Situation) -> bool:
    """Return whether there is anything to do. The situation needs no tasks."""
    record = situation.snapshot.moves
    asked = situation.snapshot.rebalancing or RebalancingRecord()
    if asked.order is not None and (record is None or asked.order.run_id != record.order_id):
        return True
    if record is None:  # the nodes that are there now are not new
        return _is_calm(situation)
    if record.run is not None and not record.run.ended_unix_s:
        return True
    is_same = still_in_use(situation, record) == record.node_ids
    return not is_same or cause_of(situation, asked, record) is not None


def cause_of(situation: Situation, asked: RebalancingRecord, record: MovesRecord) -> Cause | None:
    """Return why to look for moves now; None: there is no reason, or the cluster is not calm."""
    now_unix_s = situation.now_unix_s
    if not is_in_hours(asked.settings, now_unix_s):
        return None
    length_s, since_s = _hours(asked.settings, now_unix_s)
    is_new = not set(open_nodes(situation)) <= set(record.node_ids)
    # A time far in the future comes from a clock that was ahead.
    is_recent = now_unix_s - since_s <= record.looked_unix_s <= now_unix_s + _DAY_S
    is_time = length_s > 0 and not is_recent
    if not (is_new or is_time) or not _is_calm(situation):
        return None
    return Cause.NODES if is_new else Cause.TIME


def is_in_hours(settings: RebalanceSettings, now_unix_s: float) -> bool:
    """Return whether the cluster may move tasks by itself at this time of day."""
    length_s, since_s = _hours(settings, now_unix_s)
    return not length_s or since_s < length_s


def _hours(settings: RebalanceSettings, now_unix_s: float) -> tuple[float, float]:
    """Return how long the part of the day is, 0 if there is none, and how long ago it began."""
    length_s = (settings.until_minute - settings.from_minute) * _MINUTE_S % _DAY_S
    return length_s, (now_unix_s - settings.from_minute * _MINUTE_S) % _DAY_S


def open_nodes(situation: Situation) -> tuple[NodeId, ...]:
    """Return the nodes that take new tasks."""
    return tuple(sorted(filter(situation.accepts_new, situation.snapshot.nodes)))


def still_in_use(situation: Situation, record: MovesRecord) -> tuple[NodeId, ...]:
    """Return the nodes of the record that tasks have not left since."""
    return tuple(
        node_id
        for node_id in record.node_ids
        if situation.is_registered(node_id)
        and not situation.is_down(node_id)
        and not situation.is_drained(node_id)
    )


def _is_calm(situation: Situation) -> bool:
    """Return whether all nodes are known, none has just changed, and no service is updated."""
    nodes = [situation.node(node_id) for node_id in situation.snapshot.nodes]
    is_settled = all(
        node is not None
        and node.condition is not NodeCondition.UNKNOWN
        and situation.now_unix_s - node.since_unix_s >= CALM_S
        for node in nodes
    )
    rollouts = situation.snapshot.rollouts.values()
    return bool(nodes) and is_settled and not any(each.state in GOING for each in rollouts)
