"""An anonymous volume with data is pinned, and is then a volume like any other."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import LayerDatabase, NodeVolume
from dray.errors import FailedPrecondition
from dray.model import Availability, NodeCondition, ServiceKey, Taint, TaintEffect, VolumeSpec
from dray.scheduler.features.cluster.core.node_data import find_data_loss
from dray.scheduler.features.volumes.core.backups.volumes import (
    find_policy_volume,
    list_policy_volumes,
)
from dray.scheduler.features.volumes.core.intents import may_convert
from dray.scheduler.features.volumes.core.inventory.findings import list_data_symptoms
from dray.scheduler.features.volumes.core.inventory.layer_findings import suggest_volume
from dray.scheduler.features.volumes.core.moves import check_move
from dray.scheduler.features.volumes.core.operations import begin
from dray.scheduler.features.volumes.core.restore_plan import describe_destination
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reconcile import (
    CreateTask,
    MoveTask,
    NodeObservation,
    ObservedState,
    StoreVerdict,
    reconcile,
)
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.planning.round.dirty_projects import DirtyProjects
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import DatabasePin, ProtectionRecord, VolumeOperation
from dray.views import ProtectionDefaults
from tests.support.builders import CountingIds, a_node, a_slot, a_snapshot, a_task, an_info, node_id
from tests.unit.scheduler.commands.cluster import store

N1, N2 = node_id(1), node_id(2)
SLOT, PATH = a_slot(1, "db1"), "/var/www/html"
LABEL, KEY = f"db1.1.abcdef@{PATH}", VolumeKey("shop", "shop_db1.1_anonymous-1")
READY = NodeObservation(NodeCondition.READY, 0.0, an_info(1), has_reported_all_volumes=True)
UNHEARD = NodeObservation(NodeCondition.DOWN, 0.0)  # as a new leader sees it
MONGO = "image: mongo, command: [--replSet, rs]"


def report(path=PATH, name=KEY.volume, **fields):
    """Return a ready node with one anonymous volume of db1.1."""
    volume = NodeVolume("shop", f"db1.1.abcdef@{path}", name, used_unix_s=100.0, **fields)
    return replace(
        READY,
        volumes=frozenset({name}),
        anonymous_data=frozenset(() if volume.is_dispensable else {(SLOT, path)}),
        anonymous_databases=frozenset({(SLOT, path)} if volume.has_database else ()),
        latest_anonymous_volumes={SLOT: {path: volume}},
        unused_volumes=frozenset({name} if volume.is_unused else ()),
    )


EMPTY, WITH_FILES, WITH_DATABASE = report(is_dispensable=True), report(), report(has_database=True)


class Cluster:
    """Two nodes; the task of db1 is on n1."""

    def __init__(self, db1="image: wordpress", **others):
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

    def plan(self, first, second=READY):
        """Store the pins of a plan, and return the required nodes of db1.1's new tasks."""
        observed = ObservedState({N1: first, N2: replace(second, info=an_info(2))})
        plan = reconcile(self.snapshot, observed, 1e6, CountingIds())
        self.notes = " ".join(note.message for note in plan.notes)
        for change in plan.verdicts:
            pin, is_stored = getattr(change, "verdict", None), isinstance(change, StoreVerdict)
            if isinstance(pin, DatabasePin):
                assert not is_stored
                self.change(database_pins={})
            elif isinstance(pin, VolumePin):
                key, pins = VolumeKey(pin.project, pin.volume), dict(self.snapshot.volume_pins)
                pins.pop(key, None)
                self.change(volume_pins=pins | {key: pin} if is_stored else pins)
        self.starts = [a for a in plan.actions if isinstance(a, CreateTask | MoveTask)]
        return [action.pinned_to for action in self.starts if action.slot == SLOT]

    def change(self, **fields):
        """Replace parts of the store."""
        self.snapshot = replace(self.snapshot, **fields)

    def stop(self):
        """Stop db1."""
        self.deploy("image: wordpress, deploy: {replicas: 0}")
        self.change(assignments={})


