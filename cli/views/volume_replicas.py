"""Formats the replicas of volumes, and what a recovery from one loses."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from dray.cli.views.text import format_age
from dray.units import format_duration

if TYPE_CHECKING:
    from dray.views import PromoteReplicaResponse, Replica, ReplicatedVolume

UNKNOWN_AGES_WARNING: Final = "there is no leader, so the age of replicas is unknown"


def format_replication(volume: ReplicatedVolume, now_s: float, *, is_observed: bool) -> str:
    """Return the cell of `volume ls`: "host2 8 s ago, failover ready"."""
    parts = [
        _format_replica(replica, now_s, is_observed=is_observed) for replica in volume.replicas
    ]
    notes = (
        "failover ready" if volume.is_failover_armed else "",
        "DEGRADED" if volume.problem else "",
    )
    return ", ".join((*parts, *filter(None, notes))) or "none yet"


def _format_replica(replica: Replica, now_s: float, *, is_observed: bool) -> str:
    if replica.age_s is None:
        return f"{replica.node} pending" if is_observed else f"{replica.node} age unknown"
    return f"{replica.node} {format_age(now_s - replica.age_s, now_s)} ago"


def replication_to_json(volume: ReplicatedVolume) -> dict[str, object]:
    """Return a volume's replicas and the state of its failover."""
    return {
        "copies": volume.copies,
        "replicas": [{"node": item.node, "age_s": item.age_s} for item in volume.replicas],
        "is_failover_armed": volume.is_failover_armed,
        "activity": volume.activity,
        "problem": volume.problem,
        "failover_obstacle": volume.failover_obstacle,
    }


def format_loss(result: PromoteReplicaResponse) -> str:
    """Return the writes that a replica lacks: "at most 21s of writes"."""
    if result.loss_max_s is None:
        return f"all writes of the last {format_duration(math.ceil(result.age_s))}"
    return f"at most {format_duration(math.ceil(result.loss_max_s))} of writes"
