"""Which data the protection defaults reach, what they leave out and why, and how they change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.compose.mounts.imported_files import mark_as_imported
from dray.data.retention import format_retention, parse_retention, write_default_retention
from dray.errors import InvalidRequest, NotFound, PermissionDenied
from dray.model import (
    Availability,
    BackupPolicy,
    Mount,
    MountKind,
    ProjectSpec,
    Retention,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    SetOptions,
    VolumeLoss,
    VolumeSpec,
)
from dray.model.retention import DEFAULT_RETENTION
from dray.scheduler.commands.core.rules.backups import with_merged_backups
from dray.scheduler.features.protection.core.changes import apply_change
from dray.scheduler.features.protection.core.coverage import describe_change
from dray.scheduler.features.volumes.core.backups.volumes import list_policy_volumes
from dray.scheduler.features.volumes.core.intents import (
    explain_premature_conversion,
    is_conversion_due,
)
from dray.scheduler.features.volumes.core.restore_plan import (
    build_restored_pin,
    describe_destination,
)
from dray.scheduler.features.volumes.handlers.backups import find_permitted_volume
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.planning.reconcile.data.protection import (
    explain_no_copies,
    list_backup_policies,
)
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.store.core.keys import PROTECTION_KEY
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord
from dray.views import BackupTargetSpec, ProtectionChange, ProtectionDefaults, Role, User
from tests.support.builders import a_slot, a_task
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    N1,
    N2,
    also_mounting,
    cluster,
    declare,
    group_of,
    service,
    with_extensions,
    with_managers,
    with_node,
    with_record,
    with_state,
    with_store,
)

PLAIN, WAL = VolumeSpec("data", "shop_data"), VolumeSpec("wal", "shop_wal")
DB = service(loss_max_s=0.0)
ALL = {"copies": 2, "volume_loss_max_s": 60.0, "backup_target": "s3"}
HOST_PATH = Mount(MountKind.BIND, "/srv/files", "/files")


def plain(*services, volumes=(PLAIN,), zones="aaa", tasks=None):
    """Return a cluster whose file has no keys, and whose volumes are plain ones on n1."""
    view = declare(cluster(*services or [DB], zones=zones, tasks=tasks), *volumes)
    pins = {key: replace(pin, replication=None) for key, pin in view.snapshot.volume_pins.items()}
    targets = {"s3": BackupTargetRecord("s3", BackupTargetSpec("s3://bucket"))}
    return with_store(view, volume_pins=pins, backup_targets=targets)


def converted(view):
    """Let shop/data be in its pool."""
    pin = replace(view.snapshot.volume_pins[DATA], replication=group_of(cluster()).volumes[0].state)
    return with_store(view, volume_pins={DATA: pin})


def protect(view, *projects, resets=False, **values):
    """Change the defaults."""
    change = ProtectionChange(projects, ProtectionDefaults(**values), resets)
    return replace(view, snapshot=apply_change(view.snapshot, change))


def preview(view, *projects, **values):
    """Return the data after a change, by name; without values, all defaults are set."""
    after = protect(view, *projects, **values or ALL).snapshot
    return {data.volume: data for data in describe_change(view, after, ())}


def summarize(data):
    """Return copies, volume_loss and backup target."""
    return data.copies, data.volume_loss_max_s, data.backup_target


def test_without_defaults_no_volume_is_replicated_or_backed_up():
    """An upgrade switches nothing on."""
    snapshot = plain().snapshot
    assert (list_groups(snapshot), list_policy_volumes(snapshot)) == ([], [])


def test_defaults_protect_a_plain_volume_and_name_the_services_that_pause():
    """A service that only reads the volume pauses too."""
    reader = also_mounting(service("web", (), 0.0), Mount(MountKind.VOLUME, "data", "/d", True))
    data = preview(plain(DB, reader, service("cache", (), 0.0)))["data"]
    assert (summarize(data), data.gaps, data.is_changed) == ((2, 60.0, "s3"), (), True)
    assert data.paused_services == ("shop/db", "shop/web")


def test_default_volume_failover_starts_after_conversion_even_for_read_only_mounts():
    """Until then it has no replica to wait for."""
    reader = also_mounting(service("web", (), 0.0), Mount(MountKind.VOLUME, "data", "/d", True))
    for user in (DB, reader):
        view = protect(plain(user), **ALL)
        assert (group_of(view).loss_max_s, group_of(converted(view)).loss_max_s) == (0.0, 60.0)


def test_with_default_copies_a_new_volume_is_pushed_to_its_node_as_replicated():
    """So a later project never pauses."""
    view = protect(plain(tasks={1: [a_task(1, a_slot(1, "db"))]}), **ALL)
    [parts] = build_assignment_push(view.snapshot, N1).projects
    assert [volume.copies for volume in parts.volumes] == [2]


def test_explicit_compose_settings_override_the_protection_defaults():
    """Also those that ask for less."""
    single = replace(PLAIN, has_explicit_single_copy=True)
    assert summarize(preview(plain(volumes=(single,)))["data"]) == (1, 0.0, "s3")
    waiting = with_extensions(DB, has_explicit_wait=True)
    assert summarize(preview(plain(waiting))["data"]) == (2, 0.0, "s3")
    view = plain(service(loss_max_s=300.0), volumes=(replace(PLAIN, copies=3),))
    assert summarize(preview(view)["data"]) == (3, 300.0, "s3")
    for policy in (BackupPolicy("data", "other"), BackupPolicy("data", "", "never")):
        record = ProjectRecord(ProjectSpec("shop", volumes=(PLAIN,), backups=(policy,)))
        view = protect(with_store(plain(), projects={"shop": record}), **ALL)
        targets = [volume.policy.target for volume in list_policy_volumes(view.snapshot)]
        assert targets == (["other"] if policy.target else [])


MEMBER = with_extensions(DB, member_set=SetOptions("pg"))
PEER = with_extensions(service("db2", ("wal",), 0.0), member_set=SetOptions("pg"))
LEFT_OUT = {
    "has one node": (plain(zones="a"), (1, 0.0, "s3")),
    "replicate each other": (plain(MEMBER, PEER, volumes=(PLAIN, WAL)), (1, 0.0, "s3")),
    "global service": (plain(replace(DB, mode=ServiceMode(ServiceModeKind.GLOBAL))), (1, 0.0, "")),
    "driver nfs": (plain(volumes=(replace(PLAIN, driver="nfs"),)), (1, 0.0, "")),
    "placeholders": (plain(volumes=(replace(PLAIN, name="d{{.Task.Slot}}"),)), (1, 0.0, "s3")),
    "also need /srv/files": (plain(also_mounting(DB, HOST_PATH)), (2, 0.0, "s3")),
    "5m15s or more": (
        plain(volumes=(replace(PLAIN, copies=2, replication_interval_s=300.0),)),
        (2, 0.0, "s3"),
    ),
    "the only manager": (with_managers(plain(), N1), (2, 60.0, "s3")),
}
NO_FAILURES = {"replicate each other"}


@pytest.mark.parametrize("reason", LEFT_OUT)
def test_a_default_that_does_not_suit_a_volume_is_skipped_with_a_reason(reason):
    """The other defaults still apply to it."""
    view, expected = LEFT_OUT[reason]
    data = preview(view)["data"]
    assert summarize(data) == expected
    assert reason in " ".join(data.gaps)
    assert (reason in " ".join(data.unaccepted_gaps)) == (reason not in NO_FAILURES)


def with_options(**options):
    """Return shop/data with options of the local driver."""
    return replace(PLAIN, driver_opts=tuple(sorted(options.items())))


BOUND = with_options(type="none", o="bind", device="/srv/db/")
READER = also_mounting(service("web", (), 0.0), Mount(MountKind.VOLUME, "data", "/d", True))
SOCKET = Mount(MountKind.BIND, "/var/run/docker.sock", "/s")


@pytest.mark.parametrize(
    ("user", "volume", "gaps"),
    [
        (DB, BOUND, {"no replica": "set `x-dray: {copies: 1}` on the volume"}),
        (DB, replace(BOUND, has_explicit_single_copy=True), {}),
        (
            DB,
            replace(PLAIN, external=True),
            {"no replica": "`name: ", "no backup": "backup: false"},
        ),
        (
            also_mounting(DB, HOST_PATH),
            PLAIN,
            {"no replica": "volume_loss: wait}` on db", "no failover": "volume_loss: wait"},
        ),
        (with_extensions(also_mounting(DB, HOST_PATH), has_explicit_wait=True), PLAIN, {}),
        (with_extensions(DB, has_explicit_wait=True), PLAIN, {}),
        (with_extensions(DB, volume_loss=VolumeLoss.ACCEPT), BOUND, {}),
        (also_mounting(DB, SOCKET), PLAIN, {}),
        (DB, with_options(type="tmpfs", device="tmpfs"), {}),
        (READER, BOUND, {}),
        (READER, replace(PLAIN, external=True), {}),
    ],
)
def test_only_written_data_that_nobody_has_exempted_is_a_failure(user, volume, gaps):
    """Each gap says how to accept it."""
    view = plain(user, volumes=(volume,))
    texts = [gap for data in preview(view).values() for gap in data.unaccepted_gaps]
    found = dict(text.split(": ", 1) for text in texts)
    assert found.keys() == gaps.keys()
    assert all(advice in found[kind] for kind, advice in gaps.items())
    exempt = protect(protect(view, **ALL), "shop", copies=1, backup_target="")
    assert not any(data.unaccepted_gaps for data in describe_change(exempt, exempt.snapshot, ()))


def test_an_opt_out_or_another_owner_accepts_the_gaps_of_an_external_volume():
    """The owner's volume is judged instead, but only while the defaults reach it."""
    volume = replace(PLAIN, external=True, has_explicit_single_copy=True)
    spec = ProjectSpec("shop", volumes=(volume,), backups=(BackupPolicy("data", "", "never"),))
    data = preview(with_store(plain(), projects={"shop": ProjectRecord(spec)}))["data"]
    assert (len(data.gaps), data.unaccepted_gaps) == (2, ())
    view = plain(volumes=(replace(PLAIN, external=True),))
    view = with_store(
        view,
        projects={**view.snapshot.projects, "old": ProjectRecord(ProjectSpec("old"))},
        volume_pins={VolumeKey("old", "shop_data"): VolumePin("old", "shop_data", N1)},
    )
    assert preview(view)["data"].unaccepted_gaps  # no service of the owner mounts it

    reader = replace(view.snapshot.services[ServiceKey("shop", "db")], project="old", spec=READER)
    owner = ProjectRecord(ProjectSpec("old", volumes=(PLAIN,)))
    view = with_store(
        view,
        projects={**view.snapshot.projects, "old": owner},
        services={**view.snapshot.services, ServiceKey("old", "web"): reader},
    )
    after = protect(view, backup_target="s3", copies=2).snapshot
    one_node = replace(after, nodes={N1: after.nodes[N1]})
    failing = [data.project for data in describe_change(view, one_node, ()) if data.unaccepted_gaps]
    assert failing == ["old"]  # although its own service only reads


