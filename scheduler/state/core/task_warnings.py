"""Builds warnings for running tasks: crash loops, unsuitable nodes and stale node reports."""

from __future__ import annotations

from collections.abc import Sequence

from dray.cluster.crash_loops import is_looping, required_stable_uptime_s
from dray.model import (
    AttemptReport,
    AttemptState,
    FaultKind,
    NodeCondition,
    NodeRecord,
    ServiceSpec,
)
from dray.scheduler.planning.placement.constraints.eligibility import ineligibility_reason
from dray.scheduler.planning.reconcile import NodeObservation

__all__ = ["CRASH_LOOP_WARNING", "crash_warning", "stale_reports_reason", "unsuitable_node_warning"]

CRASH_LOOP_WARNING = "it keeps crashing"
_CLEAN_EXIT_LOOP_WARNING = (
    'it exits with code 0 and is restarted; if it should run once, write restart: "no"'
)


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
        now_unix_s: The leader's wall clock.
    """
    watch_s = required_stable_uptime_s(report.short_runs_s)
    is_loop = is_looping(report, now_unix_s)
    is_watched = report.state is AttemptState.RUNNING and watch_s > 0
    if not (is_loop or (is_watched and now_unix_s < report.started_unix_s + watch_s)):
        return ""
    ended = (attempt for attempt in (report, *earlier) if attempt.state >= AttemptState.STOPPING)
    last = next(ended, None)
    if last is not None and last.state is AttemptState.COMPLETED:
        return _CLEAN_EXIT_LOOP_WARNING
    head = CRASH_LOOP_WARNING if is_loop else "it was restarted a moment ago"
    return f"{head}: {last.reason}" if last is not None and last.reason else head
