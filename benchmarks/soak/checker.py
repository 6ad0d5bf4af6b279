"""Judges a history. It is pure: a saved history gives the same verdict again."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from benchmarks.soak import (
    check_guarantees,
    check_interruptions,
    check_reported_state,
    check_risk_predictions,
    check_routes,
    check_stop_reasons,
)
from benchmarks.soak.history import (
    Failover,
    Kind,
    Load,
    Operation,
    Poll,
    Progress,
    Read,
    Record,
    Report,
    RouteProbe,
    Run,
    Write,
)
from benchmarks.soak.timeline import (
    PROXY,
    REPLICAS,
    REPLICATED,
    REPORT_DELAY_S,
    Timeline,
    Violation,
)

STORES: Final = ("db", "redis", REPLICATED)
WRITES_MIN: Final = 10  # for each store, while operations run
OVERLOAD_PER_CORE: Final = 4.0  # runnable threads
_BURST_GAP_S: Final = 20.0


def check_recovery(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """At the end every service, client, store and node works again, and no volume is busy."""
    since = max(run.healed, run.end - 2 * REPORT_DELAY_S)
    problems = []
    for service, desired in {**REPLICAS, PROXY: len(run.hosts)}.items():
        serving = [each for each in timeline.serving(service, run.end) if not each.is_bad]
        if len(serving) < desired:
            problems.append(f"{service} has {len(serving)} of {desired} replicas")
        running = [each for each in timeline.containers_of(service) if each.exited > run.end]
        slots = Counter(each.start.slot for each in running)
        if service != PROXY and max(slots.values(), default=0) > 1:
            problems.append(f"{service} runs a slot twice: {', '.join(map(str, running))}")
    working = {progress.client for progress in timeline.all(Progress) if progress.at >= since}
    problems += [f"client {name} gets no response" for name in run.clients if name not in working]
    readable = {read.store for read in timeline.all(Read) if read.start >= since}
    problems += [f"{store} cannot be read" for store in STORES if store not in readable]
    shown = {poll.volume: poll.operation for poll in timeline.all(Poll) if poll.at >= run.healed}
    problems += [f"{volume} is still busy: {text}" for volume, text in shown.items() if text]
    counts = [
        check_reported_state.count_ready(report)
        for report in timeline.all(Report)
        if report.command == "status" and not report.exit_code and report.start >= run.healed
    ]
    if counts[-1:] != [(len(run.hosts), len(run.managers))]:
        problems.append(
            f"ready nodes and healthy etcd servers: {counts[-1] if counts else 'no status'}"
        )
    for problem in problems:
        yield Violation("no-recovery", run.end, problem)


def check_coverage(timeline: Timeline, run: Run) -> Iterator[Violation]:
    """A run in which nothing happened, or nothing was observed, proves nothing."""
    gaps = [] if timeline.all(Operation) else ["no operation ran"]
    for store in STORES:
        count = sum(
            write.store == store and run.start <= write.at <= run.healed
            for write in timeline.all(Write)
        )
        if count < WRITES_MIN:
            gaps.append(f"{store} acknowledged {count} writes while operations ran")
    compared = {report.command for report in timeline.all(Report) if not report.exit_code}
    gaps += [
        f"`dray {name}` never responded"
        for name in ("ps", "explain", "status")
        if name not in compared
    ]
    probed = {probe.host for probe in timeline.all(RouteProbe)}
    gaps += [f"{host} never served the route" for host in run.hosts if host not in probed]
    for gap in gaps:
        yield Violation("vacuous", run.end, gap)


_CHECKS: Final = (
    *(
        check_guarantees.check_writes,
        check_guarantees.check_singleton,
        check_guarantees.check_connections,
    ),
    *(
        check_guarantees.check_stops,
        check_reported_state.check_reports,
        check_reported_state.check_exit_codes,
        check_reported_state.check_reverts,
    ),
    *(
        check_interruptions.check_interruptions,
        check_interruptions.check_fences,
        check_guarantees.check_data_reverts,
    ),
    *(
        check_stop_reasons.check_stop_reasons,
        check_routes.check_routes,
        check_routes.check_explained_routes,
    ),
    *(
        check_guarantees.check_failovers,
        check_guarantees.check_damage,
        check_guarantees.check_handovers,
        check_guarantees.check_repairs,
        check_guarantees.check_migrations,
        check_risk_predictions.check_predictions,
        check_recovery,
        check_coverage,
    ),
)


def check(records: Iterable[Record]) -> list[Violation]:
    """Return all violations of a history, oldest first."""
    timeline = Timeline(records)
    if not timeline.all(Run):
        return [Violation("vacuous", 0.0, "the run did not finish")]
    (run,) = timeline.all(Run)
    violations = [violation for rule in _CHECKS for violation in rule(timeline, run)]
    return sorted(violations, key=lambda violation: violation.at)


def summarize(records: Sequence[Record]) -> dict[str, Any]:
    """Return the verdict as JSON. Repeats of a violation are counted instead of listed."""
    timeline = Timeline(records)
    origin = min((run.start for run in timeline.all(Run)), default=0.0)
    bursts: list[list[Violation]] = []
    latest: dict[tuple[str, str], list[Violation]] = {}
    for violation in check(records):
        burst = latest.get((violation.rule, violation.message))
        if burst is None or violation.at - burst[-1].at > _BURST_GAP_S:
            burst = latest[violation.rule, violation.message] = []
            bursts.append(burst)
        burst.append(violation)
    loads = [load.per_core for load in timeline.all(Load)]
    return {
        "passed": not bursts,
        "operations": dict(Counter(operation.kind for operation in timeline.all(Operation))),
        "acknowledged_writes": dict(Counter(write.store for write in timeline.all(Write))),
        "failovers": len(timeline.all(Failover)),
        "reboots": [item.detail for item in timeline.all(Operation) if item.kind == Kind.HAND_OVER],
        "predictions": dict(
            Counter(row[-1] for row in check_risk_predictions.judge_predictions(timeline))
        ),
        "reports": len(timeline.all(Report)),
        "load_per_core": round(statistics.fmean(loads or [0]), 1),
        "violations": [_describe(timeline, burst, origin) for burst in bursts],
    }


def _describe(timeline: Timeline, burst: Sequence[Violation], origin: float) -> dict[str, Any]:
    """Describe a violation and its circumstances. Overload is noted, but excuses nothing."""
    first = burst[0]
    since = first.at - REPORT_DELAY_S
    loads = [load.per_core for load in timeline.all(Load) if since <= load.at <= first.at]
    return {
        "rule": first.rule,
        "message": first.message,
        "at_s": round(first.at - origin, 1),
        "unix_s": round(first.at, 1),
        "count": len(burst),
        "during": [
            " ".join(filter(None, (operation.kind, operation.host, operation.detail)))
            for operation in timeline.all(Operation)
            if operation.start <= first.at and operation.end >= since
        ],
        "overloaded": statistics.fmean(loads or [0]) > OVERLOAD_PER_CORE,
    }
