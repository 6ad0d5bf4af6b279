"""A task whose database is in an anonymous volume waits for its node, under any leader."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition, ServiceKey
from dray.scheduler.features.cluster.core.node_data import find_data_loss
from dray.scheduler.planning.reconcile import (
    CreateTask,
    MoveTask,
    NodeObservation,
    ObservedState,
    StoreVerdict,
    reconcile,
)
from dray.scheduler.planning.round.dirty_projects import DirtyProjects
from dray.scheduler.store.core.volume_records import DatabasePin
from tests.support.builders import CountingIds, a_node, a_slot, a_snapshot, a_task, an_info, node_id
from tests.unit.scheduler.commands.cluster import store

N1, N2 = node_id(1), node_id(2)
SLOT, PATH = a_slot(1, "db1"), "/var/lib/postgresql/data"
FILES = frozenset({(SLOT, PATH)})
READY = NodeObservation(NodeCondition.READY, 0.0, an_info(1), has_reported_all_volumes=True)
WITH_FILES = replace(READY, anonymous_data=FILES)
WITH_DATABASE = replace(WITH_FILES, anonymous_databases=FILES)
UNHEARD = NodeObservation(NodeCondition.DOWN, 0.0)  # as a new leader sees it
MONGO = "image: mongo, command: [--replSet, rs]"


class Cluster:
    """Two nodes; the task of db1 is on n1."""

    def __init__(self, db1="image: postgres", **others):
        self.snapshot = a_snapshot([], {1: [a_task(1, SLOT)]}, nodes=[a_node(1), a_node(2)])
        self.deploy(db1, **others)

    def deploy(self, db1, **others):
        """Give the services a new revision."""
        stored, before = store(db1=db1, **others), self.snapshot.services
        self.snapshot = replace(
            self.snapshot,
            services={
                k: replace(r, revision=before[k].revision + 1) if k in before else r
                for k, r in stored.services.items()
            },
            revisions={
                **self.snapshot.revisions,
                **{(k, r.revision): r for k, r in before.items()},
            },
            projects=stored.projects,
        )

    def plan(self, first):
        """Store the pins of a plan, and return the required nodes of db1.1's new tasks."""
        observed = ObservedState({N1: first, N2: replace(READY, info=an_info(2))})
        plan = reconcile(self.snapshot, observed, 1e6, CountingIds())
        self.notes = " ".join(note.message for note in plan.notes)
        for change in plan.verdicts:
            if isinstance(getattr(change, "verdict", None), DatabasePin):
                pins = {SLOT: change.verdict} if isinstance(change, StoreVerdict) else {}
                self.snapshot = replace(self.snapshot, database_pins=pins)
        starts = (a for a in plan.actions if isinstance(a, CreateTask | MoveTask))
        return [action.pinned_to for action in starts if action.slot == SLOT]


def pinned_cluster():
    """Return a cluster whose leader has seen the database."""
    cluster = Cluster()
    assert cluster.plan(WITH_DATABASE) == []
    assert cluster.snapshot.database_pins == {SLOT: DatabasePin(SLOT, N1, PATH)}
    return cluster


def test_the_task_waits_for_its_node_before_the_pin_is_stored():
    """The leader's own reports are enough."""
    assert Cluster().plan(replace(WITH_DATABASE, condition=NodeCondition.DOWN)) == []


def test_a_new_leader_waits_too_and_guards_the_removal_of_the_node():
    """The note names the ways out."""
    cluster = pinned_cluster()
    assert cluster.plan(UNHEARD) == []
    assert f"n1 (down), which has its database in an anonymous volume at {PATH}" in cluster.notes
    assert "dray node rm --force n1" in cluster.notes
    assert "shop/db1.1" in find_data_loss(cluster.snapshot, {N1: UNHEARD}, N1).message
    assert find_data_loss(cluster.snapshot, {N1: UNHEARD}, N2) is None


