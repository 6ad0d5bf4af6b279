"""Renders the table of the thresholds of updates."""

from __future__ import annotations

from dray.model import PORT_TIMEOUT_S, UpdatePolicy
from dray.node.agent.core.port_check import SETUP_TIMEOUT_S, WRONG_PORT_TIMEOUT_S
from dray.node.core.socket_table import _UNANSWERED_AFTER_S, STALL_TIMEOUT_S
from dray.scheduler.features.waits.core.progress import REASON_DELAY_S
from dray.scheduler.features.waits.core.stability import CRASH_LOOP_TIMEOUT_S
from dray.scheduler.features.waits.core.status_lines import LOG_QUIET_S
from dray.scheduler.planning.reconcile.release_review import DEADLOCK_TIMEOUT_S
from dray.scheduler.planning.rollout.error_rates import (
    _EXCESS_MIN,
    _HANG_TIMEOUT_S,
    _QUIET_SITE_TIMEOUT_S,
    _STEADY_TRAFFIC_MIN,
    _TOTAL_FAILURE_REQUESTS_MIN,
    _UNANSWERED_MIN,
    _UNANSWERED_RATIO_MIN,
    COMPARISON_TIMEOUT_S,
    SAMPLE_REQUESTS_MIN,
    SILENCE_TIMEOUT_S,
    WARM_UP_S,
)
from tests.tools.manual.markdown import table


def list_thresholds() -> str:
    """Return the table."""
    policy = UpdatePolicy()
    rows = {
        "default `parallelism`": f"{policy.parallelism}",
        "default `monitor`": f"{policy.monitor_s:g} s",
        "default `delay`": f"{policy.delay_s:g} s",
        "default `max_failure_ratio`": f"{policy.failure_ratio_max:g}",
        "a task that accepts no connections is unhealthy after": f"{PORT_TIMEOUT_S / 60:g} min",
        "the same, if it listens on another port, only on localhost or only with IPv6": (
            f"{WRONG_PORT_TIMEOUT_S / 60:g} to {SETUP_TIMEOUT_S / 60:g} min"
        ),
        "an error rate is suspicious if it is higher by": f"{100 * _EXCESS_MIN:g} points",
        "errors must last for about": f"{WARM_UP_S:g} s",
        "requests in a sample": f"{SAMPLE_REQUESTS_MIN}",
        "the same at the timeout, if all new ones and no old one failed": (
            f"{_TOTAL_FAILURE_REQUESTS_MIN}"
        ),
        "a suspicion holds the update for at most": f"{COMPARISON_TIMEOUT_S:g} s",
        "wait for the new release's first requests, if the old one had some": (
            f"{_QUIET_SITE_TIMEOUT_S:g} s"
        ),
        "old requests that suffice as a measure": f"{_STEADY_TRAFFIC_MIN}",
        "a connection hangs if it has no response after": f"{_UNANSWERED_AFTER_S:g} s",
        "hanging connections that fail a release": (
            f"{_UNANSWERED_MIN}; with routes, also {_UNANSWERED_RATIO_MIN} times the old one's"
        ),
        "a hang must last, with routes": (
            f"{SILENCE_TIMEOUT_S + WARM_UP_S:g} to {SILENCE_TIMEOUT_S + COMPARISON_TIMEOUT_S:g} s"
        ),
        "a hang must last, without routes": f"{_HANG_TIMEOUT_S:g} s",
        "an old task is stalled if its requests pile up for": f"{STALL_TIMEOUT_S:g} s",
        "a new task beside it is overdue after": f"{DEADLOCK_TIMEOUT_S:g} s",
        "`dray up` gives the reason for a wait after": (
            f"{REASON_DELAY_S:g} s on a terminal, {LOG_QUIET_S:g} s in a log"
        ),
        "`dray up` waits for a service in a crash loop for at least": f"{CRASH_LOOP_TIMEOUT_S:g} s",
    }
    return table(("what", "value"), rows.items())
