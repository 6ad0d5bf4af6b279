"""The checks of what users do to volumes: recover, move, fork and revert."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaReport
from dray.errors import FailedPrecondition, InvalidRequest, NotFound, PermissionDenied
from dray.model import JobRun, ServiceKey, SlotKey, VolumeSpec
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import Draft
from dray.scheduler.features.volumes.core import forks, moves, recovery, releases
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.mounts import with_running_operation
from dray.scheduler.features.volumes.core.operations import Kind, Step, VolumeBusy
from dray.scheduler.features.volumes.core.restore_plan import describe_destination
from dray.scheduler.planning.replication.groups import lineage_of, list_groups
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import project_key, volume_key
from dray.scheduler.store.core.records import VolumeCopy
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import (
    BackupStatus,
    ReplicaPromotion,
    VolumeReplication,
)
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import RecoverVolumeResponse, RunHistory, StoredVolume
from tests.support.builders import a_record, a_service, a_task, node_id
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.cluster import call_as
from tests.unit.scheduler.features.volumes.builders import (
    IN_ZONE_A,
    LINEAGE,
    N1,
    N2,
    N3,
    cluster,
    declare,
    lose,
    protected,
    remove,
    service,
    with_extensions,
    with_node,
    with_record,
    with_state,
    with_store,
)
from tests.unit.scheduler.features.volumes.operation_builders import (
    DATA,
    DB,
    GONE,
    PLAIN,
    POOLED,
    SINGLE,
    WAL,
    at,
    running,
    silence,
    with_pin,
    with_tasks,
)
from tests.unit.scheduler.features.volumes.writer_builders import add_pins, on, with_pins

CALL = replace(call_as(""), now_unix_s=50.0)
STALE = with_pin(SINGLE, generation=2, stale_copies=(VolumeCopy(N2, "n2", 1, True),))


# ---- recovery


def recover(view, volume="data", node=""):
    """Return the pin that a recovery stores, and its response."""
    draft = recovery.recover_volume(view.snapshot, view.observed.nodes, "shop", volume, node, CALL)
    return draft.snapshot_after.volume_pins[VolumeKey("shop", draft.reply.volume)], draft.reply


def only_on(view, *nodes):
    """Let all nodes report their volumes, and only these have shop_data."""
    for node in view.observed.nodes:
        volumes = frozenset({"shop_data"} if node in nodes else ())
        view = with_node(view, node, volumes=volumes, has_reported_all_volumes=True)
    return view


def test_recover_gives_up_a_lost_volume_and_refuses_one_that_is_not_lost():
    """That of a node that may return stays current; choosing it again takes that back."""
    given_up = replace(PLAIN, is_given_up=True)
    assert recover(lose(SINGLE))[0] == given_up
    assert recover(with_pins(SINGLE, given_up), node="n1")[0] == PLAIN
    removed = replace(PLAIN, is_made=False, is_removed=True)
    assert recover(with_pins(GONE, PLAIN))[0] == recover(with_pins(SINGLE, removed))[0] == removed
    for view in (SINGLE, silence(SINGLE)):
        with pytest.raises(FailedPrecondition, match="shop/data is not lost: it is on n1"):
            recover(view)


def test_the_recover_response_lists_the_previous_stale_and_replica_nodes():
    """A holder that was removed has none."""
    view = remove(only_on(with_state(protected(), holders=(N2, node_id(4))), N3), node_id(4))
    assert recover(lose(view))[1] == RecoverVolumeResponse(
        volume="shop_data", previous_node="n1", stale_nodes=("n3",), replica_nodes=("n2",)
    )


def test_a_stale_copy_becomes_current_only_while_nothing_writes_to_the_current_one():
    """Tasks on a lost node, or on another, do not count; the replaced copy stays."""
    view = only_on(STALE, N1, N2)
    with pytest.raises(FailedPrecondition, match="shop/db uses the volume"):
        recover(with_tasks(view, {1: [DB]}), node="n2")
    for allowed in (view, lose(with_tasks(view, {1: [DB]})), with_tasks(view, {3: [DB]})):
        pin, _ = recover(allowed, node="n2")
        assert (pin.node_id, pin.is_made, pin.generation, pin.since_unix_s) == (N2, True, 3, 50.0)
        assert [copy.node_id for copy in pin.stale_copies] == [N1]


def test_recovering_to_a_node_without_a_copy_is_refused():
    """The hint names those that exist. One that was never made may still be."""
    with pytest.raises(FailedPrecondition, match=r"n3 has no copy of volume shop/data.* on: n2\)"):
        recover(only_on(STALE, N1, N2), node="n3")
    with pytest.raises(FailedPrecondition, match=r"n1 has no copy.*no node has a stale copy"):
        recover(only_on(with_pin(SINGLE, is_removed=True)), node="n1")
    unmade = with_pin(SINGLE, stale_copies=(VolumeCopy(N2, "n2"),))
    assert not recover(only_on(unmade, N1), node="n2")[0].is_made
    assert recover(with_node(unmade, N2, volumes=frozenset()), node="n2")[0].is_made


NAMED = declare(
    with_pins(
        lose(protected()),
        *(on(1, name) for name in ("pg", "shop_old", "/srv/db", "part1")),
        on(2, "part2"),
        on(1, "/mnt/nfs", export="nfs4 files:/"),
        on(1, "bank_data", "bank"),
    ),
    VolumeSpec("data", "pg"),
    VolumeSpec("parts", "part{{.Task.Slot}}"),
)


@pytest.mark.parametrize(
    ("name", "volume"),
    [("data", "pg"), ("pg", "pg"), ("old", "shop_old"), ("/srv/db", "/srv/db"), ("parts", "part1")],
)
def test_recover_finds_a_volume_by_its_key_name_or_path(name, volume):
    """The key of several replicas' volumes means the lost one."""
    assert recover(NAMED, name)[0].volume == volume


