"""When a slot returns to its kept container, waits for it, or gets a new one elsewhere."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.model import (
    Availability,
    NodeCondition,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    UpdateOrder,
    VolumeLoss,
)
from dray.scheduler.planning.reconcile import ActionReason, CreateTask, DeleteVerdict, MoveTask
from dray.scheduler.planning.reconcile.kept_tasks import keep_stopped_tasks
from dray.scheduler.planning.reconcile.services import ServicePlan
from dray.scheduler.store.core.kept_records import KeptTask
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from tests.support.builders import (
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    task_id,
)
from tests.unit.scheduler.planning.round.planning_states import N1, N2, N3, build_context

KEPT = KeptTask(a_slot(), task_id(1), N1, 1)
CREATE = CreateTask(a_slot(), task_id(2), 1, ActionReason.NEW_SLOT)
WEB = a_service()
GLOBAL = a_service(mode=ServiceMode(ServiceModeKind.GLOBAL, replicas=0))
ACCEPTS_LOSS = a_service(dray=ServiceExtensions(volume_loss=VolumeLoss.ACCEPT))

SILENT = {"condition": NodeCondition.AGENT_DOWN}
NO_FILES = {"layers": {task_id(1): TaskLayer(task_id(1), ())}}
DATABASE = {"layers": {task_id(1): TaskLayer(task_id(1), (LayerDatabase("/a.db", "SQLite"),))}}


def start(action=CREATE, *, spec=WEB, kept=KEPT, node=(), is_drained=False, tasks=(), pins=()):
    """Return what becomes of a start: "resumes", "waits" or "new"; or that the container goes."""
    availability = Availability.DRAIN if is_drained else Availability.ACTIVE
    nodes = [a_node(1, availability=availability), a_node(2)]
    snapshot = replace(
        a_snapshot([a_record(spec)], {1: tasks}, nodes=nodes), kept_tasks={kept.slot: kept}
    )
    observations = {N1: None if node is None else dict(node)}
    context = build_context(snapshot, nodes=observations, attempts={task_id(1): None})
    plan = ServicePlan(start_actions=[action], target_revision=1)
    keep_stopped_tasks(context, a_key(), plan, lambda *_: pins)
    if any(isinstance(change, DeleteVerdict) for change in plan.verdicts):
        return "container removed"
    if not plan.start_actions:
        return "waits"
    return "new" if plan.start_actions == [action] else "resumes"


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({"pinned_to": N1, "among": frozenset({N1, N2})}, "resumes"),
        ({"pinned_to": N2}, "new"),
        ({"among": frozenset({N2})}, "new"),
        ({"service_revision": 2}, "new"),
    ],
    ids=["allowed", "its data is elsewhere", "its node has a stale copy", "another revision"],
)
def test_a_kept_task_starts_only_where_and_as_a_new_one_could(changes, outcome):
    """A restart in place skips placement, so nothing else would check it."""
    assert start(replace(CREATE, **changes), kept=replace(KEPT, is_restarting=True)) == outcome


def test_only_a_new_task_can_be_a_kept_one():
    """A move replaces a task that the slot still has."""
    reason, order = ActionReason.NODE_DRAINED, UpdateOrder.STOP_FIRST
    assert start(MoveTask(a_slot(), task_id(3), N2, task_id(2), 1, reason, order)) == "new"


@pytest.mark.parametrize(
    ("conditions", "outcome"),
    [
        ({"node": None}, "waits"),
        ({"node": {"engine_unresponsive_since_unix_s": 1.0}}, "new"),
        ({"node": SILENT, "is_drained": True}, "new"),
        ({"node": SILENT | NO_FILES, "is_drained": True}, "new"),
        ({"node": SILENT | DATABASE, "is_drained": True}, "waits"),
        ({"node": SILENT | DATABASE, "is_drained": True, "spec": ACCEPTS_LOSS}, "new"),
        ({"node": {"condition": NodeCondition.DOWN} | DATABASE}, "new"),
    ],
    ids=["unknown", "engine", "drained", "no database", "database", "loss accepted", "down"],
)
def test_a_start_waits_for_a_silent_node_that_is_usable_or_has_its_database(conditions, outcome):
    """Whether a node that is down is waited for is decided before, by the database's pin."""
    assert start(**conditions) == outcome


def test_a_task_that_is_still_stopping_keeps_its_container_and_is_not_assigned_twice():
    """A new leader has no report of it yet."""
    assert start(tasks=[a_task(1, stop=True)]) == "waits"


@pytest.mark.parametrize(
    ("is_restarting", "is_drained", "outcome"),
    [
        (True, False, "resumes"),
        (False, False, "container removed"),
        (True, True, "container removed"),
    ],
)
def test_a_global_service_keeps_a_container_only_for_a_restart(is_restarting, is_drained, outcome):
    """Its slot ends with its node's drain."""
    kept = replace(KEPT, is_restarting=is_restarting)
    assert start(spec=GLOBAL, kept=kept, is_drained=is_drained) == outcome


def test_a_removed_node_keeps_no_container():
    """It will never return."""
    assert start(kept=replace(KEPT, node_id=N3)) == "container removed"


@pytest.mark.parametrize(
    "fields",
    [
        {"operation": VolumeOperation("1", "conversion", "copying")},
        {"replication": VolumeReplication(reverting_to="s")},
    ],
    ids=["a conversion that only copies ahead", "a revert without its operation"],
)
def test_a_container_stays_until_a_conversion_needs_its_volume(fields):
    """That conversion may still be cancelled."""
    assert start(pins=[VolumePin("shop", "data", N1, **fields)]) == "resumes"
