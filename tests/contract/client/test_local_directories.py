"""Local directories reach the nodes through `up` and through bundles, by way of a follower."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dray.clock import SystemClock
from dray.cluster.directories import make_directory_volume_name
from dray.convert import WIRE_MINOR
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import LocalDirectory, ProjectParts, VolumeSpec
from dray.node.features.directories.feature import declare_directories
from dray.node.runtime.core.volumes import build_volume_request, plan_volumes
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.merge import VolumeDirectory
from dray.node.volumes.transfers import VolumeTransfers
from dray.scheduler.features.directories import feature
from dray.scheduler.features.directories.core import Version, list_users
from dray.scheduler.features.directories.distribution import copy_version
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.interface import Put
from dray.views import DataEntry, DataInventory, DataWriter, DirectoryClaim, ProjectFile
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, with_nodes
from tests.contract.client.running_tasks import set_wire_minor
from tests.support.builders import node_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

COMPOSE = "name: shop\nservices: {web: {image: web, volumes: ['./conf:/conf']}}"
NAME = make_directory_volume_name("shop", "./conf")


class Pipe:
    """Both ends of a relay."""

    def __init__(self):
        self.copied_bytes = 0
        self.up, self.down = asyncio.Queue(), asyncio.Queue()
        self.node = SimpleNamespace(
            send=self.up.put,
            send_in_chunks=self.up.put,
            receive_archive=lambda: drain(self.down),
            run_until_closed=lambda work: work,
            copied_bytes=0,
        )
        self.send, self.output = self.down.put, lambda: drain(self.up)
        self.end_input = lambda: self.down.put(None)


async def drain(queue):
    """Yield a queue's items up to None, or raise one."""
    while (item := await queue.get()) is not None:
        if isinstance(item, Exception):
            raise item
        yield item


class Rig:
    """Two nodes that run the real feature on fake engines."""

    def __init__(self, made, root):
        self.made, self.root, self.nodes = made, root, {}
        self.log = made.first.environment.log
        for number in (1, 2):
            set_wire_minor(made, number, WIRE_MINOR)
            engine = FakeEngine(SystemClock().unix_s)
            runtime = FakeRuntime(engine)
            self.nodes[node_id(number)] = SimpleNamespace(
                engine=engine,
                runtime=runtime,
                directories=LocalDirectories(runtime, root / f"n{number}", self.log),
                volume_transfers=VolumeTransfers(runtime, self.log),
                agent=SimpleNamespace(volumes_changed=ChangeSignal()),
                clock=SystemClock(),
                cluster_id="cluster",
            )
        made.lead()
        self._open_scripted, made.first.relays.open = made.first.relays.open, self._open

    @contextlib.asynccontextmanager
    async def _open(self, target, request):
        if request.directory is None:
            async with self._open_scripted(target, request) as relay:
                yield relay
            return
        pipe, node = Pipe(), self.nodes[target]
        serve = declare_directories(node).relays["directory"]
        task = asyncio.create_task(serve(node, pipe.node, request.directory))
        task.add_done_callback(lambda _: task.cancelled() or pipe.up.put_nowait(task.exception()))
        try:
            yield pipe
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def write(self, files):
        """Write files below the root."""

        def write():
            for name, text in files.items():
                (self.root / name).parent.mkdir(parents=True, exist_ok=True)
                (self.root / name).write_text(text)

        await asyncio.to_thread(write)

    async def read(self, directory="volume"):
        """Return the files of a directory."""
        paths = (self.root / directory).iterdir()
        return await asyncio.to_thread(lambda: {path.name: path.read_text() for path in paths})

    async def up(self, *flags):
        """Deploy the checkout; return the exit status and the messages."""
        file = str(self.root / "laptop/compose.yaml")
        status, _, messages = await run_command(self.made, "up", "-d", "-f", file, *flags)
        return status, messages

    async def start(self, client, number):
        """Do what the planner, the distribution and an agent do for a first task."""
        spec, node = (await client.get_project("shop")).spec, self.nodes[node_id(number)]
        await self.made.write(
            Put(volume_key("shop", NAME), encode(VolumePin("shop", NAME, node_id(number), 1, True)))
        )
        [(version, users)] = list_users(self.made.first.mirror.snapshot).items()
        assert (version, users) == (
            Version("shop", spec.volumes[0].local.digest),
            {node_id(number)},
        )
        await copy_version(self.made.first.environment, version, node_id(number))
        await asyncio.to_thread(Path.mkdir, self.root / "volume")
        await node.runtime.ensure_volume(build_volume_request(spec.volumes[0], "shop", "cluster"))
        node.engine.volume_directories[NAME] = str(self.root / "volume")
        parts = ProjectParts("shop", volumes=spec.volumes)
        mounts = plan_volumes(spec.services[0].task.container.mounts, parts, "cluster").mounts
        assert await node.directories.prepare_mounts(mounts, parts, is_tenant=False) == mounts


@contextlib.asynccontextmanager
async def two_nodes(root):
    """Give a rig with a checkout, and a client of the follower."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 2)
        rig = Rig(made, root)
        await rig.write(
            {"laptop/compose.yaml": COMPOSE, "laptop/conf/a": "1", "laptop/conf/b": "2"}
        )
        yield rig, client


@pytest.mark.parametrize("number", [1, 2])
async def test_up_fills_a_volume_on_any_node_and_then_sends_edits(tmp_path, number):
    """A dry run and a conflict change nothing, and an edit replaces no task."""
    async with two_nodes(tmp_path) as (rig, client):
        assert (await rig.up())[0] == 0
        await rig.start(client, number)
        deployed = (await client.get_project("shop")).spec
        await rig.write({"laptop/conf/a": "edited", "volume/b": "container"})
        assert "would change 1 file of ./conf" in (await rig.up("--dry-run"))[1]
        await rig.write({"laptop/conf/b": "edited"})
        status, messages = await rig.up()
        assert (status, "`dray volume cp ./conf/b shop/./conf:/b`" in messages) == (1, True)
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


async def test_apply_compose_syncs_a_directory_to_its_volume_and_refuses_conflicts(tmp_path):
    """As a git sync does; what looks like data is left out."""

    def build(text):
        files = {"compose.yaml": COMPOSE, "conf/a": text, "conf/db": "SQLite format 3\0"}
        return [ProjectFile(path, content.encode()) for path, content in files.items()]

    async with two_nodes(tmp_path) as (rig, client):
        response = await client.apply_compose(build("1"))
        assert any("./conf/db looks like data" in text for text in response.header.warnings)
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


async def test_up_with_a_local_directory_fails_while_a_node_runs_an_older_release(tmp_path):
    """That node would mount an empty one."""
    async with two_nodes(tmp_path) as (rig, _):
        set_wire_minor(rig.made, 2, 16)
        rig.made.lead()
        status, messages = await rig.up()
        assert (status != 0, "upgrade n2" in messages) == (True, True)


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
