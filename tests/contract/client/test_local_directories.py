"""Local directories reach the nodes through `up` and through bundles, by way of a follower."""

from __future__ import annotations

import asyncio
import os
import shutil
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import LocalDirectory, VolumeSpec
from dray.node.volumes.local.merge import VolumeDirectory
from dray.scheduler.features.directories import feature
from dray.scheduler.features.projects.pipeline.images import ImageStep
from dray.scheduler.nodes.directories import copy_version
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import DataEntry, DataInventory, DataWriter, DirectoryClaim, ProjectFile
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import COMPOSE, NAME, two_nodes
from tests.support.builders import node_id


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
async def test_up_fills_a_volume_on_any_node_and_then_sends_edits(tmp_path, number):
    """A dry run and a conflict change nothing, and an edit replaces no task."""
    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, number)
        deployed = (await client.get_project("shop")).spec
        await rig.write({"laptop/conf/a": "edited", "volume/b": "container"})
        assert "would replace ./conf/a" in (await rig.up("--dry-run"))[1]
        await rig.write({"laptop/conf/b": "edited"})
        status, messages = await rig.up()
        assert (status, "`dray up --overwrite ./conf/b`" in messages) == (1, True)
        assert await rig.read() == {"a": "1", "b": "container"}
        assert (await client.get_project("shop")).spec == deployed
        await rig.write({"laptop/conf/b": "2"})
        assert (await rig.up())[0] == 0
        assert await rig.read() == {"a": "edited", "b": "container"}
        edited = (await client.get_project("shop")).spec
        assert edited.services == deployed.services

        await asyncio.to_thread(shutil.rmtree, tmp_path / "laptop/conf")
        assert (await rig.up())[0] == 0
        assert (await client.get_project("shop")).spec == edited
        assert not (await client.remove_project("shop", remove_volumes=True)).volumes


@pytest.mark.parametrize("text", ["bad", "container"])
async def test_a_revert_brings_the_earlier_files_back_at_once_or_fails(tmp_path, text):
    """It names them, and leaves what a container has written."""
    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, 2)
        compose = COMPOSE.replace("image: web", "image: web, environment: {A: b}")
        await rig.write({"laptop/conf/a": "bad", "laptop/compose.yaml": compose})
        assert (await rig.up())[0] == 0
        await rig.write({"volume/a": text})
        status, _, messages = await run_command(rig.made, "revert", "-d", "-p", "shop")
        assert "./conf/a" in messages
        assert (status, (await rig.read())["a"]) == ((0, "1") if text == "bad" else (1, text))


async def test_overwrite_replaces_only_the_named_file(tmp_path):
    """Its dry run gives no permission, and a path that is not sent is refused."""
    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, 2)
        await rig.write({"laptop/conf/a": "new", "volume/a": "container", "volume/b": "container"})
        flag = f"--overwrite={tmp_path}/laptop/conf/a"
        assert "would replace ./conf/a" in (await rig.up(flag, "--dry-run"))[1]
        assert (await rig.up())[0] == 1
        assert "is not sent" in (await rig.up(f"{flag}x"))[1]
        status, messages = await rig.up(flag)
        assert status == 0, messages
        assert all(text in messages for text in ("replaced ./conf/a", "left ./conf/b", "14 days"))
        assert await rig.read() == {"a": "new", "b": "container"}


async def test_overwrite_changes_no_file_if_an_image_cannot_be_pulled(tmp_path, monkeypatch):
    """The refusal says that nothing was changed."""

    async def refuse(*_):
        raise FailedPrecondition("cannot pull")

    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, 2)
        await rig.write({"laptop/conf/a": "new", "volume/a": "container"})
        monkeypatch.setattr(ImageStep, "fetch", refuse)
        assert (await rig.up(f"--overwrite={tmp_path}/laptop/conf/a"))[0] == 1
        assert (await rig.read())["a"] == "container"


async def test_the_same_read_only_files_of_another_user_replace_no_task(tmp_path):
    """Small copies and trees, public and private; a chosen owner of a private file counts."""

    def chown(top, uid):
        for path in (top, *top.rglob("*")):
            os.chown(path, uid, uid)
            if path.name == "key":
                path.chmod(0o600)

    async def deploy_as(directory, uid):
        await asyncio.to_thread(chown, tmp_path / directory, uid)
        assert (await rig.up())[0] == 0
        return (await client.get_project("shop")).spec.services

    compose = COMPOSE.replace("'./conf:/conf'", "./conf:/conf:ro, ./tree:/tree:ro")
    files = {"compose.yaml": compose, "conf/key": "k", "tree/key": "k", "tree/big": "x" * 600_000}
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({f"laptop/{name}": text for name, text in files.items()})
        first = await deploy_as("laptop", 501)
        assert await deploy_as("laptop", 1001) == first
        second = await deploy_as("laptop/tree", 999)
        assert first != second != await deploy_as("laptop/conf", 999)


