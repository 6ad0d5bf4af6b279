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


def starts_web(restart, replication, since_unix_s, now_s, *, listens):
    """Return whether web starts while the first health check of db is pending."""
    specs = load_project(FILE % restart).services
    db = a_task(1, a_slot(1, "db"))
    snapshot = a_snapshot([replace(a_record(s), created_unix_s=10.0) for s in specs], {1: [db]})
    pin = VolumePin("shop", "shop_data", node_id(1), since_unix_s, replication=replication)
    snapshot = replace(snapshot, volume_pins={VolumeKey("shop", "shop_data"): pin})
    ports = TaskPorts((5432,), is_server=True) if listens else TaskPorts()
    report = AttemptReport(db.task_id, 1, AttemptState.RUNNING, Health.STARTING, ports=ports)
    nodes = {node_id(1): NodeObservation(NodeCondition.READY, 0.0, an_info(1))}
    plan = reconcile(snapshot, ObservedState(nodes, {db.task_id: report}), now_s, CountingIds())
    return any(isinstance(action, CreateTask) for action in plan.actions)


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
    replication = VolumeReplication(is_pooled=True, promotions=(ReplicaPromotion(),))
    assert starts_web(restart, replication, failed_over_unix_s, 30.0, listens=listens) is starts


@pytest.mark.parametrize(
    ("converted_unix_s", "now_s", "starts"),
    [(20.0, 30.0, True), (20.0, 900.0, False), (5.0, 30.0, False)],
    ids=["conversion", "long ago", "deployed later"],
)
def test_the_first_health_check_is_skipped_just_after_a_conversion(converted_unix_s, now_s, starts):
    """The whole project has paused for it."""
    replication = VolumeReplication(is_pooled=True, converted_unix_s=converted_unix_s)
    assert starts_web("always", replication, 1.0, now_s, listens=True) is starts
