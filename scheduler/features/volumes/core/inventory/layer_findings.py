"""Tells users about the databases that tasks keep in their containers, and what to add."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Iterator

from dray.cluster.node_messages import LayerDatabase
from dray.model import ServiceKey, has_data
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_owned_volumes
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.layer_databases import list_layer_databases
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem


def list_layer_symptoms(snapshot: Snapshot, nodes: NodeObservations) -> Iterator[Symptom]:
    """Yield a symptom for each service with a database outside its mounts."""
    databases = {
        task.slot.service_key: database
        for node_id, node in nodes.items()
        for task, database in list_layer_databases(snapshot, node_id, node)
    }
    for key, database in sorted(databases.items()):
        message = (
            f"its {database.engine} data at {database.path} is in the container, outside any "
            "volume, so the next restart, update or crash deletes it"
        )
        subject, step = f"{key.project}/{key.service}", suggest_volume(snapshot, key, database)
        problem = Problem("database", subject, key.project, key.service, "", message, step)
        yield Symptom("database in container", 0.0, problem)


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
