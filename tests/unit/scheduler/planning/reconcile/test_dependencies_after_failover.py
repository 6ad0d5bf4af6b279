"""After a failover, a service that is restarted waits only until its dependencies listen."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, Health, NodeCondition, TaskPorts
from dray.scheduler.planning.reconcile import CreateTask, NodeObservation, ObservedState, reconcile
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import ReplicaPromotion, VolumeReplication
from tests.support.builders import (
    CountingIds,
    a_record,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)
from tests.unit.dray.compose.loading import load_project

FILE = """
services:
  db: {image: db, healthcheck: {test: [CMD, "true"]}}
  web: {image: web, restart: "%s", depends_on: {db: {condition: service_healthy}}}
"""


@pytest.mark.parametrize(
    ("restart", "failed_over_unix_s", "listens", "starts"),
    [
        ("always", 20.0, True, True),
        ("always", 20.0, False, False),
        ("no", 20.0, True, False),
        ("always", 5.0, True, False),
    ],
    ids=["failover", "not listening", "never restarted", "deployed later"],
)
def test_the_first_health_check_is_skipped_only_then(restart, failed_over_unix_s, listens, starts):
    """It would prolong the outage by its interval."""
    specs = load_project(FILE % restart).services
    db = a_task(1, a_slot(1, "db"))
    snapshot = a_snapshot([replace(a_record(s), created_unix_s=10.0) for s in specs], {1: [db]})
    replication = VolumeReplication(is_pooled=True, promotions=(ReplicaPromotion(),))
    pin = VolumePin("shop", "shop_data", node_id(1), failed_over_unix_s, replication=replication)
    snapshot = replace(snapshot, volume_pins={VolumeKey("shop", "shop_data"): pin})
    ports = TaskPorts((5432,), is_server=True) if listens else TaskPorts()
    report = AttemptReport(db.task_id, 1, AttemptState.RUNNING, Health.STARTING, ports=ports)
    nodes = {node_id(1): NodeObservation(NodeCondition.READY, 0.0, an_info(1))}
    plan = reconcile(snapshot, ObservedState(nodes, {db.task_id: report}), 30.0, CountingIds())
    assert any(isinstance(action, CreateTask) for action in plan.actions) is starts