def pinned_cluster():
    """Return a cluster whose leader has seen the files."""
    cluster = Cluster()
    assert cluster.plan(WITH_FILES) == []
    assert cluster.snapshot.volume_pins[KEY].anonymous_key == LABEL
    return cluster


def test_the_task_waits_for_its_node_before_the_pin_is_stored():
    """The report and the power cut reach the same round."""
    assert Cluster().plan(replace(WITH_FILES, condition=NodeCondition.DOWN)) == []


def test_a_new_leader_waits_too_and_guards_the_removal_of_the_node():
    """The note names the way out."""
    cluster = pinned_cluster()
    assert cluster.plan(UNHEARD) == []
    assert f"dray volume failover shop/{LABEL}" in cluster.notes
    assert LABEL in find_data_loss(cluster.snapshot, {N1: UNHEARD}, N1).message
    assert find_data_loss(cluster.snapshot, {N1: UNHEARD}, N2) is None


def test_the_task_stays_on_a_drained_node():
    """Both before and after the pin is stored."""
    cluster = Cluster()
    cluster.change(nodes={N1: replace(a_node(1), availability=Availability.DRAIN), N2: a_node(2)})
    assert cluster.plan(WITH_FILES) == cluster.plan(WITH_FILES) == []
    assert f"dray volume move shop/{LABEL}" in cluster.notes


def test_the_pin_outlasts_an_emptied_volume_a_stop_and_a_removal_of_the_service():
    """The next task needs the same node."""
    cluster = pinned_cluster()
    cluster.plan(EMPTY)
    cluster.stop()
    cluster.plan(UNHEARD)
    cluster.change(services={})
    cluster.plan(UNHEARD)
    cluster.deploy("image: 'wordpress:7'")
    assert cluster.plan(WITH_FILES) == [N1]


def test_a_second_replica_is_free_while_the_first_keeps_its_data():
    """A later scale-down finds the files."""
    cluster = pinned_cluster()
    cluster.deploy("image: wordpress, deploy: {replicas: 2}")
    assert cluster.plan(UNHEARD) == []
    assert [(action.slot.slot, action.pinned_to) for action in cluster.starts] == [(2, None)]
    tasks = {1: [a_task(1, SLOT), a_task(2, a_slot(2, "db1"))]}
    cluster.change(assignments=a_snapshot([], tasks).assignments)
    assert [task.slot for _, task in list_tasks(cluster.snapshot, KEY)] == [SLOT]


def test_a_start_first_update_stops_first():
    """Two containers must not write to the files."""
    cluster = pinned_cluster()
    cluster.deploy("image: 'wordpress:7', deploy: {update_config: {order: start-first}}")
    cluster.plan(WITH_FILES)
    assert "both would write to the data in one anonymous volume" in cluster.notes


@pytest.mark.parametrize(
    ("service", "node", "is_pinned"),
    [
        ("image: wordpress", EMPTY, False),
        ("image: wordpress", report("/var/cache/nginx"), False),
        ("image: wordpress", report("/var/cache/nginx", has_database=True), True),
        ("image: redis", report("/data"), False),
        ("image: redis, command: [--appendonly, 'yes']", report("/data"), True),
        ("image: wordpress, deploy: {replicas: 2}", WITH_FILES, False),
        ("image: wordpress, x-dray: {volume_loss: accept}", WITH_DATABASE, False),
        (f"image: wordpress, tmpfs: [{PATH}]", WITH_FILES, False),
    ],
)
def test_only_data_holds_a_task(service, node, is_pinned):
    """All others fail over."""
    cluster = Cluster(service)
    cluster.plan(node)
    assert cluster.plan(UNHEARD) == ([] if is_pinned else [None])


