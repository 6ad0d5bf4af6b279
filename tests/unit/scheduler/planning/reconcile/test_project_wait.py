"""Services without data wait with their project's data on a node that is down."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition
from dray.scheduler.planning.reconcile import MoveTask, NodeObservation, ObservedState, reconcile
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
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

WITH_DATA = """
services:
  db: {image: db, volumes: ["data:/data"]}
  web: {image: web}
volumes: {data: {}}
"""
WITHOUT_DATA = "services: {db: {image: db}, web: {image: web}}"
DOWN_SINCE_S = 100.0


def moves_web(file, now_s, **host):
    """Return whether web is replaced while its node is down."""
    specs = load_project(file).services
    tasks = [a_task(1, a_slot(1, "db")), a_task(2, a_slot(1, "web"))]
    snapshot = a_snapshot([a_record(spec) for spec in specs], {1: tasks, 2: []})
    if file == WITH_DATA:
        pin = VolumePin("shop", "shop_data", node_id(1), 0.0)
        snapshot = replace(snapshot, volume_pins={VolumeKey("shop", "shop_data"): pin})
    nodes = {
        node_id(1): NodeObservation(NodeCondition.DOWN, DOWN_SINCE_S, an_info(1), **host),
        node_id(2): NodeObservation(NodeCondition.READY, 0.0, an_info(2)),
    }
    plan = reconcile(snapshot, ObservedState(nodes, {}), now_s, CountingIds())
    return any(isinstance(a, MoveTask) and a.slot.service == "web" for a in plan.actions)


@pytest.mark.parametrize(("now_s", "moves"), [(120.0, False), (131.0, True)])
def test_the_wait_for_a_silent_host_is_brief(now_s, moves):
    """A power cut is noticed before the node is down."""
    assert moves_web(WITH_DATA, now_s, is_host_up=False, host_silent_since_unix_s=99.0) is moves


@pytest.mark.parametrize(("file", "moves"), [(WITH_DATA, False), (WITHOUT_DATA, True)])
def test_the_wait_lasts_while_only_the_daemon_is_down(file, moves):
    """The site still serves there, and a replacement could not reach its database."""
    assert moves_web(file, 9_000.0, is_host_up=True) is moves


@pytest.mark.parametrize(("now_s", "moves"), [(1_040.0, False), (1_061.0, True)])
def test_the_wait_begins_anew_when_that_host_is_switched_off(now_s, moves):
    """Only then can the data fail over, and the project should follow it."""
    assert moves_web(WITH_DATA, now_s, is_host_up=False, host_silent_since_unix_s=1e3) is moves
