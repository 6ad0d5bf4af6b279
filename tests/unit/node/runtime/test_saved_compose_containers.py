"""Compose's containers become files after an import, and containers again for an undo."""

from __future__ import annotations

import asyncio
import contextlib
import io
import tarfile
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.cluster.anonymous_volumes import AnonymousVolumeKey
from dray.errors import FailedPrecondition, Unavailable
from dray.node.features.takeovers import archives, recreation
from dray.node.features.takeovers.saved_containers import SavedContainers
from dray.views import ComposeContainer

ANONYMOUS = "a" * 64
ADOPTED = ((ANONYMOUS, "key"), ("shop_data", "data"))
DB = ComposeContainer("old", "shop-db-1", "db", 1, True, adopted_volumes=ADOPTED)
NETWORK = {"Id": "n1", "Name": "shop_default", "Labels": {"com.docker.compose.project": "shop"}}


def describe(**changes):
    """Return a stopped container with a named volume behind a link, and an anonymous one."""
    mounts = {"shop_data": "/var/run/data", ANONYMOUS: "/cache"}
    return {
        "Id": "old",
        "Name": "/shop-db-1",
        "Created": "2026-01-01T00:00:00.123456789Z",
        "Image": "sha256:1",
        "State": {"Running": False},
        "Config": {"Image": "db:1", "Hostname": "old"},
        "HostConfig": {"NetworkMode": "shop_default", "Binds": ["shop_data:/var/run/data:rw"]},
        "Mounts": [
            {"Type": "volume", "Name": name, "Source": "/", "Destination": path, "RW": True}
            for name, path in mounts.items()
        ],
        "NetworkSettings": {"Networks": {"shop_default": {"Aliases": ["db", "old"]}}},
        **changes,
    }


class Server:
    """A node, its runtime and its `ComposeEngine`."""

    def __init__(self, root):
        self.settings, self.runtime, self.log = SimpleNamespace(data_dir=root), self, Mock()
        self.containers, self.networks = {"old": describe()}, {"shop_default": NETWORK}
        self.images = {"sha256:1": {"Id": "sha256:1"}, "db:1": {"Id": "sha256:1"}}
        self.volumes, self.created, self.unpacked = {"shop_data", ANONYMOUS}, [], []
        self.list_changed_paths = AsyncMock(return_value=("/key", "/run/data", "/run/data-wal"))
        self.tag_image, self.rename = AsyncMock(), AsyncMock()
        self.connect, self.disconnect = AsyncMock(), AsyncMock()
        self.inspect = AsyncMock(side_effect=self.containers.get)
        self.inspect_image = AsyncMock(side_effect=self.images.get)
        self.inspect_network = AsyncMock(side_effect=self.networks.get)
        self.volume_exists = AsyncMock(side_effect=self.volumes.__contains__)
        self.list_containers = AsyncMock(side_effect=lambda: list(self.containers.values()))
        self.remove = AsyncMock(side_effect=lambda key: self.containers.pop(key, None))
        self.remove_network = AsyncMock(side_effect=lambda _: self.networks.clear())
        self.create_network = AsyncMock(side_effect=lambda b: self.networks.update({b["Name"]: b}))
        self.saved = SavedContainers(self, self, "shop", [DB])

    @contextlib.asynccontextmanager
    async def export(self, _):
        """Send a container's files."""
        with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
            for name in ("bin/sh", "key", "run/data", "run/data-wal"):
                archive.addfile(tarfile.TarInfo(name))
            link = tarfile.TarInfo("var/run")
            link.type, link.linkname = tarfile.SYMTYPE, "../run"
            archive.addfile(link)

        async def send():
            yield data.getvalue()

        yield send()

    async def create(self, name, body):
        """Create a container."""
        self.created.append(body)
        self.containers[name] = describe(Id=name)
        return name

    async def unpack(self, _, chunks):
        """Record the names of an archive."""
        data = io.BytesIO(b"".join([chunk async for chunk in chunks]))
        with tarfile.open(fileobj=data) as archive:
            self.unpacked = archive.getnames()