@pytest.mark.parametrize("user", [READER, service("web", (), 0.0)])
def test_a_restore_replaces_no_bound_directory_that_the_project_does_not_write_to(user):
    """Its files are those of another program."""
    snapshot = plain(user, volumes=(BOUND,)).snapshot
    volume = find_permitted_volume(snapshot, "", "shop", "data")
    with pytest.raises(NotFound, match="binds /srv/db, to which no service of shop writes"):
        describe_destination(snapshot, volume, may_be_undeclared=True)


def test_a_volume_that_binds_a_directory_is_backed_up_and_restored_as_that_directory():
    """Compose may have created it, so its node never reports it. A tenant's is left out."""
    pin = VolumePin("shop", "shop_data", N1)
    view = protect(with_store(plain(volumes=(BOUND,)), volume_pins={DATA: pin}), **ALL)
    [volume] = list_policy_volumes(view.snapshot)
    assert (volume.label, volume.source, volume.pin) == ("data", "/srv/db", pin)
    target = describe_destination(view.snapshot, volume, may_be_undeclared=False)
    assert (target.name, target.made) == ("/srv/db", None)
    assert not build_restored_pin(with_store(view, assignments={}), DATA, N2, "restore").is_made
    view = with_store(view, users={"ann": User("ann", Role.TENANT, ("shop",))})
    assert not list_policy_volumes(view.snapshot)
    with pytest.raises(PermissionDenied, match="a node's directory"):
        find_permitted_volume(view.snapshot, "ann", "shop", "data")


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_file_that_an_import_left_on_its_node_gets_advice_that_applies(is_imported):
    """Its Compose file has a relative path already."""
    mount = mark_as_imported(HOST_PATH) if is_imported else HOST_PATH
    gaps = " ".join(preview(plain(also_mounting(DB, mount)))["/srv/files"].gaps)
    assert ("`:ro`" in gaps, "relative path" in gaps) == (is_imported, not is_imported)


