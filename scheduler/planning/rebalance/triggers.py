"""Decides when automatic rebalancing is triggered.

It is triggered when a node joins or returns, and at the start of the configured daily time window,
but only while the cluster is stable. A node is new if the stored moves record does not list it, so
neither a restart nor a failover triggers rebalancing again.
"""

from __future__ import annotations

import enum
from typing import Final

from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES
from dray.scheduler.store.core.records import MovesRecord, RebalancingRecord
from dray.views import RebalanceSettings

__all__ = [
    "RebalanceTrigger",
    "find_trigger",
    "is_in_time_window",
    "is_rebalancing_due",
    "recorded_nodes_still_available",
    "schedulable_nodes",
]

STABLE_AFTER_S: Final = 10.0  # since the last change of a node's condition
_DAY_S: Final = 86_400.0
_MINUTE_S: Final = 60.0


class RebalanceTrigger(enum.Enum):
    """Why automatic rebalancing starts; the value is the phrase that users see."""

    NODE_JOINED = "a node has joined or returned"
    TIME_WINDOW_OPENED = "the set time of day has come"


def is_rebalancing_due(context: PlanningContext) -> bool:
    """Return whether rebalancing has work to do. The planning context needs no tasks."""
    record = context.snapshot.moves
    requested = context.snapshot.rebalancing or RebalancingRecord()
    if requested.order is not None and (
        record is None or requested.order.run_id != record.order_id
    ):
        return True
    if record is None:  # the nodes that are there now are not new
        return _is_cluster_stable(context)
    if record.run is not None and not record.run.ended_unix_s:
        return True
    is_same = recorded_nodes_still_available(context, record) == record.node_ids
    return not is_same or find_trigger(context, requested, record) is not None


def find_trigger(
    context: PlanningContext, requested: RebalancingRecord, record: MovesRecord
) -> RebalanceTrigger | None:
    """Return the trigger for rebalancing now; None if there is none or the cluster is unstable."""
    now_unix_s = context.now_unix_s
    if not is_in_time_window(requested.settings, now_unix_s):
        return None
    length_s, since_s = _window_length_and_elapsed_s(requested.settings, now_unix_s)
    is_new = not set(schedulable_nodes(context)) <= set(record.node_ids)
    # A time far in the future comes from a clock that was ahead.
    is_recent = now_unix_s - since_s <= record.looked_unix_s <= now_unix_s + _DAY_S
    is_time = length_s > 0 and not is_recent
    if not (is_new or is_time) or not _is_cluster_stable(context):
        return None
    return RebalanceTrigger.NODE_JOINED if is_new else RebalanceTrigger.TIME_WINDOW_OPENED


def is_in_time_window(settings: RebalanceSettings, now_unix_s: float) -> bool:
    """Return whether automatic rebalancing is allowed at this time of day."""
    length_s, since_s = _window_length_and_elapsed_s(settings, now_unix_s)
    return not length_s or since_s < length_s


def _window_length_and_elapsed_s(
    settings: RebalanceSettings, now_unix_s: float
) -> tuple[float, float]:
    """Return the window's length (0: no window), and the time since it last opened."""
    length_s = (settings.until_minute - settings.from_minute) * _MINUTE_S % _DAY_S
    return length_s, (now_unix_s - settings.from_minute * _MINUTE_S) % _DAY_S


def schedulable_nodes(context: PlanningContext) -> tuple[NodeId, ...]:
    """Return the nodes that take new tasks."""
    return tuple(sorted(filter(context.is_schedulable, context.snapshot.nodes)))


def recorded_nodes_still_available(
    context: PlanningContext, record: MovesRecord
) -> tuple[NodeId, ...]:
    """Return the record's nodes that are still registered, and neither down nor drained."""
    return tuple(
        node_id
        for node_id in record.node_ids
        if context.is_registered(node_id)
        and not context.is_down(node_id)
        and not context.is_drained(node_id)
    )


def _is_cluster_stable(context: PlanningContext) -> bool:
    """Return whether all node conditions are known and settled, and no update is in progress."""
    nodes = [context.node_observation(node_id) for node_id in context.snapshot.nodes]
    is_settled = all(
        node is not None
        and node.condition is not NodeCondition.UNKNOWN
        and context.now_unix_s - node.condition_since_unix_s >= STABLE_AFTER_S
        for node in nodes
    )
    rollouts = context.snapshot.rollouts.values()
    return (
        bool(nodes)
        and is_settled
        and not any(rollout.state in ACTIVE_ROLLOUT_STATES for rollout in rollouts)
    )