def test_recover_refuses_an_ambiguous_foreign_or_nfs_volume_name():
    """The hint lists the choices."""
    with pytest.raises(InvalidRequest, match="name one of: shop/part1, shop/part2"):
        recover(lose(NAMED, N2), "parts")
    for name in ("bank_data", "/mnt/nfs"):
        with pytest.raises(
            NotFound, match="it has: shop//srv/db, shop/part1, shop/part2, shop/data"
        ):
            recover(NAMED, name)


@pytest.mark.parametrize(
    ("pin", "backups", "command"),
    [
        (PLAIN, None, "failover shop/data"),
        (PLAIN, RunHistory(failed_unix_s=1.0), "list-backups shop/data"),
        (PLAIN, RunHistory(1.0), "restore shop/data --at latest"),
        (replace(PLAIN, is_given_up=True), None, ""),
        (replace(PLAIN, is_removed=True), None, ""),
        (replace(PLAIN, node_id=N2), None, ""),
    ],
)
def test_a_volume_that_still_waits_for_a_lost_node_is_a_warning(pin, backups, command):
    """It suggests the backup if there is one."""
    statuses = {DATA: BackupStatus("shop", "shop_data", "url", backups=backups)} if backups else {}
    view = with_store(with_pins(lose(SINGLE), pin), backup_statuses=statuses)
    warnings = list(recovery.lost_volume_warnings(view.snapshot, view.observed.nodes, "shop"))
    expected = f"volume shop/data is still lost with n1: `dray volume {command}`"
    assert warnings == ([expected] if command else [])


# ---- moves


def test_pin_writes_are_conditional_on_each_pins_mod_revision():
    """A new one only if there is still none; the rest of the write stays."""
    data, wal = (volume_key(*(key.project, key.volume)) for key in (DATA, WAL))
    snapshot = replace(SINGLE.snapshot, mod_revisions={data: 7})
    earlier = Draft((Compare("k", CompareField.MOD_REVISION, 1),), (Put("k", b""),), snapshot, None)
    pins = [on(2, "shop_data"), on(2, "shop_wal")]
    draft = moves.add_pins(snapshot, earlier, pins)
    assert draft.compares == tuple(
        Compare(key, CompareField.MOD_REVISION, revision)
        for key, revision in (("k", 1), (data, 7), (wal, 0))
    )
    assert draft.operations == (
        Put("k", b""),
        Put(data, encode(pins[0])),
        Put(wal, encode(pins[1])),
    )


def test_a_pin_write_is_refused_during_a_volume_operation():
    """Otherwise it is a write of its project."""
    draft = moves.pin_draft(SINGLE.snapshot, PLAIN, "reply")
    assert (draft.project, draft.reply) == ("shop", "reply")
    with pytest.raises(VolumeBusy):
        moves.pin_draft(with_pins(SINGLE, running(at(Kind.TRANSFER), PLAIN)).snapshot, PLAIN, None)


