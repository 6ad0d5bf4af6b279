"""A drain, a move, a rebalancing and a conversion name the files that they would discard."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.cli.commands import cp
from dray.cli.workflows.storage import file_lifetime
from dray.cli.workflows.wait import started
from dray.client import Client
from dray.cluster.node_messages import TaskLayer
from dray.errors import FailedPrecondition, Unavailable
from dray.model import Availability, Mount, MountKind, RestartAction, ServiceExtensions, VolumeSpec
from dray.scheduler.features.volumes.handlers import changed_files
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from dray.views import ChangedFiles, StorageAnswer, StoredVolume
from tests.contract.client.commands import run_command
from tests.contract.client.rig import DEADLINE_S, cluster, project_of, running, with_nodes
from tests.support.builders import a_container, a_service, a_slot, a_task, node_id, task_id

PLUGIN = TaskLayer(task_id(1), changed_files=ChangedFiles(("/www/plugin/",), 12))
DISCARDS = "leaves behind 12 changed files outside the mounts: /www/plugin/"


@asynccontextmanager
async def a_shop(response=PLUGIN, *, web_replicas=1):
    """Yield a cluster whose first node runs db, with a volume, and web."""
    container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    services = (a_service("db", container=container), a_service("web", replicas=web_replicas))
    project = replace(project_of(*services), volumes=(VolumeSpec("data", "shop_data"),))
    pin = VolumePin("shop", "shop_data", node_id(1), is_made=True)
    tasks = [a_task(1, a_slot(1, "db"))]
    tasks += (a_task(n + 2, a_slot(n + 1, "web")) for n in range(web_replicas))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await made.write(Put(keys.volume_key("shop", "shop_data"), encode(pin)))
        await client.apply_project(project)
        await made.assign({1: tasks})
        made.report(*map(running, tasks))
        made.lead()
        made.first.relays.scripts[node_id(1)] = [response]
        yield made, client


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (PLUGIN, f"warning: replacing shop/db.1, shop/web.1 {DISCARDS}"),
        (TaskLayer(task_id(1)), "outside the mounts: its node has not responded"),
        (Unavailable("no stream"), "outside the mounts: no stream"),
        (None, "outside the mounts: its node did not respond within"),
    ],
    ids=["files", "older node", "failure", "timeout"],
)
async def test_a_drain_names_the_files_or_says_that_it_cannot(monkeypatch, response, expected):
    """Either way the node is drained."""
    if response is None:
        monkeypatch.setattr(changed_files, "PREVIEW_TIMEOUT_S", 0.0)
    async with a_shop(response or asyncio.Event()) as (made, client):
        monkeypatch.setattr(Client, "list_storage", fail_with(Unavailable("not asked")))
        status, _, err = await run_command(made, "node", "drain", "n1")
        assert (status, expected in err) == (0, True), err
        assert (await client.get_node("n1")).node.record.availability is Availability.DRAIN


def fail_with(error):
    """Return a call that raises an error."""

    async def call(*_):
        raise error

    return call


async def test_a_failed_preview_does_not_prevent_a_drain(monkeypatch):
    """The files are then unknown."""
    monkeypatch.setattr(Client, "preview_drain_files", fail_with(Unavailable("no leader")))
    async with a_shop() as (made, _):
        status, _, err = await run_command(made, "node", "drain", "n1")
        assert (status, "it is unknown whether this leaves behind files" in err) == (0, True)


async def test_a_conversion_names_the_files_of_the_volumes_users_only():
    """A change that converts nothing names none, and a stopped container is read too."""
    async with a_shop() as (made, client):
        _, out, _ = await run_command(made, "cluster", "protect", "--copies", "2", "--dry-run")
        assert f"Files: replacing shop/db.1 {DISCARDS}" in out
        _, out, _ = await run_command(made, "cluster", "protect", "--copies", "1", "--dry-run")
        assert "Files" not in out
        await client.scale_services("shop", {"db": 0}, is_stop=True)
        await made.assign({1: []})
        [replica] = (await client.preview_volume_files("shop", ["data"])).replicas
        assert (replica.slot, replica.files) == (a_slot(1, "db"), PLUGIN.changed_files)
        assert made.first.relays.opened[-1][1].inspect_layer.list_files_of == replica.slot


async def test_a_move_names_the_files_before_it_begins(monkeypatch):
    """The operation itself is not run here."""

    async def list_storage(_client, node, **_):
        volume = StoredVolume("shop_data", project="shop", key="data")
        return StorageAnswer(volumes=(volume,) if node == "n1" else ())

    monkeypatch.setattr(Client, "list_storage", list_storage)
    monkeypatch.setattr(Client, "transfer_volume", Mock(side_effect=FailedPrecondition("began")))
    async with a_shop() as (made, _):
        _, _, err = await run_command(made, "volume", "move", "shop/data", "n2")
        assert err == f"dray: warning: replacing shop/db.1 {DISCARDS}\nbegan\n"


async def test_a_rebalancing_names_the_files_of_the_replicas_that_move():
    """The database stays with its volume."""
    async with a_shop(web_replicas=6) as (made, _):
        _, _, err = await run_command(made, "cluster", "rebalance")
        assert DISCARDS in err
        assert "shop/web." in err
        assert "shop/db" not in err


@pytest.mark.parametrize(
    ("target", "note"),
    [
        ("db:/data/sub", ""),
        ("db:/www/html", ""),
        ("db:/database", "outside the container's mounts: it survives a crash"),
        ("db:/data/../etc", "outside the container's mounts: it survives a crash"),
        ("web:/www/html", "outside the container's mounts: it survives a crash"),
        ("swarm:/etc", "outside the container's mounts: it is lost at the next restart"),
        ("silent:/etc", "unless the copy is in a volume, it survives a crash"),
    ],
)
async def test_cp_says_how_long_a_file_outside_the_mounts_lasts(monkeypatch, target, note):
    """The `VOLUME` of db's image is a mount too."""
    volume = StoredVolume("a", project="shop", key="db.1.x7k2mq@/www", users=("shop/db.1",))
    storage = AsyncMock(return_value=StorageAnswer(volumes=(volume,)))
    if target.startswith("silent"):
        storage.side_effect, target = Unavailable("no stream"), "db:/etc"
    monkeypatch.setattr(Client, "list_storage", storage)
    monkeypatch.setattr(cp, "copy_and_report", AsyncMock())
    monkeypatch.setattr(file_lifetime, "TIMEOUT_S", DEADLINE_S)
    async with a_shop() as (made, client):
        if target.startswith("swarm"):
            spec = (await client.get_project("shop")).spec
            web = a_service("web", dray=ServiceExtensions(on_restart=RestartAction.REPLACE))
            await client.apply_project(replace(spec, services=(spec.services[0], web)))
            monkeypatch.setattr(started, "START_TIMEOUT_S", 0.0)
            target = "web:/etc"
        status, _, err = await run_command(made, "cp", "./plugin", f"shop/{target}")
        assert status == 0
        assert note in err if note else not err
