"""A revert with data and a fork keep leases, retire replicas, and never mix code and data."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaReport, WriteLease
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import NodeCondition, RevisionOutcome, ServiceKey, SlotKey, VolumeSpec
from dray.scheduler.commands.core import projects
from dray.scheduler.features.volumes.core import forks, releases
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.leases import build_assignments
from dray.scheduler.features.volumes.core.operations import Kind, begin
from dray.scheduler.features.volumes.core.promotion import explain_busy
from dray.scheduler.features.volumes.core.snapshots import find_only_remnant, find_replica
from dray.scheduler.planning.reconcile import (
    DeleteVerdict,
    NodeObservation,
    ObservedState,
    reconcile,
)
from dray.scheduler.planning.reconcile.actions import StopTask
from dray.scheduler.planning.replication.groups import lineage_of, list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import RolloutVerdict, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from dray.views import RolloutState
from tests.support.builders import (
    CountingIds,
    a_node,
    a_snapshot,
    a_task,
    an_info,
    node_id,
    task_id,
)
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.cluster import call_as

FILE = """
services:
  db: {image: "db:1", volumes: ["data:/data"]}
  web: {image: "web:%d", volumes: ["cache:/cache"]}
volumes:
  data: {x-dray: {copies: 2}}
  cache: {}