CONSTRAINED = with_pins(cluster(service(placement=IN_ZONE_A), zones="aba"), PLAIN)


@pytest.mark.parametrize(
    ("view", "cause"),
    [
        (STALE, "n2 has a stale copy of volume shop/data.*rm shop/data --node n2"),
        (with_tasks(SINGLE, {3: [DB]}), r"shop/db uses the volume \(`dray stop shop/db` first"),
        (CONSTRAINED, "shop/db could not start after the move: n2 .*node.labels.zone"),
        (with_node(CONSTRAINED, N2, info=None), "n2 does not meet its placement constraints"),
    ],
)
def test_an_unsafe_volume_move_is_refused_with_its_cause(view, cause):
    """Onto a stale copy, away from its tasks, or to a node that its services may not use."""
    with pytest.raises(FailedPrecondition, match=cause):
        moves.move_volume(view.snapshot, "shop", "shop_data", "n2", CALL, view.observed.nodes)


@pytest.mark.parametrize("view", [STALE, CONSTRAINED, with_node(CONSTRAINED, N3, info=None)])
def test_a_safe_volume_move_passes_validation(view):
    """The check returns its declaration."""
    assert moves.check_move(view.snapshot, view.observed.nodes, DATA, N3).key == "data"


def test_volume_listings_show_a_move_only_on_its_source_and_target_nodes():
    """Its source and its target."""
    snapshot = with_pins(SINGLE, running(at(Kind.TRANSFER, Step.COPY, node_id=N2), PLAIN)).snapshot
    data, other = (StoredVolume(name, project="shop") for name in ("shop_data", "shop_wal"))
    shown = [with_running_operation(snapshot, node, data) for node in (N1, N2, N3)]
    assert shown == [*[replace(data, operation="move: copying")] * 2, data]
    assert with_running_operation(snapshot, N1, other) == other
    assert with_running_operation(SINGLE.snapshot, N1, data) == data


# ---- forks

FILE = """
services:
  db: {image: "db:%d", volumes: ["data:/data", "wal:/wal"]}
  queue: {image: queue, volumes: ["jobs:/jobs"]}
  test:
    image: test
    volumes: ["copy:/data", "files:/files", "/srv/out:/out", "/srv/in:/in:ro", "/run:/host"]
    deploy: {placement: {constraints: [node.labels.zone == a]}}
volumes:
  data: {x-dray: {copies: 2}}
  wal: {x-dray: {copies: 2}}
  jobs: {x-dray: {copies: 2}}
  copy: {}
  files: {}
  cloud: {driver: cloud}
"""
JOBS = replace(POOLED, volume="shop_jobs")


def deploy_twice():
    """Return the second release, with a snapshot from before it; n1 has the replicated volumes."""
    view = cluster()
    snapshot = replace(view.snapshot, projects={}, volume_pins={})
    for release in (1, 2):
        request = projects.ApplyRequest(load_project(FILE % release))
        call = replace(call_as(""), data_snapshot_id=f"release-{release}")
        snapshot = projects.apply_project(snapshot, request, call).snapshot_after
    return with_pins(replace(view, snapshot=snapshot), *view.snapshot.volume_pins.values(), JOBS)


SHOP = deploy_twice()


def fork(view, source="jobs", destination="copy", is_tenant=False):
    """Return the node and the warnings of a fork."""
    old, new = (find_policy_volume(view.snapshot, "shop", name) for name in (source, destination))
    return forks.check_fork(view, old, new, is_tenant=is_tenant)


@pytest.mark.parametrize(
    ("view", "options", "error", "cause"),
    [
        (SHOP, {"destination": "new", "is_tenant": True}, PermissionDenied, "declares"),
        (SHOP, {"destination": "cloud"}, FailedPrecondition, "not a volume that Docker stores"),
        (SHOP, {"destination": "/srv/out"}, FailedPrecondition, "not a volume that Docker stores"),
        (add_pins(SHOP, running(at(Kind.RESTORE), JOBS)), {}, FailedPrecondition, "being moved"),
        (silence(SHOP), {}, FailedPrecondition, "is on n1, which does not respond"),
        (with_record(SHOP, N1, labels=()), {}, FailedPrecondition, "not start after the fork: n1"),
    ],
)
def test_a_fork_to_an_undeclared_or_unusable_destination_is_refused(view, options, error, cause):
    """It is made on the source's node."""
    with pytest.raises(error, match=cause):
        fork(view, **options)


