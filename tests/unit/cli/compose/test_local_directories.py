"""Local paths become volumes of the project, parts of them, or read-only trees."""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.compose import LoadRequest, load
from dray.compose.export import export_project
from dray.compose.mounts.directory_plan import plan_directories
from dray.compose.mounts.generated_files import mount_generated_files
from dray.compose.mounts.local_mounts import COPIED_DIRECTORY_FILES_MAX, LocalMountSources
from dray.compose.mounts.mount_plan import ClusterFacts
from dray.deploy.directories.checkout import CheckoutDirectories
from dray.deploy.local_files import read_mount_source
from dray.deploy.options import DeployOptions
from dray.files import DiskFiles
from dray.model import MountKind
from dray.views import DirectoryReport
from tests.unit.cli.compose.local_projects import loaded, write


def plan(directory, *volumes, others="[]", more="", **facts):
    """Return the plan of a project whose `web` has these mounts."""
    found = loaded(directory, *volumes, others=others, more=more)
    files = LocalMountSources(
        str(directory), read_mount_source, found.local_sources, os.path.islink
    )
    return plan_directories(found.project, files, ClusterFacts(has_directories=True, **facts))


def describe(project, service=0):
    """Return each mount as `KEY[SUBPATH]` or its kind, by target."""
    return {
        mount.target: f"{mount.source}[{mount.volume.subpath}]{':ro' * mount.read_only}"
        if mount.kind is MountKind.VOLUME
        else mount.kind.name.lower()
        for mount in project.services[service].task.container.mounts
    }


def test_a_relative_bind_mount_becomes_the_same_volume_in_every_checkout(tmp_path):
    """An absolute path stays the node's."""
    one, two = (plan(tmp_path / n, "./data/:/a", "../up:/b", "/srv:/c").project for n in "12")
    assert one == two
    assert describe(one) == {"/a": "./data[]", "/b": "../up[]", "/c": "bind"}
    assert one.services[0].task.container.mounts[0].volume.nocopy
    exported = export_project(one)
    assert "volumes" not in exported
    assert exported["services"]["web"]["volumes"][0]["source"] == "./data"


def test_mounts_inside_a_writable_directory_become_subpaths_of_its_volume(tmp_path):
    """Unless a link leads out of it."""
    write(tmp_path / "data/a.conf")
    (tmp_path / "data/link").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "elsewhere").mkdir()
    others = "['./data/www:/www:ro', './data/a.conf:/a.conf', './data:/all:ro', './data/link:/l']"
    project = plan(tmp_path, "./data:/data", others=others).project
    assert describe(project, 1) == {
        "/www": "./data[www]:ro",
        "/a.conf": "./data[a.conf]",
        "/all": "./data[]:ro",
        "/l": "./data/link[]",
    }


def test_an_empty_secret_in_a_writable_directory_is_read_from_its_volume(tmp_path):
    """A set-up service generates it. Other secrets, and one that is deployed, stay secrets."""
    paths = {"generated": "keys/generated", "given": "keys/given", "outside": "outside"}
    for name, path in paths.items():
        write(tmp_path / path, "x" if name == "given" else "")
    secrets = {name: {"file": path} for name, path in paths.items()}
    services = {
        "db": {"image": "db", "secrets": list(paths)},
        "init": {"image": "init", "volumes": ["./keys:/keys"]},
    }
    write(tmp_path / "compose.yaml", json.dumps({"services": services, "secrets": secrets}))
    found = load(LoadRequest((str(tmp_path / "compose.yaml"),)), DiskFiles())
    files = LocalMountSources(str(tmp_path), read_mount_source, found.local_sources)
    facts = ClusterFacts(has_directories=True)
    project = mount_generated_files(found.project, found.config, files, facts)
    project = plan_directories(project, files, facts).project
    assert describe(project) == {"/run/secrets/generated": "./keys[generated]:ro"}
    assert [f.source for f in project.services[0].task.container.secrets] == ["given", "outside"]
    facts = replace(facts, deployed_project=found.project)
    assert mount_generated_files(found.project, found.config, files, facts) == found.project


def test_a_read_only_parent_mount_gets_nested_volumes_mounted_read_only(tmp_path):
    """It sees what is written there, and is no volume itself."""
    planned = plan(tmp_path, ".:/src:ro", others="['./var/db:/db']")
    assert describe(planned.project) == {"/src": "tmpfs", "/src/var/db": "./var/db[]:ro"}
    assert planned.paths[-1].volumes == {"var/db": False}