async def test_up_warns_of_a_service_that_cannot_write_to_a_new_directory(tmp_path):
    """Only one of two users can own it."""
    services = ", ".join(
        f"s{uid}: {{image: web, user: '{uid}', volumes: ['./conf:/conf']}}" for uid in (33, 70)
    )
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"laptop/compose.yaml": f"name: shop\nservices: {{{services}}}"})
        messages = (await rig.up())[1]
        assert "s70 runs as user 70, and cannot write to ./conf," in messages
        assert "s33 runs as" not in messages


async def test_apply_compose_syncs_a_directory_to_its_volume_and_refuses_conflicts(tmp_path):
    """As a git sync does; what looks like data is left out."""

    def build(text):
        files = {"compose.yaml": COMPOSE, "conf/a": text, "conf/db": "SQLite format 3\0"}
        return [ProjectFile(path, content.encode()) for path, content in files.items()]

    async with two_nodes(tmp_path) as (rig, client):
        response = await client.apply_compose(build("1"))
        assert any(
            "looks like data (--send-data sends it): ./conf/db" in text
            for text in response.header.warnings
        )
        await rig.start(client, 2)
        await client.apply_compose(build("2"))
        assert await rig.read() == {"a": "2"}
        await rig.write({"volume/a": "container"})
        with pytest.raises(FailedPrecondition, match=r"\./conf/a"):
            await client.apply_compose(build("3"))


async def test_a_path_at_which_a_node_has_a_database_stays_a_bind_mount(tmp_path):
    """A new volume would hide it."""
    path = str(tmp_path / "laptop/conf")
    async with two_nodes(tmp_path) as (rig, client):
        inventory = DataInventory((DataEntry(path, True, "PostgreSQL"),))
        rig.made.first.relays.inventories[node_id(2)] = [inventory]
        assert (await rig.up())[0] == 0
        [service] = (await client.get_project("shop")).spec.services
        assert [mount.source for mount in service.task.container.mounts] == [path]
        assert rig.made.first.mirror.snapshot.volume_pins[VolumeKey("shop", path)].node_name == "n2"


async def test_a_first_up_is_refused_while_compose_runs_on_the_servers_directory(tmp_path):
    """The checkout is elsewhere, so the service would start without that data."""
    writer = DataWriter("shop-web-1", "shop", "web", "/conf", is_running=True)
    entry = DataEntry("/srv/shop/conf", True, writers=(writer,))
    async with two_nodes(tmp_path) as (rig, _):
        inventories = rig.made.first.relays.inventories
        inventories[node_id(2)] = [DataInventory((entry,))]
        status, messages = await rig.up()
        assert (status, "`dray import compose shop` takes" in messages) == (1, True), messages
        snapshot = rig.made.first.mirror.snapshot
        assert (len(snapshot.projects), len(snapshot.volume_pins)) == (0, 0)
        assert (await rig.up("-p", "copy"))[0] == 0
        stopped = replace(entry, writers=(replace(writer, is_running=False),))
        inventories[node_id(2)] = [DataInventory((stopped,))]
        status, messages = await rig.up()
        assert (status, "web starts empty at /conf" in messages) == (0, True), messages


async def test_locate_directories_turns_a_nodes_directory_into_a_volume_in_place(tmp_path):
    """Once, and only for its own project; a dry run claims nothing."""
    path = str(tmp_path / "laptop/conf")
    claim = DirectoryClaim(VolumeSpec("./conf", NAME, local=LocalDirectory()), path, ("n2",), True)
    async with two_nodes(tmp_path) as (rig, client):
        for dry_run in (True, False, False):
            response = await client.locate_directories("shop", [claim], dry_run=dry_run)
            assert (response.locations[0].node, response.locations[0].is_in_place) == ("n2", True)
            assert response.volumes == (() if dry_run else (NAME,))
        volume = await rig.nodes[node_id(2)].runtime.find_volume(NAME)
        assert dict(volume.options)["device"] == path
        with pytest.raises(FailedPrecondition, match="other data on n2"):
            await client.locate_directories("shop", [replace(claim, nodes=("n1",))])
        with pytest.raises(InvalidRequest):
            await client.locate_directories("bank", [claim])


async def test_up_fails_again_while_an_edit_cannot_be_written(tmp_path, monkeypatch):
    """The first attempt has stored the version, so the project is unchanged by the second."""

    def fail(*_):
        raise FailedPrecondition("no space")

    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, 1)
        await rig.write({"laptop/conf/a": "edited"})
        monkeypatch.setattr(VolumeDirectory, "_apply", fail)
        assert [(await rig.up())[0] for _ in range(2)] == [1, 1]


async def test_a_slow_update_does_not_undo_a_later_deployment(tmp_path, monkeypatch):
    """That one has finished while this one's files were copied to the node."""
    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, 1)
        [volume] = (await client.get_project("shop")).spec.volumes

        async def deploy_meanwhile(*_, **__):
            monkeypatch.setattr(feature, "copy_version", copy_version)
            await rig.write({"laptop/conf/a": "later"})
            assert (await rig.up())[0] == 0

        monkeypatch.setattr(feature, "copy_version", deploy_meanwhile)
        with pytest.raises(FailedPrecondition, match="another version"):
            await client.update_directory("shop", volume)
        assert await rig.read() == {"a": "later", "b": "2"}