@pytest.mark.parametrize(
    ("pin", "is_warned"),
    [
        (on(2, "shop_files"), True),
        (on(1, "shop_files"), False),
        (on(2, "shop_files", is_removed=True), False),
        (on(2, "/srv/out", export="nfs4 files:/"), False),
        (on(2, "shop_copy"), False),
        (on(2, "shop_unused"), False),
        (on(2, "shop_files", "bank"), False),
    ],
)
def test_a_fork_warns_if_a_service_also_needs_a_volume_on_another_node(pin, is_warned):
    """They could not start."""
    node, warnings = fork(add_pins(SHOP, pin))
    assert (node, len(warnings)) == (N1, is_warned)
    assert all("shop/copy shares a service with shop/files on n2" in text for text in warnings)


def test_a_fork_warns_that_it_copies_only_a_part_of_a_group():
    """A database's log would be from another instant."""
    _, (warning,) = fork(SHOP, "data")
    assert warning.startswith("shop/data shares a service with shop/wal;")


def test_only_a_replicated_volume_can_be_forked():
    """Others have no snapshots."""
    jobs, copy = (find_policy_volume(SHOP.snapshot, "shop", name) for name in ("jobs", "copy"))
    assert forks.find_fork_source(SHOP.snapshot, jobs).pin == JOBS
    assert forks.find_fork_source(SHOP.snapshot, copy) is None


@pytest.mark.parametrize(
    ("old", "is_pooled"),
    [(POOLED, True), (replace(POOLED, is_removed=True), False), (PLAIN, False)],
)
def test_a_fork_repins_its_destination_unless_a_task_is_using_it(old, is_pooled):
    """A replicated one stays replicated, with the snapshot as its origin."""
    view, spec = with_pins(SINGLE, old), VolumeSpec("data", "shop_data")
    pin = forks.build_fork_pin(view, DATA, spec, N2, "s")
    assert (pin.node_id, lineage_of(pin) == "2-s", bool(pin.replication)) == (
        N2,
        is_pooled,
        is_pooled,
    )
    with pytest.raises(FailedPrecondition, match="shop/db uses"):
        forks.build_fork_pin(with_tasks(view, {1: [DB]}), DATA, spec, N2, "s")


# ---- reverts


def revert(view):
    """Return the draft of a revert; the volumes' snapshots are 10, 30 and 20 s old."""
    volumes = tuple(
        PoolVolume(f"shop_{key}", snapshots=(PoolSnapshot("release-2", LINEAGE, age_s),))
        for key, age_s in (("data", 10.0), ("wal", 30.0), ("jobs", 20.0))
    )
    call = replace(CALL, user="ann")
    return releases.draft_data_revert(view, "shop", {N1: ReplicaReport(volumes)}, call)


def test_a_revert_starts_one_operation_per_volume_group_and_lists_unchanged_volumes():
    """Its response names the data that stays as it is."""
    draft = revert(SHOP)
    pins = [
        draft.snapshot_after.volume_pins[VolumeKey("shop", f"shop_{key}")]
        for key in ("data", "wal", "jobs")
    ]
    assert {(p.operation.kind, p.operation.by, p.replication.reverting_to) for p in pins} == {
        (Kind.REVERT, "ann", "release-2")
    }
    assert {(lineage_of(p), p.is_made, p.since_unix_s) for p in pins} == {
        ("2-release-2", True, 50.0)
    }
    data, wal, jobs = (pin.operation.operation_id for pin in pins)
    assert data == wal != jobs
    reply = draft.reply
    assert (reply.snapshot_id, reply.age_s, reply.kept_secrets) == ("release-2", 30.0, ())
    assert "db" in {change.service for change in reply.services}
    assert reply.unchanged_volumes == ("/srv/out", "shop/cloud", "shop/copy", "shop/files")


def test_a_revert_interrupts_a_scheduled_backup_of_several_groups():
    """The end of the backup overwrites none of the revert's pins."""
    pins = (*SHOP.snapshot.volume_pins.values(), on(1, "shop_files"))
    view = with_pins(SHOP, *(running(at(Kind.BACKUP, is_automatic=True), pin) for pin in pins))
    after = revert(view).snapshot_after.volume_pins
    assert {key.volume: (pin.is_reverting, pin.operation.step) for key, pin in after.items()} == {
        **dict.fromkeys(("shop_data", "shop_wal", "shop_jobs"), (True, Step.STOP)),
        "shop_files": (False, ""),
    }


