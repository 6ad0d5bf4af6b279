"""`dray explain` says when constraints have narrowed the choice of a node."""

from dataclasses import replace

import pytest

from dray.model import ConstraintOp, Event, EventKind, EventLevel, Placement, PlacementConstraint
from dray.scheduler.features.usage.core.explanation import explain_nodes
from dray.scheduler.planning.placement.result import NODE_CHOICE_FIELD, NodeChoice
from dray.views import SlotState, Task
from tests.support.builders import (
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    node_id,
    task_id,
)

NEW_DATA, NO_ROOM, ONLY_NODE = NodeChoice.NEW_DATA, NodeChoice.NO_ROOM, NodeChoice.ONLY_NODE


@pytest.mark.parametrize(
    ("excluded", "choice", "reason"),
    [
        ((), NEW_DATA, NEW_DATA.value),
        (("n9",), NEW_DATA, NEW_DATA.value),
        (("n3",), NEW_DATA, f"its constraints allow 2 of 3 nodes; {NEW_DATA.value}"),
        (("n2", "n3"), NEW_DATA, "its constraints allow no other node"),
        (("n2", "n3"), NO_ROOM, f"its constraints allow 1 of 3 nodes; {NO_ROOM.value}"),
        (("n3",), ONLY_NODE, ONLY_NODE.value),
        (("n1", "n2"), NEW_DATA, NEW_DATA.value),  # they have changed since
    ],
)
def test_the_reason_for_a_node_names_the_constraints(excluded, choice, reason):
    """The task is on n1."""
    rules = tuple(PlacementConstraint("node.hostname", ConstraintOp.NOT_EQUAL, n) for n in excluded)
    fields = ((NODE_CHOICE_FIELD, choice.name.lower()), ("task_id", task_id(1)))
    event = Event(1, 0.0, EventKind.TASK, EventLevel.INFO, "shop/web.1", "created", fields=fields)
    snapshot = a_snapshot(
        [a_record(a_service(placement=Placement(rules)))], nodes=[a_node(n) for n in (1, 2, 3)]
    )
    task = Task(
        a_slot(1), SlotState.RUNNING, task_id=task_id(1), node_id=node_id(1), node_name="n1"
    )
    lines = explain_nodes(replace(snapshot, events={0: (event,)}), a_key(), [task])
    assert list(lines) == [f"web.1 was placed on n1: {reason}"]