"""
DATA, FORK = VolumeKey("shop", "shop_data"), VolumeKey("staging", "staging_data")
LEASE = WriteLease(b"s" * 32, (node_id(2),), is_acquired=True)
STATE = VolumeReplication(is_pooled=True, holders=(node_id(2),), leases=(LEASE,))
PIN = VolumePin(DATA.project, DATA.volume, node_id(1), 1.0, is_made=True, replication=STATE)
LINEAGE = lineage_of(PIN)
LATER = replace(call_as(""), now_unix_s=50.0)
OBSERVED = ObservedState(
    {node_id(n): NodeObservation(NodeCondition.READY, 0.0, an_info(n)) for n in (1, 2)}
)


def deploy(snapshot, release, snapshot_id=""):
    """Return the store after an apply."""
    request = projects.ApplyRequest(load_project(FILE % release))
    call = replace(call_as(""), data_snapshot_id=snapshot_id)
    return projects.apply_project(snapshot, request, call).snapshot_after


def view_of(snapshot):
    """Return the cluster with both nodes ready."""
    return ReplicationView(snapshot, OBSERVED, 50.0)


def report(snapshot_id="release-2", lineage=LINEAGE):
    """Return the report of a node with one snapshot of the volume."""
    snapshots = (PoolSnapshot(snapshot_id, lineage, 30.0),)
    return ReplicaReport((PoolVolume(DATA.volume, snapshots=snapshots),))


def revert(snapshot, on_node=None):
    """Return the draft of a revert with data."""
    reports = {node_id(1): on_node or report()}
    return releases.draft_data_revert(view_of(snapshot), "shop", reports, LATER)


def with_tasks(snapshot, **revisions):
    """Return the store with one task of each of these services on n1."""
    tasks = [
        a_task(number, SlotKey("shop", service, 1), revision=revision)
        for number, (service, revision) in enumerate(revisions.items(), start=1)
    ]
    return replace(snapshot, assignments=a_snapshot(tasks={1: tasks}).assignments)


@pytest.fixture
def shop():
    """The second release, with a snapshot from before it."""
    first = deploy(a_snapshot(nodes=[a_node(1), a_node(2)]), 1)
    return deploy(replace(first, volume_pins={DATA: PIN}), 2, "release-2")


def test_only_an_apply_that_changes_a_service_replaces_the_snapshot(shop):
    """One whose snapshot failed must not leave the id of an older release."""
    assert releases.get_undo_snapshot_id(deploy(shop, 2, "release-3"), "shop") == "release-2"
    assert releases.get_undo_snapshot_id(deploy(shop, 3, "release-3"), "shop") == "release-3"
    with pytest.raises(FailedPrecondition, match="no snapshot"):
        revert(deploy(shop, 3))


def test_the_data_of_a_failed_release_can_be_named(shop):
    """It may have served for weeks beside one broken service. The last good one is the default."""
    request = projects.ApplyRequest(load_project(FILE % 3))
    failed = replace(LATER, observed_outcome=lambda _: RevisionOutcome.FAILED)
    call = replace(failed, data_snapshot_id="release-3", now_unix_s=9_000.0)
    after = projects.apply_project(shop, request, call).snapshot_after
    assert revert(after).reply.snapshot_id == "release-2"
    reports = {node_id(1): report("release-3")}
    assert releases.draft_data_revert(view_of(after), "shop", reports, LATER, 2).reply.volumes
    old = PoolVolume(snapshots=tuple(PoolSnapshot(f"release-{n}", age_s=3_600.0) for n in "123"))
    ids = releases.get_undo_snapshot_id(after, "shop"), releases.get_last_snapshot_id(after, "shop")
    assert releases.list_obsolete(old, *ids) == ("release-1",)


def test_pruning_keeps_three_releases_and_the_one_that_a_revert_needs():
    """Snapshots of rounds and of a running fork stay too."""
    ids = ["release-1", "release-2", "round", "release-3", "release-4", "release-5"]
    old_fork = PoolSnapshot("release-fork-a", age_s=1e6)
    snapshots = (old_fork, *map(PoolSnapshot, ids), PoolSnapshot("release-fork-b"))
    obsolete = releases.list_obsolete(PoolVolume(snapshots=snapshots), "release-1")
    assert set(obsolete) == {"release-2", "release-fork-a"}
    obsolete = releases.list_obsolete(PoolVolume(snapshots=snapshots), "release-4")
    assert set(obsolete) == {"release-1", "release-2", "release-3", "release-fork-a"}
    old = PoolVolume(snapshots=tuple(PoolSnapshot(item, age_s=3_600.0) for item in ids[:3]))
    assert releases.list_obsolete(old, "release-1") == ("release-2",), "no revert can use it"


@pytest.mark.parametrize("on_node", [report("release-1"), report(lineage="0-earlier")])
def test_a_revert_needs_the_snapshot_of_the_current_copy(shop, on_node):
    """The error names the volume."""
    with pytest.raises(FailedPrecondition, match="shop/data on n1 has no snapshot"):
        revert(shop, on_node)


def test_a_revert_holds_the_volume_and_invalidates_its_replicas(shop):
    """The leases stay as they are."""
    draft = revert(shop)
    after = draft.snapshot_after
    pin, [group] = after.volume_pins[DATA], list_groups(after)
    assert (draft.reply.volumes, draft.reply.unchanged_volumes) == (("shop/data",), ("shop/cache",))
    assert pin.is_held
    assert explain_busy(view_of(after), group)
    assert build_assignments(after) == build_assignments(shop)
    assert find_replica(group.volumes, report("round")) is None
    assert find_only_remnant(pin, report("round").volumes[0]) is None


@pytest.mark.parametrize(("web_revision", "stopped"), [(2, {1, 2}), (1, {1})])
def test_tasks_of_the_undone_release_stop_before_the_data_is_replaced(shop, web_revision, stopped):
    """A task of the earlier release keeps running, and nothing starts."""
    after = revert(shop).snapshot_after
    [group] = list_groups(after)
    plan = reconcile(with_tasks(after, db=1, web=web_revision), OBSERVED, 51.0, CountingIds())
    assert all(isinstance(action, StopTask) for action in plan.actions)
    assert {action.task_id for action in plan.actions} == set(map(task_id, stopped))
    assert releases.find_blocking_service(view_of(with_tasks(after, db=1)), group) == "db"
    blocking = releases.find_blocking_service(view_of(with_tasks(after, web=web_revision)), group)
    assert blocking == ("web" if web_revision == 2 else "")


def test_a_revert_deletes_the_running_rollout_and_waits_for_that(shop):
    """The data waits for that."""
    web = ServiceKey("shop", "web")
    rollout = RolloutVerdict(web, RolloutState.RUNNING, 2, 3, 50.0)
    after = replace(revert(shop).snapshot_after, rollouts={web: rollout})
    verdicts = reconcile(after, OBSERVED, 51.0, CountingIds()).verdicts
    assert [change.verdict for change in verdicts if isinstance(change, DeleteVerdict)] == [rollout]
    assert releases.find_blocking_service(view_of(after), list_groups(after)[0]) == "web"


def fork(snapshot, source="shop/data", destination="staging/data"):
    """Return the store after a fork."""
    old, new = (find_policy_volume(snapshot, *name.split("/")) for name in (source, destination))
    node, _ = forks.check_fork(view_of(snapshot), old, new, is_tenant=False)
    (held,) = begin(snapshot, [new.key], VolumeOperation("1", Kind.FORK, node_id=node))
    view = view_of(replace(snapshot, volume_pins={**snapshot.volume_pins, new.key: held}))
    pin = forks.build_fork_pin(view, new.key, VolumeSpec(new.label, new.key.volume), node, "fork")
    return replace(snapshot, volume_pins={**snapshot.volume_pins, new.key: pin})


def test_a_fork_into_a_new_project_is_a_pinned_unreplicated_volume(shop):
    """Replication does not manage it."""
    pin = fork(shop).volume_pins[FORK]
    assert (pin.node_id, pin.is_made, pin.replication) == (node_id(1), True, None)


def test_a_fork_needs_a_replicated_source_and_an_unused_destination(shop):
    """The source must be replicated, and the destination another volume that is not in use."""
    with pytest.raises(FailedPrecondition, match="not a replicated volume") as caught:
        fork(shop, "shop/cache")
    assert "--into staging/data" in caught.value.hint
    with pytest.raises(InvalidRequest):
        fork(shop, destination="shop/data")
    with pytest.raises(FailedPrecondition, match="shop/web uses the volume"):
        fork(with_tasks(shop, web=2), destination="shop/cache")


@pytest.mark.parametrize("node", [1, 2])
def test_forking_onto_a_replicated_volume_starts_a_new_lineage_and_keeps_its_lease(shop, node):
    """On the source's node, and on another."""
    old = replace(PIN, project=FORK.project, volume=FORK.volume, node_id=node_id(node))
    after = fork(replace(shop, volume_pins={DATA: PIN, FORK: old}))
    pin = after.volume_pins[FORK]
    assert pin.node_id == node_id(1)
    assert lineage_of(pin) != lineage_of(old)
    assert find_only_remnant(pin, report("round", lineage_of(old)).volumes[0]) is None
    held = {item.volume: item.leases for item in build_assignments(after)[node_id(node)].held}
    assert held[FORK.volume] == (LEASE,)