@pytest.mark.parametrize("is_drained", [True, False], ids=["drain", "taint"])
@pytest.mark.parametrize(
    ("service", "node", "stays"),
    [
        ("image: wordpress", EMPTY, False),
        ("image: wordpress", report("/app/tmp"), True),
        ("image: redis", report("/data"), True),
        ("image: wordpress, deploy: {replicas: 2}", WITH_FILES, True),
        ("image: redis, x-dray: {volume_loss: accept}", report("/data"), False),
    ],
)
def test_any_written_volume_holds_up_a_planned_move(service, node, stays, is_drained):
    """Although its replica would fail over without it."""
    cluster = Cluster(service)
    first = replace(a_node(1), availability=Availability.DRAIN)
    if not is_drained:
        first = replace(a_node(1), taints=(Taint("old", "", TaintEffect.NO_EXECUTE),))
    cluster.change(nodes={N1: first, N2: a_node(2)})
    assert cluster.plan(node) == ([] if stays else [None])
    assert ("anonymous volume at" in cluster.notes) == stays


def test_accepting_the_loss_releases_a_task_that_waits():
    """Its node need not return for that."""
    cluster = pinned_cluster()
    cluster.deploy("image: wordpress, x-dray: {volume_loss: accept}")
    cluster.plan(UNHEARD)
    assert (cluster.plan(UNHEARD), cluster.snapshot.volume_pins) == ([None], {})


def test_the_pin_ends_when_the_replica_runs_without_the_volume():
    """The new image has no such VOLUME."""
    cluster = pinned_cluster()
    cluster.plan(report(is_dispensable=True, is_unused=True))
    assert not cluster.snapshot.volume_pins


def test_a_missing_volume_is_not_created_again_until_its_service_was_removed():
    """After `down` and a prune, the service starts anew."""
    cluster = pinned_cluster()
    cluster.plan(READY)
    (parts,) = build_assignment_push(cluster.snapshot, N1).projects
    assert (parts.volumes, parts.creatable_volumes) == ((VolumeSpec(LABEL, KEY.volume),), ())
    cluster.change(services={}, assignments={})
    cluster.plan(READY)
    assert not cluster.snapshot.volume_pins


def test_files_that_were_written_just_before_a_failover_are_a_problem():
    """The node lost power before it could report them. The running task is left alone."""
    cluster = Cluster()
    cluster.change(assignments=a_snapshot([], {2: [a_task(2, SLOT)]}).assignments)
    assert (cluster.plan(WITH_FILES), cluster.snapshot.volume_pins) == ([], {})
    new = report(name="new", is_dispensable=True)
    (symptom,) = list_data_symptoms(cluster.snapshot, {N1: WITH_FILES, N2: new})
    assert f"{PATH} on n1" in symptom.problem.message
    assert not list(list_data_symptoms(cluster.snapshot, {N1: EMPTY, N2: report(name="new")}))


@pytest.mark.parametrize(
    ("is_unwritten", "connected_unix_s", "starts"),
    [(True, 50.0, [N1]), (False, 50.0, []), (True, 150.0, [])],
)
def test_a_replica_returns_to_files_that_its_node_had_no_time_to_report(
    is_unwritten, connected_unix_s, starts
):
    """Unless it has written new ones, or the nodes have only reconnected for an upgrade."""
    cluster = Cluster()
    cluster.change(assignments=a_snapshot([], {2: [a_task(2, SLOT)]}).assignments)
    returned = replace(WITH_FILES, condition_since_unix_s=200.0)
    present = report(name="new", is_dispensable=is_unwritten)
    present = replace(present, condition_since_unix_s=connected_unix_s)
    assert cluster.plan(returned, present) == starts
    assert (KEY in cluster.snapshot.volume_pins) == bool(starts)