@pytest.mark.parametrize(
    ("view", "cause"),
    [
        (
            add_pins(SHOP, replace(JOBS, replication=VolumeReplication(True, reverting_to="s"))),
            "already",
        ),
        (add_pins(SHOP, running(at(Kind.MOVE), JOBS)), "shop/jobs is busy"),
        (
            add_pins(SHOP, replace(JOBS, node_id=N2)),
            "shop/jobs on n2 has no snapshot.*backups shop`",
        ),
        (with_pins(SHOP, PLAIN), "has no replicated volume.*backups shop`"),
    ],
)
def test_a_revert_is_refused_if_any_volume_is_busy_reverting_or_unavailable(view, cause):
    """Otherwise nothing changes."""
    with pytest.raises(FailedPrecondition, match=cause):
        revert(view)


def test_snapshot_lookups_ignore_projects_without_replicated_volumes():
    """The groups of other projects are not theirs."""
    plain = declare(SHOP, VolumeSpec("data", "shop_data")).snapshot
    assert releases.has_replicated_volumes(SHOP.snapshot, "shop")
    assert not releases.has_replicated_volumes(plain, "shop")
    assert not releases.has_replicated_volumes(SHOP.snapshot, "bank")
    assert releases.get_undo_snapshot_id(SHOP.snapshot, "bank") == ""
    assert releases.get_undo_snapshot_id(plain, "shop") == ""
    assert not releases.list_project_groups(list_groups(SHOP.snapshot), "bank")


def test_a_new_lineage_remembers_its_last_16_ancestors():
    """So their replicas are no remnants."""
    state = VolumeReplication(promotions=tuple(ReplicaPromotion(n, "", "s") for n in range(16)))
    pin = releases.pin_new_lineage(SINGLE.snapshot, replace(PLAIN, replication=state), "t", 9.0)
    assert pin.replication.promotions == (*state.promotions[1:], ReplicaPromotion(1, "1-s", "t"))


def test_a_revert_does_not_wait_for_lost_nodes_or_other_projects():
    """But for a task of a removed service anywhere else, which may reach the database."""
    view = replace(SHOP, snapshot=revert(SHOP).snapshot_after)
    group = list_groups(view.snapshot)[0]
    ours, theirs = (a_task(1, SlotKey(project, "gone", 1)) for project in ("shop", "bank"))
    assert releases.find_blocking_service(with_tasks(view, {2: [ours]}), group) == "gone"
    assert releases.find_blocking_service(lose(with_tasks(view, {2: [ours]}), N2), group) == ""
    assert releases.find_blocking_service(with_tasks(view, {2: [theirs]}), group) == ""


def test_recover_move_and_restore_are_refused_for_a_damaged_project_record():
    """Its declarations are unknown."""
    view = with_store(lose(SINGLE), damaged={project_key("shop"): "truncated"})
    snapshot, volume = view.snapshot, find_policy_volume(view.snapshot, "shop", "data")
    for write in (
        lambda: recover(view),
        lambda: moves.check_move(snapshot, {}, DATA, N2),
        lambda: describe_destination(snapshot, volume, may_be_undeclared=True),
    ):
        with pytest.raises(FailedPrecondition, match="cannot be read"):
            write()


def test_a_fork_on_the_same_node_starts_a_new_lineage():
    """No replica from before it is promoted."""
    pin = forks.build_fork_pin(protected(), DATA, VolumeSpec("data", "shop_data"), N1, "s")
    assert lineage_of(pin) == "2-s"


@pytest.mark.parametrize(
    ("project", "job", "is_refused"),
    [
        ("shop", "queue", True),
        ("shop", "db", True),
        ("shop", "other", False),
        ("bank", "db", False),
    ],
)
def test_an_active_run_of_an_affected_service_blocks_a_revert(project, job, is_refused):
    """That of a service that is reverted, or that mounts the data."""
    record = a_record(with_extensions(a_service("run"), run=JobRun(job, 1)), project=project)
    services = {**SHOP.snapshot.services, ServiceKey(project, "run"): record}
    tasks = {1: [DB, a_task(2, SlotKey(project, "run", 1))]}
    view = with_tasks(with_store(SHOP, services=services), tasks)
    if is_refused:
        with pytest.raises(FailedPrecondition, match="the run shop/run would continue"):
            revert(view)
    else:
        assert revert(view).operations
