"""Compares the routes that dray reports with those that each host's proxy serves."""

from __future__ import annotations

import math
from collections.abc import Iterator

from benchmarks.soak.check_reported_state import is_said_to_be_well
from benchmarks.soak.history import Command, Report, RouteProbe, Run
from benchmarks.soak.timeline import RECOVERY_S, REPORT_DELAY_S, SILENCES, Timeline, Violation


def check_routes(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """Once `dray up` has succeeded, no proxy serves another version of the route."""
    commands = [command for command in timeline.all(Command) if command.route]
    for command in commands:
        if command.exit_code:
            continue
        changes = [other.start for other in commands if other.route != command.route]
        until = min((start for start in changes if start > command.start), default=math.inf)
        for probe in timeline.all(RouteProbe):
            is_stale = probe.route != command.route and command.end <= probe.start
            if is_stale and probe.end <= until and not _was_out_of_touch(timeline, command, probe):
                served = f"{probe.host} serves version {probe.route or '-'} of the route"
                message = f"{served} after `dray up` of version {command.route} succeeded"
                yield Violation("route-not-in-force", probe.end, message)


def _was_out_of_touch(timeline: Timeline, command: Command, probe: RouteProbe) -> bool:
    """Return whether `up` did not wait for the host, and it has had no time to catch up."""
    faults = timeline.operations(SILENCES, probe.start - RECOVERY_S, command.end, [probe.host])
    return bool(faults)


def check_explained_routes(timeline: Timeline, _: Run) -> Iterator[Violation]:
    """`explain` does not say that all is well while the proxies serve different routes."""
    for report in timeline.all(Report):
        if report.service != "nginx" or report.exit_code or not is_said_to_be_well(report):
            continue
        since = report.start - REPORT_DELAY_S
        faults = timeline.operations(SILENCES, since - RECOVERY_S, report.end)
        hosts = {probe.host for probe in timeline.all(RouteProbe)} - {f.host for f in faults}
        served = {host: _find_steady_route(timeline, host, since, report.end) for host in hosts}
        if len(set(served.values()) - {""}) > 1:
            versions = ", ".join(f"{host}: {served[host] or '-'}" for host in sorted(hosts))
            message = f'nginx "runs as it should" with these versions of its route: {versions}'
            yield Violation("route-not-in-force", report.end, message)


def _find_steady_route(timeline: Timeline, host: str, start: float, end: float) -> str:
    """Return the version that a host served both before and after an interval, or ""."""
    probes = [probe for probe in timeline.all(RouteProbe) if probe.host == host]
    before = [probe.route for probe in probes if probe.end <= start]
    after = [probe.route for probe in probes if probe.start >= end]
    return after[0] if after and before[-1:] == after[:1] else ""