@pytest.mark.parametrize("node", [N1, N2])
def test_conversion_to_a_replicated_volume_waits_until_two_nodes_have_btrfs(node):
    """The conversion would give it no replica."""
    view = protect(plain(zones="aa"), **ALL)
    assert not explain_premature_conversion(view, group_of(view))
    info = replace(view.observed.nodes[node].info, missing_capabilities=("btrfs",))
    view = with_node(view, node, info=info)
    assert "missing: btrfs" in explain_premature_conversion(view, group_of(view))


@pytest.mark.parametrize("availability", [Availability.DRAIN, Availability.PAUSE])
def test_a_conversion_stops_no_service_on_a_node_that_would_not_start_it_again(availability):
    """Its only copy is there, so it would stay down."""
    view = protect(plain(tasks={1: [a_task(1, a_slot(1, "db"))]}), **ALL)
    view = with_record(view, N1, availability=availability)
    assert "dray node activate" in explain_premature_conversion(view, group_of(view))
    assert not is_conversion_due(view, group_of(view))
    idle = replace(view, snapshot=replace(view.snapshot, assignments={}))
    assert is_conversion_due(idle, group_of(idle))


def test_a_volume_that_was_replicated_for_another_project_is_not_converted():
    """Its node would refuse that, and hold up the other volumes of its services."""
    taken = VolumeSpec("data", "old_data")
    view = protect(plain(volumes=(taken,)), **ALL)
    assert explain_no_copies(view.snapshot, "shop", taken) == ""
    pin = replace(converted(plain()).snapshot.volume_pins[DATA], project="old", volume=taken.name)
    view = with_store(view, volume_pins={VolumeKey("old", taken.name): pin})
    assert "was replicated for old" in explain_no_copies(view.snapshot, "shop", taken)


