"""A volume that a job or a stopped service mounts is not presented as unused."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.core.storage_pruning import NodeVolume, list_node_volumes, plan_prune
from dray.cli.views.storage import VolumesView, prune_lines, removal_line
from dray.scheduler.features.volumes.core.mounts import (
    list_host_directories,
    with_mounting_services,
)
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import ProtectedVolume, StorageAnswer, StoredVolume
from tests.support.builders import node_id
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.cluster import Cluster, store

FILE = """
services:
  db: {image: db, volumes: ["data:/data", /cache], deploy: {replicas: 0}}
  nightly: {image: job, volumes: ["data:/data"], x-dray: {schedule: "@daily"}}
  web: {image: web, volumes: ["data:/data", "slot:/slot"]}
volumes: {data: , spare: , slot: {name: "shop_s{{.Task.Slot}}"}}
"""
ALL = ("shop/db (stopped)", "shop/nightly (job)", "shop/web")
DATA = StoredVolume("shop_data", project="shop", key="data", users=("shop/web.1",))
ANONYMOUS = StoredVolume("a" * 64, project="shop", key="db.1.x7k2mq@/cache")


def annotate(*volumes):
    """Return volumes as the scheduler lists them."""
    snapshot = Cluster().draft("root", load_project(FILE)).snapshot_after
    return with_mounting_services(snapshot, volumes)


@pytest.mark.parametrize(
    ("volume", "services"),
    [
        (DATA, ALL),
        (StoredVolume("shop_data"), ALL),
        (StoredVolume("shop_data", project="shop", key="data", is_stale=True), ()),
        (StoredVolume("shop_spare", project="shop", key="spare"), ()),
        (StoredVolume("shop_s1", project="shop", key="slot"), ("shop/web",)),
        (ANONYMOUS, ("shop/db (stopped)",)),
    ],
)
def test_the_scheduler_names_the_services_that_mount_a_volume(volume, services):
    """By Docker's name, or by the key if the name is a template."""
    assert annotate(volume)[0].mounted_by == services


def test_a_stopped_global_service_is_named_for_its_anonymous_volume():
    """It has no replica count that says so, and a prune would present the volume as unused."""
    project = load_project("services: {db: {image: db, volumes: [/cache], deploy: {mode: global}}}")
    stopped = replace(project, services=(project.services[0].scaled(0),))
    snapshot = Cluster().draft("root", stopped).snapshot_after
    assert with_mounting_services(snapshot, [ANONYMOUS])[0].mounted_by == ("shop/db (stopped)",)


def test_the_list_shows_services_that_have_no_container():
    """In JSON, `used_by` still has only containers."""
    view = VolumesView([NodeVolume("host1", *annotate(DATA))], 0.0)
    assert view.table().rows[0][-1] == "shop/web.1, shop/db (stopped), shop/nightly (job)"
    (item,) = view.to_json()
    assert (item["used_by"], item["mounted_by"]) == (["shop/web.1"], list(ALL))


def test_volume_rm_shows_mounting_services_and_prune_skips_mounted_named_volumes():
    """The user reads these lines before confirming."""
    named, anonymous = annotate(StoredVolume("shop_data", project="shop", key="data"), ANONYMOUS)
    assert removal_line("host1", named) == f"shop/data on host1; still mounted by {', '.join(ALL)}"
    storage = {"host1": StorageAnswer(volumes=(named, anonymous))}
    (plan,) = plan_prune(storage, (), is_all=True, with_volumes=True)
    assert plan.volumes == (anonymous,)
    assert prune_lines(plan)[-1].endswith("; still mounted by shop/db (stopped)")


def test_a_same_named_volume_off_the_pinned_node_lists_no_mounting_services():
    """It only has the same name."""
    snapshot = store(db='image: db, volumes: ["data:/data"]')
    for number, services in ((1, ("shop/db",)), (2, ())):
        [volume] = with_mounting_services(snapshot, [StoredVolume("shop_data")], node_id(number))
        assert volume.mounted_by == services


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_written_host_directory_is_listed_once_with_its_services(has_backup):
    """One that is only read holds no data of the project."""
    snapshot = store(db='image: db, volumes: ["/srv/db:/data", "/srv/seed:/seed:ro"]')
    pins = {
        VolumeKey("shop", p): VolumePin("shop", p, node_id(1)) for p in ("/srv/db", "/srv/seed")
    }
    snapshot = replace(snapshot, volume_pins=pins)
    nodes = {
        f"n{n}": StorageAnswer(directories=list_host_directories(snapshot, node_id(n)))
        for n in (1, 2)
    }
    protected = [ProtectedVolume("shop", "/srv/db", "/srv/db", "n1", "nas", "never")] * has_backup
    volumes = list_node_volumes(nodes, with_directories=True, protected=protected)
    (row,) = VolumesView(volumes, 0.0).table().rows
    assert (row[0], row[1], row[-1]) == ("shop//srv/db", "n1", "shop/db")
    assert not list_node_volumes(nodes, "bank", with_directories=True)
