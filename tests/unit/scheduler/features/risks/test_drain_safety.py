"""A drain is safe only once the tasks that it has moved run well."""

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, Availability, Health, MemoryKill, NodeUsage
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.cluster.core.nodes import NodeChange, update_node
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.store.core.keys import node_key
from tests.support.builders import a_node, a_slot, a_snapshot, a_task, node_id
from tests.unit.scheduler.features.risks.cluster import Cluster

NOW_S = 1e6
TASK_ID = a_task(500, a_slot(1, "web")).task_id
OTHER_ID = a_task(9, a_slot(1, "api")).task_id
CASES = {
    "settled": ({}, {}, "safe"),
    "just started": ({"started_unix_s": NOW_S - 1}, {}, "wait"),
    "healthy": ({"started_unix_s": NOW_S - 1, "health": Health.HEALTHY}, {}, "safe"),
    "failed": ({"state": AttemptState.FAILED}, {}, "wait"),
    "between crashes": ({"started_unix_s": NOW_S - 7, "short_runs_s": (8.0,)}, {}, "wait"),
    "recovered": ({"started_unix_s": NOW_S - 60, "short_runs_s": (8.0,)}, {}, "safe"),
    "process killed": ({}, {"memory_kills": (MemoryKill(TASK_ID, 0, True),)}, "wait"),
    "neighbour killed": ({}, {"memory_kills": (MemoryKill(OTHER_ID),)}, "wait"),
    "neighbour over its limit": ({}, {"memory_kills": (MemoryKill(OTHER_ID, 0, True),)}, "safe"),
    "pressure": ({}, {"memory_fault": "it thrashes"}, "wait"),
}


@pytest.mark.parametrize(("report", "usage", "expected"), CASES.values(), ids=CASES)
def test_only_an_unhealthy_task_moved_by_the_drain_blocks_the_safe_verdict(report, usage, expected):
    """Only the slots that the drain has recorded count."""
    cluster = Cluster().run("web", 2)
    cluster.attempts[TASK_ID] = replace(cluster.attempts[TASK_ID], **report)
    cluster.drained, cluster.usage = [1], {2: NodeUsage(**usage)}
    for value, verdict in (("shop/web/1", expected), ("shop/web/2", "safe")):
        cluster.drains = {node_id(1): frozenset({value})}
        assert cluster.judge(1) == verdict


def test_a_drain_names_the_image_that_one_of_its_projects_waits_for():
    """Without its size, which would make each poll a new line."""
    cluster = Cluster().run("web", 1)
    cluster.drained = [1]
    text = "is receiving the image web:1 (1 MiB of 9 MiB)"
    waits = cluster.list_waits(1, {(node_id(2), "shop"): text, (node_id(3), "blog"): text})
    assert [wait for wait in waits if "image" in wait] == ["n2 is receiving the image web:1"]


def test_a_drain_records_the_slots_that_are_not_failing():
    """A task without a report counts too."""
    tasks = [a_task(number, a_slot(number, "web")) for number in (1, 2, 3)]
    snapshot = a_snapshot([], {1: tasks}, nodes=[a_node(1)])
    snapshot = replace(snapshot, mod_revisions={node_key(node_id(1)): 1})
    states = {tasks[0].task_id: AttemptState.RUNNING, tasks[1].task_id: AttemptState.FAILED}
    attempts = {key: AttemptReport(key, 1, state) for key, state in states.items()}
    change = NodeChange(availability=Availability.DRAIN)
    draft = update_node(
        snapshot, node_id(1), change, WriteContext("", NOW_S), ObservedState(attempts=attempts)
    )
    assert draft.operations[-1].value == b"shop/web/1 shop/web/3"


@pytest.mark.parametrize(("has_data", "verdict"), [(True, "refused"), (False, "wait")])
def test_a_preview_holds_no_node_up(has_data, verdict):
    """A rolling reboot would stop at an outage that it has not announced."""
    cluster = Cluster().run("db", 1, data=has_data)
    cluster.drained = [1]
    assert cluster.judge(1) == verdict
    cluster.is_preview = True
    assert cluster.judge(1) == "safe"
