"""Which data a policy means, what is saved together, and where it is restored."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition, InvalidRequest, NotFound, PermissionDenied
from dray.model import Fault, FaultKind, ServiceKey, VolumeSpec
from dray.scheduler.commands.core import projects
from dray.scheduler.features.volumes.core import restore_plan
from dray.scheduler.features.volumes.core.backups import volumes
from dray.scheduler.planning.replication.groups import lineage_of
from dray.scheduler.store.core.records import VolumeCopy
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import VolumeTarget
from tests.support.builders import a_record, a_slot, a_task
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.cluster import call_as
from tests.unit.scheduler.features.volumes.builders import (
    N1,
    N2,
    N3,
    NOW_S,
    cluster,
    lose,
    with_node,
    with_record,
    with_store,
)
from tests.unit.scheduler.features.volumes.operation_builders import (
    POOLED,
    pause,
    silence,
    with_tasks,
)
from tests.unit.scheduler.features.volumes.writer_builders import add_pins, db, on, with_pins

FILE = """
services:
  db:
    image: postgres
    volumes: ["data:/var/lib/postgresql/data", "wal:/wal", "/run:/host"]
    deploy: {placement: {constraints: [node.labels.zone == a]}}
  archiver:
    image: app
    volumes: ["wal:/wal:ro", "archive:/archive", "hourly:/hourly"]
    healthcheck: {test: "true"}
  app:
    image: app
    volumes:
      - {type: bind, source: /srv/app, target: /data, x-dray: {backup: {to: s3}}}
      - /srv/in:/in:ro
      - part:/part
  checked:
    image: app
    volumes: ["/srv/app:/data"]
    healthcheck: {test: "true"}
volumes:
  data: {name: pg, x-dray: {backup: {to: s3}}}
  wal: {x-dray: {backup: {to: s3}}}
  archive: {x-dray: {backup: {to: s3}}}
  hourly: {x-dray: {backup: {to: s3, schedule: "@hourly"}}}
  part: {name: "part{{.Task.Slot}}", labels: {a: b}, x-dray: {backup: {to: s3}}}
  plain: {name: other}
  theirs: {external: true}
"""
DB, ARCHIVER, APP, CHECKED = (
    a_task(number, a_slot(1, name))
    for number, name in enumerate(("db", "archiver", "app", "checked"))
)
PG = VolumeKey("shop", "pg")


def deploy():
    """Return the project on four nodes, without tasks and data; n4 may not run db."""
    view = with_store(cluster(zones="aaab"), projects={}, volume_pins={})
    request = projects.ApplyRequest(load_project(FILE))
    draft = projects.apply_project(view.snapshot, request, call_as(""))
    return replace(view, snapshot=draft.snapshot_after)


EMPTY = deploy()
NAMES = ("pg", "shop_wal", "shop_archive", "shop_hourly", "part1", "other")
SHOP = with_pins(EMPTY, *(on(1, name) for name in NAMES), on(1, "/srv/app", is_made=False))
RUNNING = with_tasks(SHOP, {1: [DB, ARCHIVER, APP, CHECKED]})


def find(name, view=SHOP):
    """Return a volume of shop."""
    return volumes.find_policy_volume(view.snapshot, "shop", name)


def test_policy_volumes_are_listed_per_copy_with_a_pin_only_if_they_have_data():
    """A directory has data once it is pinned, and a volume once its node has reported it."""
    view = with_pins(
        EMPTY,
        on(1, "pg"),
        on(1, "shop_wal", is_made=False),
        on(1, "shop_archive", is_removed=True),
        on(1, "shop_hourly", "bank"),
        on(1, "/srv/app", is_made=False),
        on(2, "/srv/app//2", is_made=False),
        on(2, "part2"),
    )
    listed = volumes.list_policy_volumes(view.snapshot)
    assert [(v.label, v.key.volume, v.name_on_node, bool(v.pin)) for v in listed] == [
        ("/srv/app", "/srv/app", "/srv/app", True),
        ("/srv/app//2", "/srv/app//2", "/srv/app", True),
        ("archive", "shop_archive", "shop_archive", False),
        ("data", "pg", "pg", True),
        ("hourly", "shop_hourly", "shop_hourly", False),
        ("part2", "part2", "part2", True),
        ("wal", "shop_wal", "shop_wal", False),
    ]
    assert {(v.key.project, v.policy.target) for v in listed} == {("shop", "s3")}


@pytest.mark.parametrize(
    ("name", "label", "volume", "target", "has_data"),
    [
        ("data", "data", "pg", "s3", True),
        ("pg", "data", "pg", "s3", True),
        ("plain", "plain", "other", "", True),
        ("other", "plain", "other", "", True),
        ("new", "new", "shop_new", "", False),
        ("shop_new", "shop_new", "shop_new", "", False),
        ("/srv/in", "/srv/in", "/srv/in", "", False),
        ("gone", "gone", "shop_gone", "", False),
    ],
)
def test_a_volume_is_found_with_or_without_a_policy(name, label, volume, target, has_data):
    """An unknown one gets the name that Compose would give it."""
    item = find(name, add_pins(SHOP, on(1, "shop_gone", is_removed=True)))
    assert (item.label, item.key, bool(item.pin)) == (label, VolumeKey("shop", volume), has_data)
    assert (item.policy.volume, item.policy.target) == (label, target)


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (RUNNING, ["pg", "shop_wal", "shop_archive"]),
        (with_tasks(SHOP, {1: [DB], 2: [ARCHIVER]}), ["pg", "shop_wal"]),
        (SHOP, ["pg"]),
        (add_pins(RUNNING, on(2, "shop_wal")), ["pg"]),
        (add_pins(RUNNING, on(1, "shop_wal", is_removed=True)), ["pg"]),
        (add_pins(RUNNING, on(1, "shop_wal", export="nfs4 files:/")), ["pg"]),
        (add_pins(RUNNING, on(1, "pg", export="nfs4 files:/")), ["pg"]),
    ],
)
def test_volumes_sharing_a_task_node_and_schedule_are_backed_up_together(view, expected):
    """Also through another volume; but only those with data on the same node."""
    keys = volumes.list_saved_together(view.snapshot, find("data", view))
    assert [key.volume for key in keys] == expected


def test_backing_up_a_volume_without_data_or_on_nfs_is_refused():
    """A network file system is backed up on its server."""
    with pytest.raises(NotFound, match="shop/data has no data"):
        volumes.list_saved_together(EMPTY.snapshot, find("data", EMPTY))
    with pytest.raises(NotFound, match="no data that dray keeps"):
        volumes.require_pin(find("db.1.x7k2mq@/var/log", EMPTY))
    with pytest.raises(FailedPrecondition, match="network file system"):
        volumes.require_pin(find("data", with_pins(SHOP, on(1, "pg", export="nfs4 files:/"))))


def find_user(name, view=RUNNING, service=""):
    """Return the task that runs a volume's hooks."""
    volume = find(name, view)
    volume = replace(volume, policy=replace(volume.policy, service=service))
    return volumes.find_service_task(view.snapshot, volume, "the hook")


