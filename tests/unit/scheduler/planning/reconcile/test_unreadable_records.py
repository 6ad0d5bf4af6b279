"""Unreadable values are left alone, and everything else goes on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import NodeCondition, StoreRevision
from dray.scheduler.planning.reconcile import (
    CreateTask,
    ForgetTask,
    NodeObservation,
    ObservedState,
    Plan,
    StopTask,
    reconcile,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import is_node_schedulable
from dray.scheduler.state.core.lookup import refuse_if_unreadable
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import (
    CountingIds,
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)

READY = ObservedState(
    {node_id(n): NodeObservation(NodeCondition.READY, 0.0, an_info(n)) for n in (1, 2, 3)}
)


def planned(snapshot: Snapshot) -> Plan:
    """Return the plan, with three nodes that are ready."""
    return reconcile(snapshot, READY, 1_000.0, CountingIds())


def damaged(snapshot: Snapshot, key: str, revision: int = 5) -> Snapshot:
    """Return a snapshot in which a value cannot be read."""
    revisions = {**snapshot.mod_revisions, key: StoreRevision(revision)}
    return replace(snapshot, damaged={key: "it is damaged"}, mod_revisions=revisions)


def test_an_unreadable_service_record_keeps_its_tasks_and_blocks_only_its_project() -> None:
    """Its tasks stay, its project is named, and the other project has its task made."""
    tasks = {1: [a_task(1, a_slot(1, "lost"))]}
    snapshot = a_snapshot([a_record(project="other")], tasks, nodes=[a_node(2)])
    assert any(isinstance(each, StopTask) for each in planned(snapshot).actions)
    key = keys.service_key(a_key("lost"))
    plan = planned(damaged(snapshot, key))
    assert [type(each) for each in plan.actions] == [CreateTask]
    assert plan.actions[0].slot.project == "other"
    assert [(note.subject, key in note.message) for note in plan.notes] == [("shop", True)]
    with pytest.raises(FailedPrecondition, match="cannot be read"):
        refuse_if_unreadable(damaged(snapshot, key), project="shop")
    refuse_if_unreadable(damaged(snapshot, key), project="other")


def test_tasks_on_a_node_whose_assignment_cannot_be_read_are_not_made_again() -> None:
    """An older service waits for its missing slot; one that is younger cannot be there."""
    old, young = a_record(a_service(replicas=2)), a_record(a_service(), project="young")
    snapshot = a_snapshot([old, young], {1: [a_task(1, a_slot(1))]}, nodes=[a_node(2), a_node(3)])
    since = {
        keys.service_key(a_key()): StoreRevision(3),
        keys.service_key(a_key(project="young")): StoreRevision(9),
    }
    lost = damaged(replace(snapshot, mod_revisions=since), keys.assignment_key(node_id(2)))
    plan = planned(lost)
    assert [each.slot.project for each in plan.actions] == ["young"]
    assert "n2" in plan.notes[0].message
    assert not is_node_schedulable(lost, READY, node_id(2))
    assert is_node_schedulable(lost, READY, node_id(3))
    assert not any(isinstance(each, ForgetTask) for each in plan.actions)