def leave_free(monkeypatch, size_bytes):
    """Give the node a large disk with so much free space."""
    usage = SimpleNamespace(total=2**40, free=size_bytes)
    monkeypatch.setattr(archives.shutil, "disk_usage", lambda _: usage)


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server with one stopped container."""
    leave_free(monkeypatch, 100 * 2**30)
    return Server(tmp_path)


async def test_a_container_returns_with_its_files_volumes_and_network(server):
    """No file is unpacked over a mount, and no journal beside one; each step may be repeated."""
    for _ in range(2):
        await server.saved.save()
    assert (server.containers, server.networks) == ({}, {})
    del server.images["db:1"]
    for _ in range(2):
        (container,), problems = await server.saved.restore()
        assert (container.container_id, problems) == (*server.containers, [])
    (body,) = server.created
    assert (server.unpacked, body["Image"], body["Hostname"]) == (["key"], "db:1", "old")
    assert [mount["Source"] for mount in body["HostConfig"]["Mounts"]] == [ANONYMOUS]
    assert body["NetworkingConfig"]["EndpointsConfig"] == {"shop_default": {"Aliases": ["db"]}}
    assert "shop_default" in server.networks
    server.tag_image.assert_awaited_once_with("sha256:1", "db:1")


async def test_an_interrupted_undo_leaves_no_container_without_its_files(server):
    """It also keeps its image, although the tag has moved."""
    await server.saved.save()
    server.images["db:1"] = {"Id": "sha256:2"}
    unpack, server.unpack = server.unpack, AsyncMock(side_effect=Unavailable("it restarts"))
    with pytest.raises(Unavailable):
        await server.saved.restore()
    server.unpack = unpack
    await server.saved.restore()
    assert (len(server.containers), server.unpacked) == (1, ["key"])
    assert server.created[-1]["Image"] == "sha256:1"


async def test_a_container_stays_if_it_runs_or_cannot_be_saved(server, monkeypatch, tmp_path):
    """So does its network, and no part of its files takes up the disk."""
    leave_free(monkeypatch, 2**30)  # below that, the node would take no new tasks
    with pytest.raises(FailedPrecondition, match="too little space"):
        await server.saved.save()
    server.containers["old"]["State"]["Running"] = True
    await server.saved.save()
    assert (list(server.containers), list(server.networks)) == (["old"], ["shop_default"])
    assert not await asyncio.to_thread((tmp_path / "imports/shop/old").exists)


async def test_a_network_stays_for_the_stopped_container_of_another_program(server):
    """It could not start again."""
    server.containers["proxy"] = describe(Id="proxy")
    await server.saved.save()
    assert (list(server.containers), list(server.networks)) == (["proxy"], ["shop_default"])


async def test_the_volume_of_a_service_that_was_left_out_stays_in_use(server):
    """By a keeper, which yields to a move or `down --volumes` once the service is deployed."""
    server.keep_mounted_volumes, server.cluster_id = AsyncMock(), "cluster"
    saved = SavedContainers(server, server, "shop", [replace(DB, adopted_volumes=ADOPTED[:1])])
    await saved.save()
    server.keep_mounted_volumes.assert_awaited_once_with("old", "cluster")
    server.containers["dray-keep-shop_data"] = describe(Id="keeper")
    await saved.restore()
    assert "dray-keep-shop_data" not in server.containers


async def test_a_pruned_anonymous_volume_returns_with_its_files_and_its_mode(server, tmp_path):
    """No task continues that of a job."""
    volume = tmp_path / "volume"
    await asyncio.to_thread(volume.mkdir, 0o700)
    server.open_volume = lambda _: contextlib.nullcontext("helper")
    server.read_archive = lambda helper, _: server.export(helper)
    server.write_archive, server.ensure_volume = AsyncMock(), AsyncMock(return_value=None)
    server.find_volume_directory = AsyncMock(return_value=str(volume))
    saved = SavedContainers(server, server, "shop", [replace(DB, adopted_volumes=ADOPTED[1:])])
    await saved.save()
    server.volumes.remove(ANONYMOUS)
    await asyncio.to_thread(volume.chmod, 0o755)
    assert (await saved.restore())[1] == []
    assert server.ensure_volume.await_args.args[0].name == ANONYMOUS
    assert server.write_archive.await_count == 1
    assert (await asyncio.to_thread(volume.stat)).st_mode & 0o777 == 0o700


async def test_an_undo_replaces_the_nodes_network_and_keeps_its_guests(server):
    """A plain container has joined the project's network since the import."""
    await server.saved.save()
    server.networks["shop_default"] = {**NETWORK, "Driver": "dray"}
    server.containers["runner"] = describe(Id="runner")
    await server.saved.restore()
    assert "Driver" not in server.networks["shop_default"]
    server.connect.assert_awaited_once_with("runner", "shop_default", {})


@pytest.mark.parametrize("obstacle", ["volume shop_data was deleted", "db:1 was deleted", "name"])
async def test_no_container_is_created_without_its_data_image_or_name(server, obstacle):
    """That refuses an undo only if the container ran."""
    await server.saved.save()
    await server.saved.check_restorable()
    if "volume" in obstacle:
        server.volumes.remove("shop_data")
    elif "db:1" in obstacle:
        server.images.clear()
    else:
        server.containers["shop-db-1"] = describe(Id="other")
    with pytest.raises(FailedPrecondition, match=obstacle):
        await server.saved.check_restorable()
    assert obstacle in (await server.saved.restore())[1][0]
    stopped = SavedContainers(server, server, "shop", [replace(DB, is_running=False)])
    await stopped.check_restorable()
    assert ((await stopped.restore())[1], server.created) == ([], [])


async def test_an_undo_needs_a_stopped_container_whose_anonymous_volume_has_data(server):
    """Only the container leads to that volume; Compose would give a new one an empty volume."""
    volumes = ((ANONYMOUS, str(AnonymousVolumeKey("db", 1, "compose", "/cache"))), ADOPTED[1])
    stopped = replace(DB, is_running=False, adopted_volumes=volumes)
    saved = SavedContainers(server, server, "shop", [stopped])
    await saved.save()
    server.images.clear()
    with pytest.raises(FailedPrecondition, match="db:1 was deleted"):
        await saved.check_restorable()
    assert "db:1 was deleted" in (await saved.restore())[1][0]


def test_a_container_joins_the_successor_of_its_lender():
    """The engine refuses a host name and exposed ports beside such a network."""
    details = describe(HostConfig={"NetworkMode": "container:web", "VolumesFrom": ["web:ro"]})
    body, _ = recreation.build_container_request(details, "db:1", {"web": "new"})
    host = body["HostConfig"]
    assert (host["NetworkMode"], host["VolumesFrom"]) == ("container:new", ["new:ro"])
    assert (body["Hostname"], body["ExposedPorts"]) == ("", None)
