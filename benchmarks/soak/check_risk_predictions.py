"""Compares what `dray cluster risks` said before a power cut with what then ran.

A prediction assumes that nothing else happens. So a service is judged only if no other fault was
near, and its recovery only if no other operation ran at all.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from benchmarks.soak.history import Kind, Operation, Prediction, Run
from benchmarks.soak.plan import FAULT_KINDS, NODE_KINDS
from benchmarks.soak.timeline import RECOVERY_S, REPLICAS, Timeline, Violation, resolve_service

if TYPE_CHECKING:
    from benchmarks.soak.cluster import Cluster

RESPONSE_TIMEOUT_S: Final = 5.0  # without a leader, the power cut must not wait for one
RESTART_S: Final = 45.0  # an election, the expiry of a lease, and a health check


def fetch_prediction(cluster: Cluster, host: str) -> Prediction:
    """Ask what the loss of a host would do to the shop."""
    start, arguments = time.time(), ("cluster", "risks", "-p", "shop", "--format", "json")
    result = cluster.dray(*arguments, interrupt_after_s=RESPONSE_TIMEOUT_S)
    if result.returncode:
        return Prediction(start, time.time(), host, is_known=False)
    risks = [risk for risk in json.loads(result.stdout)["risks"] if risk["if_lost"] in (host, "")]
    named = [(resolve_service(name), r["severity"]) for r in risks for name in r["services"]]
    return Prediction(
        start,
        time.time(),
        host,
        all(risk["severity"] != "unknown" for risk in risks),
        sorted({name for name, _ in named}),
        sorted({name for name, severity in named if severity == "outage"}),
    )


def judge_predictions(timeline: Timeline) -> Iterator[tuple[Prediction, str, str]]:
    """Yield each service that a power cut took down, with "true", "false alarm" or "missed"."""
    for prediction in timeline.all(Prediction):
        cuts = timeline.operations(
            [Kind.POWER_CUT], prediction.end, prediction.end + 1, [prediction.host]
        )
        for service in REPLICAS if prediction.is_known and cuts else ():
            if verdict := _judge_service(timeline, prediction, cuts[-1], service):
                yield prediction, service, verdict


def _judge_service(timeline: Timeline, prediction: Prediction, cut: Operation, service: str) -> str:
    since = prediction.start - RECOVERY_S
    others = [
        other
        for other in timeline.all(Operation)
        if other is not cut and (other.kind, other.start) != (Kind.FAIL_OVER, cut.start)
        if other.start <= cut.end and (other.end >= since or not other.succeeded)
    ]
    earlier = [other for other in others if other.start <= cut.start]
    if any(other.kind in (*FAULT_KINDS, *NODE_KINDS) or other.stops for other in earlier):
        return ""
    containers = timeline.containers_of(service)
    before = [item for item in containers if item.is_alive_within(since, cut.start)]
    if not before or not all(
        item.start.host == cut.host and item.serves(prediction.start) and item.serves(cut.start)
        for item in before
    ):
        return ""
    if service not in prediction.affected:
        return "missed"
    has_moved = any(
        item.start.host != cut.host and item.is_alive_within(cut.start, cut.end)
        for item in containers
    )
    if (service in prediction.down) != has_moved:
        return "true"
    if others:
        return ""
    if has_moved:
        return "false alarm"
    wait_s = max((run.failover_wait_s for run in timeline.all(Run)), default=0.0)
    return "missed" if cut.end - cut.start >= RESTART_S + wait_s else ""


def check_predictions(timeline: Timeline, _run: Run) -> Iterator[Violation]:
    """A power cut takes down nothing that `dray cluster risks` did not name before."""
    for prediction, service, verdict in judge_predictions(timeline):
        if verdict == "missed":
            message = (
                f"`dray cluster risks` missed the outage of {service} without {prediction.host}"
            )
            yield Violation("missed-outage", prediction.end, message)
