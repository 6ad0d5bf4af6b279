"""Describes nodes' conditions, and warns of crash loops, unsuitable nodes and stale reports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray.cluster.crash_loops import is_looping, required_stable_uptime_s
from dray.model import (
    AttemptReport,
    AttemptState,
    FaultKind,
    NodeCondition,
    NodeRecord,
    ServiceSpec,
)
from dray.scheduler.planning.placement.eligibility import ineligibility_reason
from dray.scheduler.planning.reconcile import NodeObservation
from dray.units import format_age

CRASH_LOOP_WARNING = "it keeps crashing"
CLEAN_EXIT_LOOP_WARNING = (
    'it exits with code 0 and is restarted; if it should run once, write restart: "no"'
)

_CONNECTED_CONDITIONS: Final = frozenset({NodeCondition.READY, NodeCondition.ISOLATED})


def stale_reports_reason(name: str, observation: NodeObservation) -> str:
    """Return why the reports of a connected node cannot be trusted; empty: they can."""
    if any(fault.kind is FaultKind.DOCKER_AWAY for fault in observation.faults):
        return f"Docker on node {name} does not respond"
    return f"a report of node {name} cannot be read" if observation.unreadable_report_error else ""


def unsuitable_node_warning(
    spec: ServiceSpec, node: NodeRecord, observation: NodeObservation
) -> str:
    """Return why a task should not stay on its node; empty: it may."""
    if observation.condition is NodeCondition.ISOLATED:
        return f"node {node.name} is isolated: no other node reaches it"
    reason = ineligibility_reason(spec, node, observation.info) if observation.info else ""
    return f"node {node.name} {reason}" if reason else ""


def crash_warning(
    report: AttemptReport, earlier: Sequence[AttemptReport], now_unix_s: float
) -> str:
    """Return how a task has crashed, until it is stable again; empty: it is.

    Args:
        report: Its newest attempt.
        earlier: Those before, newest first, as far as this leader has seen them.
    """
    watch_s = required_stable_uptime_s(report.short_runs_s)
    is_loop = is_looping(report, now_unix_s)
    is_watched = report.state is AttemptState.RUNNING and watch_s > 0
    if not (is_loop or (is_watched and now_unix_s < report.started_unix_s + watch_s)):
        return ""
    ended = (attempt for attempt in (report, *earlier) if attempt.state >= AttemptState.STOPPING)
    last = next(ended, None)
    if last is not None and last.state is AttemptState.COMPLETED:
        return CLEAN_EXIT_LOOP_WARNING
    head = CRASH_LOOP_WARNING if is_loop else "it was restarted a moment ago"
    return f"{head}: {last.reason}" if last is not None and last.reason else head


def describe_condition(name: str, condition: NodeCondition) -> str:
    """Return a sentence such as "node host1 is down"."""
    if condition is NodeCondition.AGENT_DOWN:  # also during a reboot, which stops containers
        return f"the dray daemon on {name} is not running; its containers may still be"
    if condition is NodeCondition.UNKNOWN:
        return f"node {name} is not connected to the leader"
    return f"node {name} is {condition.name.lower()}"


def describe_disconnected_node(
    name: str, condition: NodeCondition, disconnected_for_s: float | None
) -> str:
    """Return why the leader cannot send to a node: "node host1 is down (last seen 4 min ago)".

    Args:
        condition: Its condition, which lags up to one tick behind the loss of its stream.
        disconnected_for_s: The time since its stream was lost; None: it had none in this term.
    """
    if condition in _CONNECTED_CONDITIONS:
        condition = NodeCondition.UNKNOWN
    text = describe_condition(name, condition)
    if disconnected_for_s is None:
        return text
    return f"{text} (last seen {format_age(disconnected_for_s)} ago)"
