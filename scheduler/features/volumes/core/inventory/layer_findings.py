"""Tells users about the databases that tasks keep in their containers, and what to add."""

from __future__ import annotations

import json
import math
import posixpath
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import LayerDatabase
from dray.cluster.problem_kinds import ProblemKind
from dray.model import ServiceKey, has_data
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_owned_volumes
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.layer_databases import list_layer_databases
from dray.scheduler.state.core.ingress.status import format_time
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem

_TOPIC: Final = "database in container"
_CLOCK_SKEW_MAX_S: Final = 10.0


def list_layer_symptoms(snapshot: Snapshot, nodes: NodeObservations) -> Iterator[Symptom]:
    """Yield a symptom for each service with a database outside its mounts.

    If all its containers are younger than that problem, the database that was found first is gone.
    """
    databases: dict[ServiceKey, LayerDatabase] = {}
    starts_unix_s: dict[ServiceKey, list[float]] = {}
    for node_id, node in nodes.items():
        for task, database in list_layer_databases(snapshot, node_id, node):
            key = task.slot.service_key
            databases[key] = database
            starts_unix_s.setdefault(key, []).append(node.layers[task.task_id].created_unix_s)
    found_unix_s = {
        item.problem.subject: item.problem.since_unix_s
        for item in (snapshot.problem_log.problems if snapshot.problem_log else ())
        if item.topic == _TOPIC and not item.problem.ended_unix_s
    }
    for key, database in sorted(databases.items()):
        end = "update" if snapshot.services[key].spec.keeps_containers else "restart"
        message = (
            f"its {database.engine} data at {database.path} is in the container, outside any "
            f"volume, so the next {end} or failover deletes it"
        )
        subject, step = f"{key.project}/{key.service}", suggest_volume(snapshot, key, database)
        headline = f"{subject} will lose its database at the next {end}"
        started_unix_s = min(starts_unix_s[key])
        if started_unix_s > found_unix_s.get(subject, math.inf) + _CLOCK_SKEW_MAX_S:
            headline = f"{subject} has lost its database, and will lose the new one too"
            message += f"; that happened at {format_time(started_unix_s)}"
        problem = Problem(
            ProblemKind.DATABASE, subject, key.project, key.service, "", message, step
        )
        yield Symptom(_TOPIC, 0.0, replace(problem, headline=headline, cause=message))


def suggest_volume(snapshot: Snapshot, key: ServiceKey, database: LayerDatabase) -> str:
    """Return how to keep a database, and how to declare that it may be lost."""
    directory = posixpath.dirname(database.path) if database.is_file else database.path
    last_step = "copy it back"
    if directory == "/":  # nothing can be mounted there
        directory, last_step = "/data", "keep the database in /data"
    line = f"volumes: [{json.dumps(f'{key.service}-data:{directory}', ensure_ascii=False)}]"
    # `accept` would also give up the service's volumes.
    container = snapshot.services[key].spec.task.container
    has_volumes = has_data(container) or bool(list_owned_volumes(snapshot, key))
    opt_out = "keep it on a tmpfs" if has_volumes else "add `x-dray: {volume_loss: accept}`"
    return (
        f"save it with dray cp, add `{line}` to {key.service}, declare that volume, and "
        f"{last_step}; if it may be lost, {opt_out}"
    )