def test_hooks_run_in_the_named_service_or_else_in_a_writer_with_a_health_check():
    """Never in a task that stops, is on another node, or has no known revision."""
    assert (find_user("wal").task, find_user("/srv/app").task) == (DB, CHECKED)
    assert find_user("wal", service="archiver").task == ARCHIVER
    unusable = {1: [replace(DB, stop=True), replace(DB, service_revision=9)], 2: [DB]}
    with pytest.raises(FailedPrecondition, match=r"the hook of shop/data needs.* no service that"):
        find_user("data", with_tasks(SHOP, unusable))
    with pytest.raises(FailedPrecondition, match="shop/db is not running"):
        find_user("wal", with_tasks(SHOP, {1: [ARCHIVER]}), "db")


def test_verification_lists_unrestored_mounts_and_refuses_an_unrestored_database():
    """It is refused if that is the database, which would be healthy with new data."""
    db, archiver = find_user("data"), find_user("archive")
    assert volumes.describe_unrestored_mounts(db, ["pg", "shop_wal"]) == ""
    assert volumes.describe_unrestored_mounts(db, ["pg"]) == ", with nothing in shop_wal"
    assert volumes.describe_unrestored_mounts(archiver, []) == ""
    with pytest.raises(FailedPrecondition, match="would prove nothing: its database is in pg"):
        volumes.describe_unrestored_mounts(db, ["shop_wal"])


# ---- restores


def describe(name, view=SHOP, may_be_undeclared=True):
    """Return what a node is told to restore."""
    volume = find(name, view)
    return restore_plan.describe_destination(
        view.snapshot, volume, may_be_undeclared=may_be_undeclared
    )


@pytest.mark.parametrize(
    ("name", "on_node", "made"),
    [
        ("data", "pg", VolumeSpec("data", "pg")),
        ("part1", "part1", VolumeSpec("part", "part1", labels=(("a", "b"),))),
        ("new", "shop_new", VolumeSpec("new", "shop_new")),
        ("/srv/app", "/srv/app", None),
    ],
)
def test_a_restored_volume_is_made_as_its_project_declares_it(name, on_node, made):
    """A tenant may restore only those."""
    expected = VolumeTarget("", on_node, "shop", made=made)
    assert describe(name, may_be_undeclared=name == "new") == expected


