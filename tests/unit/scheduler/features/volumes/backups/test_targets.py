"""Backup targets, what users see of them, and when a backup is overdue."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    ResourceExhausted,
    RevisionConflict,
)
from dray.model import BackupPolicy, EventKind, EventLevel, NodeCondition, ProjectSpec, VolumeSpec
from dray.model.retention import DEFAULT_RETENTION
from dray.scheduler.features.cluster.core.node_data import find_data_loss
from dray.scheduler.features.volumes.core.backups import history, status, targets
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import backup_target_key
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord
from dray.scheduler.store.interface import Compare, CompareField, Delete, Put
from dray.views import (
    BackupCredentials,
    BackupTarget,
    BackupTargetSpec,
    ProtectedVolume,
    RemoveBackupTargetResponse,
    RunHistory,
    SetBackupTargetResponse,
    TransferProgress,
)
from tests.support.builders import a_node, a_snapshot, node_id
from tests.unit.scheduler.commands.cluster import call_as

URL, OTHER_URL = "s3:https://s3.example.test/a", "s3:https://s3.example.test/b"
FAR = BackupTargetRecord("far", BackupTargetSpec(URL), b"old", 1, 2.0, RunHistory(3.0))
NEAR = BackupTargetRecord(
    "near", BackupTargetSpec(OTHER_URL), expiries=RunHistory(problem="locked")
)
KEY, DATA = backup_target_key("far"), VolumeKey("shop", "shop_data")
UNCHANGED = (Compare(KEY, CompareField.MOD_REVISION, 7),)
CALL = call_as("root")
DAY_S = 86_400.0


def store(*records, **target_by_volume):
    """Return a store with targets, and the policies of shop; n1 has shop/data."""
    spec = ProjectSpec(
        "shop",
        volumes=tuple(VolumeSpec(key, f"shop_{key}") for key in target_by_volume),
        backups=tuple(BackupPolicy(*item) for item in target_by_volume.items()),
    )
    return replace(
        a_snapshot(nodes=[a_node(1)]),
        backup_targets={record.name: record for record in records},
        projects={"shop": ProjectRecord(spec)},
        volume_pins={DATA: VolumePin("shop", "shop_data", node_id(1), is_made=True)},
        mod_revisions={KEY: 7} if FAR in records else {},
    )


def check(name="new", url=OTHER_URL, passphrase="twelve chars", **spec):
    """Check a target beside the target far."""
    targets.check_target(
        store(FAR), name, BackupTargetSpec(url, **spec), BackupCredentials(passphrase)
    )


def test_a_target_with_an_invalid_name_url_schedule_keep_or_passphrase_is_refused():
    """The limits themselves are allowed, and a target may keep its own URL."""
    for allowed in (
        {"name": "a" * 63, "cluster_keep": 1},
        {"name": "far", "url": URL, "cluster_keep": 1_000},
        {"url": "node://n1/srv/backups", "cluster_schedule": "@daily"},
    ):
        check(**allowed)
    for refused, error in (
        ({"name": "a" * 64}, InvalidRequest),
        ({"name": "Far"}, InvalidRequest),
        ({"url": "node://n9/srv/backups"}, NotFound),
        ({"url": URL}, AlreadyExists),
        ({"cluster_schedule": "often"}, InvalidRequest),
        ({"cluster_keep": 0}, InvalidRequest),
        ({"cluster_keep": 1_001}, InvalidRequest),
        ({"passphrase": "eleven char"}, InvalidRequest),
        ({"passphrase": "twelve chars "}, InvalidRequest),
        ({"passphrase": "twelve\nchars"}, InvalidRequest),
    ):
        with pytest.raises(error):
            check(**refused)


def test_a_target_needs_no_name_only_if_it_is_the_only_one():
    """An error lists the others."""
    assert (
        targets.find_target(store(FAR), "") == targets.find_target(store(NEAR, FAR), "far") == FAR
    )
    for records, name, error, cause in (
        ((NEAR, FAR), "", InvalidRequest, "name one of: far, near"),
        ((FAR,), "near", NotFound, "no backup target near .*there are: far"),
        ((), "", NotFound, r"no backup target \(.*add`\)"),
    ):
        with pytest.raises(error, match=cause):
            targets.find_target(store(*records), name)


def test_a_replaced_target_keeps_its_backup_history_only_if_its_url_is_unchanged():
    """Those of another repository would promise backups that it lacks."""
    same = BackupTargetRecord("far", BackupTargetSpec(URL, cluster_keep=3), b"new", 2)
    moved = replace(same, spec=NEAR.spec)
    for record, stored in (
        (same, replace(same, created_unix_s=2.0, cluster_backups=RunHistory(3.0))),
        (moved, replace(moved, created_unix_s=CALL.now_unix_s)),
    ):
        draft = targets.set_target(store(FAR), record, CALL, may_replace=True)
        assert (draft.compares, draft.operations) == (UNCHANGED, (Put(KEY, encode(stored)),))
        assert (draft.snapshot_after, draft.reply) == (store(FAR), SetBackupTargetResponse())


def test_replacing_a_target_needs_opt_in_and_a_matching_revision():
    """A new one is stored only if its name is still free."""
    with pytest.raises(AlreadyExists):
        targets.set_target(store(FAR), FAR, CALL, may_replace=False)
    with pytest.raises(RevisionConflict, match="backup target far"):
        targets.set_target(store(FAR), FAR, replace(CALL, if_revision=6), may_replace=True)
    draft = targets.set_target(store(), FAR, CALL, may_replace=False)
    assert draft.compares == (Compare(KEY, CompareField.MOD_REVISION, 0),)


def test_a_cluster_has_at_most_20_targets():
    """One of them can still be replaced."""
    others = [replace(NEAR, name=f"t{number}") for number in range(19)]
    assert targets.set_target(store(*others), FAR, CALL, may_replace=False).operations
    assert targets.set_target(store(*others, FAR), FAR, CALL, may_replace=True).operations
    with pytest.raises(ResourceExhausted):
        targets.set_target(store(*others, FAR), NEAR, CALL, may_replace=False)


def test_a_target_in_use_is_removed_only_by_force():
    """One that cannot be read can be removed, and none without its name."""
    used, damaged = (
        store(FAR, data="far"),
        replace(store(FAR), backup_targets={}, damaged={KEY: "x"}),
    )
    for snapshot, force in ((store(FAR, data="near"), False), (used, True), (damaged, False)):
        draft = targets.remove_target(snapshot, "far", CALL, force=force)
        assert (draft.compares, draft.operations) == (UNCHANGED, (Delete(KEY),))
        assert (draft.snapshot_after, draft.reply) == (snapshot, RemoveBackupTargetResponse())
    for snapshot, name, error, cause in (
        (store(FAR, **dict.fromkeys("abcde", "far")), "far", FailedPrecondition, r"shop/e \("),
        (
            store(FAR, **dict.fromkeys("abcdef", "far")),
            "far",
            FailedPrecondition,
            "shop/e and more",
        ),
        (store(FAR), "", InvalidRequest, "needs a name"),
        (store(FAR), "near", NotFound, "no backup target"),
    ):
        with pytest.raises(error, match=cause):
            targets.remove_target(snapshot, name, CALL, force=False)


RESULTS = BackupStatus("shop", "shop_data", URL, 0.0, RunHistory(8.0), RunHistory(9.0), "paused")
LISTED = ProtectedVolume("shop", "data", "shop_data", "n1", "far", "@daily")
SAVED = replace(LISTED, backups=RunHistory(8.0), verifications=RunHistory(9.0), warning="paused")


@pytest.mark.parametrize(
    ("results", "expected"),
    [
        (None, LISTED),
        (RESULTS, SAVED),
        (replace(RESULTS, url=OTHER_URL), LISTED),
        (replace(RESULTS, shrinkage="empty"), replace(SAVED, warning="empty", is_suspect=True)),
    ],
)
def test_a_volume_shows_only_the_results_of_its_present_repository(results, expected):
    """A suspect backup outweighs other warnings."""
    snapshot = replace(store(FAR, data="far"), backup_statuses={DATA: results} if results else {})
    progress = TransferProgress("backing up")
    listed = list(status.describe_protected_volumes(snapshot, "shop", {DATA: progress}))
    assert listed == [replace(expected, running=progress, retention=DEFAULT_RETENTION)]
    assert not list(status.describe_protected_volumes(snapshot, "bank", {}))


def test_a_missing_target_shows_in_the_list_a_warning_and_an_event():
    """It shows in the list, in the warnings of a deployment, and as an event."""
    snapshot, cause = store(FAR, data="far", wal="near"), "there is no backup target near;"
    _, wal = status.describe_protected_volumes(snapshot, "", {})
    assert (wal.volume, wal.node, wal.backups.problem.startswith(cause)) == ("wal", "", True)
    (warning,) = status.list_missing_target_warnings(snapshot, snapshot.projects["shop"].spec)
    assert warning.startswith(f"shop/wal is not backed up: {cause}")
    (event,) = status.list_missing_target_events(snapshot)
    assert (event.kind, event.level, event.subject) == (
        EventKind.VOLUME,
        EventLevel.WARNING,
        "shop/wal",
    )
    assert (cause in event.message, event.reason) == (True, "backup target missing")


def test_targets_are_listed_with_their_volumes_and_results():
    """By name."""
    assert list(status.describe_targets(store(NEAR, FAR, data="far", wal="far"))) == [
        BackupTarget("far", FAR.spec, 2, RunHistory(3.0)),
        BackupTarget("near", NEAR.spec, 0, problem="locked"),
    ]


@pytest.mark.parametrize(
    ("text", "limit_s"),
    [("* * * * *", 60 + 300), ("0 * * * *", 2 * 3_600), ("0 0 * * *", DAY_S + 6 * 3_600)],
)
def test_a_backup_is_overdue_one_period_after_its_time(text, limit_s):
    """At least five minutes, and at most six hours."""
    schedule = Schedule.parse(text)
    assert not history.is_overdue(schedule, DAY_S, DAY_S + limit_s)
    assert history.is_overdue(schedule, DAY_S, DAY_S + limit_s + 0.5)


@pytest.mark.parametrize(
    ("results", "options", "is_due"),
    [
        (RunHistory(0.0, 100.0, 1), {"now_unix_s": 159.5}, False),
        (RunHistory(0.0, 100.0, 1), {"now_unix_s": 160.0, "since_unix_s": 100.0}, True),
        (RunHistory(0.0, 100.0, 1), {"now_unix_s": 160.0, "retries_max": 1}, True),
        (RunHistory(0.0, 100.0, 2), {"now_unix_s": 9_000.0, "retries_max": 1}, False),
        (RunHistory(200.0, 100.0), {"now_unix_s": 9_000.0}, False),
        (RunHistory(0.0, 9_000.0, 1), {"now_unix_s": 100.0}, True),
        (RunHistory(DAY_S + 300), {"now_unix_s": DAY_S}, False),
        (RunHistory(DAY_S + 300.5), {"now_unix_s": DAY_S}, True),
    ],
)
def test_is_due_honours_retry_delay_and_limit_and_ignores_future_results(results, options, is_due):
    """A result that is more than five minutes ahead does not count."""
    options = {"since_unix_s": 1.0, **options}
    assert history.is_due(Schedule.parse("0 0 * * *"), results, **options) is is_due


def test_a_failure_is_stored_with_its_cause():
    """The last success stays."""
    after = history.record_failure(RunHistory(1.0, 2.0, 3), "x" * 2_000, 4.0)
    assert after == RunHistory(1.0, 4.0, 4, "x" * 1_000)


def test_the_node_of_a_target_is_not_removed_while_its_backups_can_be_saved():
    """Other nodes, and one that is down, may go."""
    nas = BackupTargetRecord("nas", BackupTargetSpec("node://n2/srv/backups"))
    snapshot = replace(
        a_snapshot(nodes=[a_node(1), a_node(2)]), backup_targets={"nas": nas, "far": FAR}
    )
    assert "backup target nas" in find_data_loss(snapshot, {}, node_id(2)).message
    assert find_data_loss(snapshot, {}, node_id(1)) is None
    down = {node_id(2): NodeObservation(NodeCondition.DOWN, 0.0)}
    assert find_data_loss(snapshot, down, node_id(2)) is None
