"""One index says which services and tasks mount a volume."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.scheduler.planning.reconcile.data.users import list_services, list_tasks
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import a_slot, a_snapshot, a_task, node_id
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.cluster import Cluster

FILE = """
services:
  db: {image: db, volumes: ["data:/data", "/srv/db:/db"], deploy: {replicas: 2}}
  twin: {image: db, volumes: ["alias:/data:ro"]}
  shard: {image: db, volumes: ["slot:/data"], deploy: {replicas: 2}}
  other: {image: db, volumes: ["database:/data"]}
volumes:
  data: {name: pg}
  alias: {name: pg}
  slot: {name: "shop_data{{.Task.Slot}}"}
  database:
"""


def deploy(*texts):
    """Return the store after applying these files in turn."""
    cluster = Cluster()
    for text in texts:
        draft = cluster.draft("root", load_project(text), remove_absent_services=True)
        cluster.snapshot = draft.snapshot_after
    return cluster.snapshot


def find_tasks(snapshot, volume, tasks):
    """Return the slots that use a volume, of these tasks by node."""
    snapshot = replace(snapshot, assignments=a_snapshot((), tasks).assignments)
    users = list_tasks(snapshot, VolumeKey("shop", volume))
    return [f"{task.slot.service}.{task.slot.slot}" for _, task in users]


@pytest.mark.parametrize(
    ("volume", "services"),
    [
        ("pg", {"db", "twin"}),
        ("/srv/db", {"db"}),
        ("/srv/db//2", {"db"}),
        ("shop_data2", {"shard"}),
        ("shop_data17", {"shard"}),
        ("shop_database", {"other"}),
        ("data", set()),
    ],
)
def test_list_services_finds_a_volumes_users_by_docker_name_path_or_template(volume, services):
    """A template does not match every name that begins like it."""
    users = list_services(deploy(FILE), VolumeKey("shop", volume))
    assert {key.service for key in users} == services


def test_a_per_replica_volume_or_directory_maps_only_to_the_tasks_that_use_it():
    """But all replicas on a node see that node's directory."""
    key = VolumeKey("shop", "/srv/db//2")
    snapshot = replace(deploy(FILE), volume_pins={key: VolumePin("shop", key.volume, node_id(2))})
    first, second = (
        [a_task(n, a_slot(n, "db")), a_task(n + 2, a_slot(n, "shard"))] for n in (1, 2)
    )
    assert find_tasks(snapshot, "shop_data2", {1: first, 2: second}) == ["shard.2"]
    assert find_tasks(snapshot, "/srv/db", {1: first, 2: second}) == ["db.1"]
    assert find_tasks(snapshot, "/srv/db//2", {1: first, 2: second}) == ["db.2"]
    assert find_tasks(snapshot, "/srv/db//2", {2: first + second}) == ["db.1", "db.2"]


@pytest.mark.parametrize("service", ["db", "renamed"])
def test_an_old_task_uses_the_volumes_of_its_own_revision(service):
    """Also when its service and its volume's key are gone from the file."""
    snapshot = deploy(FILE, f"services: {{{service}: {{image: db}}}}")
    old, new = a_task(1, a_slot(1, "db"), stop=True), a_task(2, a_slot(2, service), revision=1)
    new = replace(new, service_revision=snapshot.services[new.slot.service_key].revision)
    assert not list_services(snapshot, VolumeKey("shop", "pg"))
    assert find_tasks(snapshot, "pg", {1: [old, new]}) == ["db.1"]


def test_a_task_whose_revision_is_gone_may_use_any_volume_of_its_project():
    """Tasks of other projects do not."""
    tasks = [a_task(1, a_slot(1, "gone")), a_task(2, a_slot(2, "gone", "bank"))]
    assert find_tasks(deploy(FILE), "pg", {1: tasks}) == ["gone.1"]