def test_the_pin_outlasts_a_stop_and_an_update():
    """The next task needs the same node."""
    cluster = pinned_cluster()
    cluster.deploy("image: 'postgres:17'")
    assert cluster.plan(UNHEARD) == []
    cluster.deploy("image: postgres, deploy: {replicas: 0}")
    cluster.snapshot = replace(cluster.snapshot, assignments={})
    assert (cluster.plan(UNHEARD), cluster.notes) == ([], "")
    cluster.deploy("image: 'postgres:17.1'")
    assert cluster.plan(UNHEARD) == [N1]


@pytest.mark.parametrize(
    "change",
    [
        "x-dray: {volume_loss: accept}",
        "deploy: {placement: {constraints: [node.hostname == n2]}}",
        f"volumes: ['data:{PATH}']",
        "node removed",
        "service removed",
    ],
)
def test_a_user_can_give_the_database_up(change):
    """The pin is deleted, and the task may start anywhere."""
    cluster = pinned_cluster()
    if change == "node removed":
        cluster.snapshot = replace(cluster.snapshot, nodes={N2: a_node(2)})
    elif change == "service removed":
        cluster.snapshot = replace(cluster.snapshot, services={})
    else:
        cluster.deploy(f"image: postgres, {change}")
    assert cluster.plan(UNHEARD) == [None] * (change != "service removed")
    assert not cluster.snapshot.database_pins


@pytest.mark.parametrize(("node", "is_kept"), [(READY, False), (WITH_FILES, True)])
def test_the_pin_ends_when_the_node_reports_the_volume_gone_or_empty(node, is_kept):
    """Files that the node cannot identify keep it."""
    cluster = pinned_cluster()
    cluster.plan(node)
    assert bool(cluster.snapshot.database_pins) is is_kept


def test_a_database_that_was_left_behind_does_not_pull_its_task_back():
    """An older leader has moved the task."""
    cluster = pinned_cluster()
    moved = a_snapshot([], {2: [a_task(2, SLOT)]}).assignments
    cluster.snapshot = replace(cluster.snapshot, assignments=moved)
    assert cluster.plan(WITH_DATABASE) == []
    assert not cluster.snapshot.database_pins


def test_other_files_do_not_pin():
    """Nodes report a Redis dump like this."""
    assert Cluster("image: redis").plan(replace(WITH_FILES, condition=NodeCondition.DOWN)) == [None]


@pytest.mark.parametrize(
    ("service", "count", "waits"),
    [
        ("image: postgres, deploy: {replicas: 2}", 1, True),
        ("image: postgres", 3, True),
        ("image: postgis/postgis", 3, True),
        (MONGO, 1, True),
        (MONGO, 2, True),
        (MONGO, 3, False),
        (f"{MONGO}, x-dray: {{set: false}}", 3, True),
        (f"{MONGO}, deploy: {{replicas: 3}}", 1, False),
        ("image: postgres, x-dray: {set: pg}", 2, False),
    ],
)
def test_only_members_of_a_cluster_fail_over(service, count, waits):
    """They get their data back from their peers."""
    cluster = Cluster(**{f"db{number + 1}": service for number in range(count)})
    assert ServiceKey("shop", f"db{count}") in cluster.snapshot.services
    cluster.plan(WITH_DATABASE)
    assert cluster.plan(UNHEARD) == ([] if waits else [None])


def test_a_newly_reported_database_is_planned_at_once():
    """Its pin must not wait for the next full pass."""
    snapshot, dirty, scopes = Cluster().snapshot, DirtyProjects(), []
    for node in (WITH_FILES, WITH_FILES, WITH_DATABASE):
        observed = ObservedState({N1: node, N2: READY})
        scope = dirty.next_round_scope(snapshot, observed, is_full=False, is_time=False)
        dirty.record_committed_round(scope, (), set(), timed=set())
        scopes.append(bool(scope.services))
    assert scopes == [True, False, True]