def test_written_host_directories_and_external_volumes_are_backed_up():
    """Read-only paths, system paths and single files are not."""
    others = Mount(MountKind.BIND, "/srv/conf", "/c", True), Mount(MountKind.BIND, "/run/x", "/x")
    view = plain(also_mounting(DB, HOST_PATH, *others), volumes=(replace(PLAIN, external=True),))
    assert {name: d.backup_target for name, d in preview(view).items()} == {
        "/srv/files": "s3",
        "data": "",  # its owner backs it up
    }
    found = VolumePin("shop", "shop_data", N1, is_external=True)
    view = protect(with_store(view, volume_pins={DATA: found}), **ALL)
    assert [volume.pin for volume in list_policy_volumes(view.snapshot)] == [None, found]
    status = BackupStatus("shop", "/srv/files", "s3://bucket", is_file=True)
    view = with_store(view, backup_statuses={VolumeKey("shop", "/srv/files"): status})
    assert [volume.label for volume in list_policy_volumes(view.snapshot)] == ["data"]


def test_tenant_volumes_get_only_backups_from_cluster_defaults_all_from_project_ones():
    """That is the backup of its named volumes."""
    view = plain(DB, also_mounting(service("web", (), 0.0), HOST_PATH))
    view = with_store(view, users={"ann": User("ann", Role.TENANT, ("sh*",))})
    assert list(map(summarize, preview(view).values())) == [(1, 0.0, ""), (1, 0.0, "s3")]
    named = preview(view, "shop")
    assert list(map(summarize, named.values())) == [(1, 0.0, "s3"), (2, 60.0, "s3")]