@pytest.mark.parametrize(
    ("name", "options", "error"),
    [
        ("/srv/in", {}, NotFound),
        ("/srv/other", {}, NotFound),
        ("/run", {}, NotFound),
        ("theirs", {}, FailedPrecondition),
        ("new", {"may_be_undeclared": False}, PermissionDenied),
        ("a/b", {}, InvalidRequest),
        (
            "/srv/app",
            {"view": with_pins(SHOP, on(1, "/srv/app", export="nfs4 f:/"))},
            FailedPrecondition,
        ),
    ],
)
def test_restoring_to_a_read_only_system_foreign_or_invalid_target_is_refused(name, options, error):
    """Not a directory that it only reads, nor one of the system."""
    with pytest.raises(error):
        describe(name, **options)


LOST = lose(SHOP)
FAULT = Fault(next(iter(FaultKind)), 0.0, "")


@pytest.mark.parametrize(
    ("view", "requested", "expected"),
    [
        (with_pins(EMPTY, on(3, "pg"), on(2, "shop_wal")), "", "n3"),
        (SHOP, "n3", "n3"),
        (add_pins(LOST, on(3, "shop_archive")), "", "n3"),
        (add_pins(LOST, on(3, "shop_archive", is_removed=True)), "", "n2"),
        (add_pins(LOST, on(3, "shop_archive", export="nfs4 files:/")), "", "n2"),
        (add_pins(LOST, on(3, "other"), on(3, "shop_wal", "bank")), "", "n2"),
        (pause(LOST, N2), "", "n3"),
        (silence(LOST, N2), "", "n3"),
        (with_node(LOST, N2, faults=(FAULT,)), "", "n3"),
        (with_record(LOST, N2, labels=()), "", "n3"),
        (with_tasks(LOST, {2: [APP]}), "", "n3"),
        (
            with_tasks(add_pins(LOST, on(1, "pg", stale_copies=(VolumeCopy(N2),))), {3: [APP]}),
            "",
            "n3",
        ),
    ],
)
def test_a_volume_is_restored_beside_its_services_other_data(view, requested, expected):
    """Else on the least busy node that can run them, and that has no stale copy to overwrite."""
    node = restore_plan.choose_restore_node(
        view.snapshot, view.observed.nodes, find("data", view), requested
    )
    assert node.name == expected


def test_a_restore_to_a_node_where_its_services_cannot_start_is_refused():
    """Also those of the volumes that must be beside it."""
    with pytest.raises(FailedPrecondition, match="shop/db could not start after the restore: n4"):
        restore_plan.choose_restore_node(SHOP.snapshot, SHOP.observed.nodes, find("archive"), "n4")


@pytest.mark.parametrize(
    ("old", "node", "generation"),
    [
        (on(1, "pg", is_made=False, is_given_up=True), N1, 1),
        (on(1, "pg", is_removed=True), N1, 2),
        (on(1, "pg"), N3, 2),
        (on(1, "/srv/app"), N1, 1),
        (on(1, "/srv/app"), N3, 2),
    ],
)
def test_a_restore_pins_the_volume_to_its_node_with_the_right_generation(old, node, generation):
    """It counts as made, so that no empty volume takes its place; nodes report no directories."""
    key = VolumeKey("shop", old.volume)
    pin = restore_plan.build_restored_pin(with_pins(SHOP, old), key, node, "r")
    assert (pin.node_id, pin.generation, pin.is_made) == (node, generation, key == PG)
    assert (pin.is_removed, pin.is_given_up) == (False, False)
    assert pin.since_unix_s == (NOW_S if generation == 2 else 0.0)


def test_a_restore_refuses_a_volume_in_use_and_starts_a_new_lineage():
    """A replicated volume gets the restore as its origin."""
    with pytest.raises(FailedPrecondition, match="shop/db uses the volume"):
        restore_plan.build_restored_pin(RUNNING, PG, N2, "r")
    pin = restore_plan.build_restored_pin(
        with_pins(SHOP, replace(POOLED, volume="pg")), PG, N1, "r"
    )
    assert (lineage_of(pin), pin.since_unix_s) == ("2-r", NOW_S)


def test_a_restore_refuses_dot_dot_in_a_templated_path():
    """A placeholder matches any text."""
    spec = db(source="/srv/{{.Node.Hostname}}")
    view = with_store(EMPTY, services={ServiceKey("shop", "db"): a_record(spec)})
    assert describe("/srv/n1", view).name == "/srv/n1"
    with pytest.raises(NotFound):
        describe("/srv/..", view)


def test_a_volume_does_not_get_the_policy_of_another_projects_same_named_volume():
    """Both have the same key."""
    volume = volumes.find_policy_volume(SHOP.snapshot, "bank", "data")
    assert (volume.key, volume.policy.target) == (VolumeKey("bank", "bank_data"), "")


def test_pooled_volumes_of_a_project_are_backed_up_together_without_a_shared_task():
    """A plain one is left out: copying it would lengthen the database's pause."""
    view = add_pins(
        SHOP, *(on(1, name, replication=POOLED.replication) for name in ("pg", "shop_archive"))
    )
    keys = volumes.list_saved_together(view.snapshot, find("data", view))
    assert [key.volume for key in keys] == ["pg", "shop_archive"]
