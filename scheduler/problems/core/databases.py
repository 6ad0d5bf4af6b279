"""Finds database servers that share a volume; writes refuse that, but stop nothing that runs."""

from __future__ import annotations

from collections.abc import Iterator

from dray.scheduler.planning.reconcile.data.database_servers import list_server_conflicts
from dray.scheduler.problems.core.tracking import Symptom
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem

__all__ = ["list_server_symptoms"]


def list_server_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield a symptom for each service that runs a second server on a volume."""
    conflicts = list_server_conflicts(snapshot, snapshot.services.values(), with_autoscaling=False)
    for conflict, count in sorted(conflicts.items()):
        key = conflict.second
        first, second = (f"{item.project}/{item.service}" for item in (conflict.first, key))
        if first == second:
            who, step = f"its {count} replicas", f"dray scale {second}=1"
        else:
            who, step = f"it and {first}", f"dray stop {second}, or dray stop {first}"
        message = f"{who} are database servers on the same files in {conflict.name}: "
        message += "they can corrupt them"
        problem = Problem("database", second, key.project, key.service, "", message, step)
        yield Symptom("database", 0.0, problem)