def test_a_replicated_volume_is_converted_back_only_when_an_admin_or_its_file_asks():
    """Other changes of the cluster are no reason to stop its services."""

    def is_converted_back(view):
        return group_of(view).volumes[0].needs_conversion

    view = converted(protect(plain(), **ALL))
    assert not is_converted_back(converted(protect(plain(zones="a"), **ALL)))
    assert not is_converted_back(with_store(view, users={"a": User("a", Role.TENANT, ("*",))}))
    unreadable = with_store(view, protection=None, damaged={PROTECTION_KEY: "bad"})
    assert not is_converted_back(with_state(unreadable, holders=(N2,)))
    assert is_converted_back(protect(view, resets=True))
    assert is_converted_back(protect(view, "shop", copies=1))


def test_project_defaults_inherit_unset_values_from_the_cluster_defaults():
    """Resetting it leaves the other defaults."""
    view = protect(protect(plain(), **ALL), "shop", "blog", copies=3, backup_target="")
    assert summarize(preview(view, backup_keep=3)["data"]) == (3, 60.0, "")
    view = protect(view, "shop", resets=True)
    assert [defaults.project for defaults in view.snapshot.protection.defaults] == ["", "blog"]
    assert protect(protect(view, "blog", resets=True), resets=True).snapshot.protection is None


@pytest.mark.parametrize(
    "values",
    [
        {"copies": 0},
        {"copies": 6},
        {"volume_loss_max_s": 29.0},
        {"volume_loss_max_s": float("inf")},
        {"volume_loss_max_s": float("nan")},
        {"backup_keep": 0},
        {"backup_keep_tiers": Retention()},
        {"backup_keep_tiers": Retention(daily=-1)},
        {"backup_keep_tiers": Retention(within_s=float("nan"))},
        {"backup_schedule": ""},
        {"backup_schedule": "61 * * * *"},
        {"backup_target": "unknown"},
    ],
)
def test_invalid_defaults_are_refused(values):
    """The API has the limits of the keys in a file."""
    with pytest.raises((InvalidRequest, NotFound)):
        protect(plain(), **values)


@pytest.mark.parametrize("text", ["3", "14", "default", "within=48h,daily=7,yearly=2"])
def test_a_projects_keep_replaces_the_clusters_tiers(text):
    """Without any, the default reaches back a year; a written 14 means 14."""
    view = protect(plain(), **ALL)
    assert list_backup_policies(view.snapshot, "shop")[0].retention == DEFAULT_RETENTION
    view = protect(view, backup_keep_tiers=Retention(monthly=3))
    own = write_default_retention(ProtectionDefaults(), parse_retention(text))
    view = protect(
        view, "shop", backup_keep=own.backup_keep, backup_keep_tiers=own.backup_keep_tiers
    )
    assert format_retention(list_backup_policies(view.snapshot, "shop")[0].retention) == text


@pytest.mark.parametrize("text", ["", "-1", "dayly=1", "daily=1,daily=2", "daily=x", "within=1y"])
def test_a_mistyped_keep_is_refused(text):
    """It must not be read as a smaller one."""
    with pytest.raises(InvalidRequest):
        parse_retention(text)


def test_a_revert_restores_an_opt_out_of_backups():
    """A revert keeps the higher `keep`, which an opt-out does not have."""
    stored, opt_out = [BackupPolicy("data", "s3", keep=30)], (BackupPolicy("data", "", "never"),)
    spec = ProjectSpec("shop", volumes=(PLAIN,), backups=opt_out)
    merged = with_merged_backups(spec, stored, spec, [DB], is_partial=True, is_revert=True)
    assert merged.backups == opt_out