def test_the_record_of_an_earlier_release_holds_until_a_pin_replaces_it():
    """The node is down during the upgrade."""
    cluster = Cluster()
    cluster.change(database_pins={SLOT: DatabasePin(SLOT, N1, PATH)})
    assert cluster.plan(UNHEARD) == cluster.plan(UNHEARD) == []
    assert "dray node rm --force n1" in cluster.notes
    assert cluster.plan(WITH_DATABASE) == cluster.plan(WITH_DATABASE) == []
    assert (list(cluster.snapshot.volume_pins), cluster.snapshot.database_pins) == ([KEY], {})


@pytest.mark.parametrize(("connected_unix_s", "is_converted"), [(50.0, True), (150.0, False)])
def test_the_defaults_apply_but_an_upgrade_stops_nothing(connected_unix_s, is_converted):
    """A container that ran before its node connected is converted after the next `up`."""
    cluster = Cluster()
    cluster.change(
        protection=ProtectionRecord((ProtectionDefaults(copies=2, backup_target="nas"),))
    )
    cluster.plan(replace(WITH_FILES, condition_since_unix_s=connected_unix_s))
    (backup,), (group,) = list_policy_volumes(cluster.snapshot), list_groups(cluster.snapshot)
    assert (backup.key, backup.label, backup.policy.target) == (KEY, LABEL, "nas")
    assert (group.key, group.copies, list(group.services)) == (KEY, 2, [SLOT.service_key])
    assert may_convert(cluster.snapshot, group) is is_converted


def test_the_task_follows_a_moved_volume():
    """The move is refused while the task runs."""
    cluster = pinned_cluster()
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        check_move(cluster.snapshot, {N1: WITH_FILES}, KEY, N2)
    cluster.stop()
    assert check_move(cluster.snapshot, {N1: WITH_FILES}, KEY, N2).key == LABEL
    pin = pin_volume_to_node(cluster.snapshot, KEY, N2, 0.0, is_made=True)
    cluster.change(volume_pins={KEY: pin})
    cluster.deploy("image: wordpress")
    assert cluster.plan(WITH_FILES) == [N2]


def test_the_backup_of_an_earlier_volume_is_restored_where_the_replica_finds_it():
    """As in a new cluster. A replica that has other data by now needs `--into`."""
    cluster, label = pinned_cluster(), f"db1.1.before@{PATH}"
    volume = find_policy_volume(cluster.snapshot, "shop", label)
    with pytest.raises(FailedPrecondition, match="another volume"):
        describe_destination(cluster.snapshot, volume, may_be_undeclared=True)
    cluster.change(volume_pins={})
    with pytest.raises(FailedPrecondition, match="uses the volume"):
        describe_destination(cluster.snapshot, volume, may_be_undeclared=True)
    cluster.stop()
    assert describe_destination(cluster.snapshot, volume, may_be_undeclared=True).made.key == label
    operation = VolumeOperation(kind="restore", node_id=N2, label=label)
    assert begin(cluster.snapshot, [volume.key], operation)[0].anonymous_key == label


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


def test_a_newly_written_volume_is_planned_at_once():
    """Its pin must not wait for the next full pass."""
    snapshot, dirty, scopes = Cluster().snapshot, DirtyProjects(), []
    for node in (EMPTY, EMPTY, WITH_FILES):
        observed = ObservedState({N1: node, N2: READY})
        scope = dirty.next_round_scope(snapshot, observed, is_full=False, is_time=False)
        dirty.record_committed_round(scope, (), set(), timed=set())
        scopes.append(bool(scope.services))
    assert scopes == [True, False, True]


def test_the_advice_on_a_database_in_the_container_does_not_give_up_the_volume():
    """`volume_loss: accept` would release its pin."""
    database = LayerDatabase("/app/app.db", "SQLite", is_file=True)
    assert "accept" in suggest_volume(Cluster().snapshot, SLOT.service_key, database)
    assert "accept" not in suggest_volume(pinned_cluster().snapshot, SLOT.service_key, database)