def test_mounting_a_parent_or_child_of_an_existing_volumes_path_reuses_the_volume(tmp_path):
    """A new parent does not hide a volume, and a child of one does not start empty."""
    child = plan(tmp_path, "./data/db:/db").project
    stored = frozenset(volume.name for volume in child.volumes)
    for facts in ({"deployed_project": child}, {"stored_volumes": stored}):
        project = plan(tmp_path, "./data/db:/db", "./data:/all", **facts).project
        assert describe(project) == {
            "/db": "./data/db[]",
            "/all": "./data[]",
            "/all/db": "./data/db[]",
        }
    parent = plan(tmp_path, "./data:/all").project
    project = plan(tmp_path, "./data/db:/db:ro", deployed_project=parent).project
    assert describe(project) == {"/db": "./data[db]:ro"}
    write(tmp_path / "data/a")  # `:ro` asks for a copy
    assert not plan(tmp_path, "./data:/all:ro", deployed_project=parent).project.volumes


def test_read_only_relative_mounts_create_no_volume(tmp_path):
    """Small ones are left to be copied as configs."""
    write(tmp_path / "small/a")
    for number in range(COPIED_DIRECTORY_FILES_MAX + 1):
        write(tmp_path / f"large/{number}")
    planned = plan(tmp_path, "./small:/a:ro", "./large:/b:ro", "./missing:/c:ro")
    assert describe(planned.project) == {"/a": "bind", "/b": "tmpfs", "/c": "tmpfs"}
    assert [path.path for path in planned.paths] == [f"{tmp_path}/large"]
    assert not planned.project.volumes
    (tmp_path / "small/empty").mkdir()
    [tree] = plan(tmp_path, "./small:/a:ro", "/a/cache").paths
    assert tree.mount_points == {"cache": False}


@pytest.mark.parametrize(
    ("content", "more", "is_tenant", "is_volume"),
    [
        ("a=1", "", False, True),
        ("a=1", "deploy: {replicas: 2}", False, False),
        ("a=1", "deploy: {mode: global}", False, False),
        ("a=1", "", True, False),
        ("", "deploy: {replicas: 2}", False, True),
    ],
)
def test_a_writable_file_is_a_volume_except_config_of_replicas_or_tenants(
    tmp_path, content, more, is_tenant, is_volume
):
    """A file that only holds data is always one."""
    write(tmp_path / "app.ini", content)
    project = plan(tmp_path, "./app.ini:/a", more=more, is_tenant=is_tenant).project
    assert describe(project) == {"/a": "./app.ini[app.ini]" if is_volume else "bind"}
    if is_volume:  # also from a checkout without it
        (tmp_path / "app.ini").unlink()
        assert (
            plan(tmp_path, "./app.ini:/a", more=more, deployed_project=project).project == project
        )


def test_a_deployed_bind_mount_and_paths_inside_it_stay_bind_mounts(tmp_path):
    """The node may hold data there, whichever checkout deploys."""
    deployed = loaded(tmp_path / "one", "./data:/data").project
    for checkout in ("one", "two"):
        volumes = ("./data:/data", "./data/www:/www", "./new:/new")
        project = plan(tmp_path / checkout, *volumes, deployed_project=deployed).project
        assert describe(project) == {"/data": "bind", "/www": "bind", "/new": "./new[]"}


def test_one_replica_per_node_gets_a_per_slot_volume_for_its_directory(tmp_path):
    """As with a named volume."""
    more = "deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}"
    project = plan(tmp_path, "./data:/data", more=more).project
    assert ".Task.Slot" in project.volumes[0].name
    assert project.services[0].task.container.placeholders


def test_a_bind_mounts_backup_policy_is_moved_to_the_volume_that_replaces_it(tmp_path):
    """It then names the volume."""
    mount = "{type: bind, source: ./data, target: /a, x-dray: {backup: {to: s3}}}"
    [policy] = plan(tmp_path, mount).project.backups
    assert policy == replace(loaded(tmp_path, mount).project.backups[0], volume="./data")


def test_what_a_container_writes_to_a_linked_file_replaces_no_container(tmp_path):
    """The file was empty when it became a volume, and now looks like configuration."""

    async def locate_directories(_, claims, **__):
        return SimpleNamespace(
            locations=[DirectoryReport(node="n1", is_in_place=True)] * len(claims)
        )

    client, output = (
        SimpleNamespace(locate_directories=locate_directories),
        SimpleNamespace(warn=id),
    )
    facts = ClusterFacts(None, ("n1", "id"), has_one_node=True, has_directories=True)
    projects = []
    for content in ("", "written by the container"):
        write(tmp_path / "state.json", content)
        found = loaded(tmp_path, "./state.json:/state.json")
        files = LocalMountSources(str(tmp_path), read_mount_source, found.local_sources)
        planned = plan_directories(found.project, files, facts)
        directories = CheckoutDirectories(planned, files, facts, DeployOptions(), output)
        project = asyncio.run(directories.prepare(client, planned.project, ["web"]))
        projects.append(project)
        stored = frozenset(volume.name for volume in project.volumes)
        facts = replace(facts, deployed_project=project, stored_volumes=stored)
    assert projects[0] == projects[1]
