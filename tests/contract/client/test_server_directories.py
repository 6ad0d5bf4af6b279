"""A directory that a server has stays the live one, for every project that mounts it."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from dray.clock import SystemClock
from dray.cluster.directories import make_directory_volume_name
from dray.compose.mounts.directory_plan import plan_directories
from dray.compose.mounts.local_mounts import LocalMountSources
from dray.compose.mounts.mount_plan import ClusterFacts
from dray.deploy import local_files
from dray.deploy.directories.shipping import Shipping
from dray.errors import FailedPrecondition, Unavailable
from dray.model import (
    LocalDirectory,
    Mount,
    MountKind,
    NodeCondition,
    ProjectParts,
    ProjectSpec,
    ServerDirectory,
    ServiceKey,
    VolumeSpec,
)
from dray.node.features.directories import feature
from dray.node.runtime.core.volumes import build_volume_request, plan_volumes
from dray.node.runtime.docker.core.setups import parse_setup
from dray.node.system.signals import cancel_and_discard
from dray.node.volumes.inventory.inspector import DataInspector
from dray.node.volumes.local import directories
from dray.scheduler.features.directories import feature as handlers
from dray.scheduler.features.directories import mirroring
from dray.scheduler.features.directories.core import list_mirror_users
from dray.scheduler.features.directories.mirroring import MirroredDirectory
from dray.scheduler.nodes import starts
from dray.scheduler.nodes.core.directories import Version
from dray.scheduler.nodes.directories import catch_up_mirrors
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.planning.reconcile.node_checks import ImageCheck
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import assignment_key, takeover_key, volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from dray.scheduler.store.interface import Put
from dray.views import (
    ComposeContainer,
    DataEntry,
    DataInventory,
    DataQuery,
    DirectoryClaim,
    Takeover,
    TakeoverPhase,
)
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import NAME, two_nodes
from tests.support.builders import (
    a_container,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    node_id,
    task_id,
)

SHARED = VolumeKey("cms", make_directory_volume_name("cms", "../shared"))
CERTS = "./certs:/certs:ro"
MOUNTS_OF_SHARED = ["../shared:/s", "../shared/img:/s", "../shared:/s:ro", "ROOT/server/shared:/s"]


@pytest.fixture
def up(monkeypatch):
    """Deploy a project with one mount; a directory below `server` is on n1."""

    async def deploy(rig, directory, mount, *flags, status=0):
        here = ("n1", node_id(1), "192.0.2.1") if directory.startswith("server") else ()
        monkeypatch.setattr(
            local_files, "_read_cluster_facts", lambda _, old, **__: ClusterFacts(old, here)
        )
        service = {"image": "web", "volumes": [mount.replace("ROOT", str(rig.root))]}
        await rig.write({f"{directory}/compose.yaml": json.dumps({"services": {"web": service}})})
        file = str(rig.root / directory / "compose.yaml")
        result, _, messages = await run_command(rig.made, "up", "-d", "-f", file, *flags)
        assert result == status, messages
        return messages

    return deploy


async def get_mount(client):
    """Return the only mount of the project `site`."""
    [service] = (await client.get_project("site")).spec.services
    return service.task.container.mounts[0]


async def test_a_read_only_directory_is_live_on_its_server_and_mirrored_elsewhere(tmp_path, up):
    """A new leader finds the latest files while the server is down."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/site/certs/pem": "first", "server/site/certs/old": ""})
        await up(rig, "server/site", CERTS)
        mount, environment = await get_mount(client), rig.made.first.environment
        assert not environment.mirror.snapshot.volume_pins
        [directory] = list_mirror_users(environment.mirror.snapshot)

        async def start(mirrors, node, task):
            assert not await mirrors.refresh({node_id(node): (task_id(task),)})
            [bind] = await rig.nodes[node_id(node)].mirrors.prepare_mounts([mount], task_id(task))
            assert bind.read_only
            return bind.source

        mirrors = MirroredDirectory(environment, directory)
        assert await start(mirrors, 1, 1) == str(tmp_path / "server/site/certs")
        mirror = await start(mirrors, 2, 2)
        assert await rig.read(mirror) == {"pem": "first", "old": ""}
        await rig.write({"server/site/certs/pem": "later"})
        await asyncio.to_thread(Path.unlink, tmp_path / "server/site/certs/old")
        assert not await mirrors.refresh({})
        assert await rig.read(mirror) == {"pem": "later"}
        await up(rig, "server/site", CERTS)
        assert await get_mount(client) == mount

        await asyncio.to_thread(shutil.rmtree, directory.path)
        assert await mirrors.refresh({}) == "it no longer exists"
        nodes = rig.made.observed.nodes
        down = replace(nodes[node_id(1)], condition=NodeCondition.DOWN)
        rig.made.observed = replace(rig.made.observed, nodes={**nodes, node_id(1): down})
        rig.made.lead()
        failed_over = await start(MirroredDirectory(environment, directory), 2, 3)
        assert await rig.read(failed_over) == {"pem": "later"}


async def test_a_read_only_file_is_the_servers_own_and_reaches_a_command_elsewhere(tmp_path, up):
    """A deployed copy stays until a user asks; after that, no checkout and no edit replaces it."""
    file, path = "./pem:/pem:ro", tmp_path / "server/site/pem"
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/site/pem": "first", "pc/site/pem": "first"})
        await up(rig, "pc/site", file)
        await up(rig, "server/site", file)
        assert (await client.get_project("site")).spec.configs
        await up(rig, "server/site", file, "--place", f"{path}=server")
        mount, environment = await get_mount(client), rig.made.first.environment
        [directory] = list_mirror_users(environment.mirror.snapshot)
        assert not await MirroredDirectory(environment, directory).refresh({node_id(2): ("t",)})
        [here], [there] = [await n.mirrors.prepare_mounts([mount], "t") for n in rig.nodes.values()]
        assert here.source == str(path)
        assert "not sent" not in await up(rig, "pc/site", file)

        with await asyncio.to_thread(Path(there.source).open) as mounted:
            await rig.write({"server/site/pem": "new"})
            task = Mock(slot=Mock(service_key=ServiceKey("site", "web")))
            await catch_up_mirrors(environment, AssignedTask(node_id(2), task))
            assert await asyncio.to_thread(mounted.read) == "new"
        await up(rig, "server/site", file)
        assert "./pem is not sent" in await up(rig, "pc/site", file)
        await up(rig, "other/site", file)
        assert await get_mount(client) == mount


@pytest.mark.parametrize(("number", "is_refreshed"), [(1, False), (2, False), (2, True)])
async def test_up_replaces_only_the_containers_that_have_a_replaced_file(
    tmp_path, up, number, is_refreshed
):
    """This process stands for the container, and on the server a hard link for its mount."""
    file, path, mounted = "./pem:/pem:ro", tmp_path / "server/site/pem", tmp_path / "mounted"
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/site/pem": "first"})
        await up(rig, "server/site", file)
        await asyncio.to_thread(os.link, path, mounted)
        environment, node = rig.made.first.environment, node_id(number)
        mirrors = MirroredDirectory(environment, *list_mirror_users(environment.mirror.snapshot))
        mounts = ((str(mounted), str(path)),)
        container = Mock(container_id="", pid=os.getpid(), mount_sources=mounts)
        rig.nodes[node].runtime.list_containers = AsyncMock(return_value=[container])
        tasks = {number: [a_task(1, a_slot(1, "web", "site"))]}

        async def start():
            assert not await mirrors.refresh({})
            container.started_unix_s = SystemClock().unix_s()
            assignment = a_snapshot([], tasks).assignments[node]
            await rig.made.write(Put(assignment_key(node), encode(assignment)))
            await up(rig, "server/site", file)

        async def count_replacements(text, *flags, is_in_place=False):
            if not is_in_place:
                await asyncio.to_thread(path.unlink)
            await rig.write({"server/site/pem": text})
            assert not (is_refreshed and await mirrors.refresh({}))
            await up(rig, "server/site", file, *flags)
            return (await client.get_project("site")).spec.services[0].task.force

        await start()
        assert await count_replacements("later", is_in_place=True) == 0
        await start()
        assert await count_replacements("later") == 0
        assert await count_replacements("third", "--no-recreate") == 0
        assert await count_replacements("third") == 1
        assert await count_replacements("third") == 1  # that update is still under way


async def test_a_node_gets_a_servers_directory_before_a_task_stops(tmp_path, up, monkeypatch):
    """Only a few nodes keep a mirror, so the target of a drain or a move may have none."""
    monkeypatch.setattr(mirroring, "HOLDERS_MIN", 1)
    monkeypatch.setattr(starts, "_prepare_image", AsyncMock(return_value=ImageCheck()))
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/site/certs/pem": "first"})
        await up(rig, "server/site", CERTS)
        environment = rig.made.first.environment
        [directory] = list_mirror_users(environment.mirror.snapshot)
        [record] = environment.mirror.snapshot.services.values()

        async def check(node):
            return await starts.prepare_start(environment, Mock(), record, node_id(node))

        assert not (await check(1)).failure
        assert f"the files of {directory.path} on n1" in (await check(2)).failure

        mirrors = MirroredDirectory(environment, directory)
        assert not await mirrors.refresh({})
        assert not (await check(2)).failure

        environment.transfers.copy = AsyncMock(side_effect=AssertionError("sent after the stop"))
        assert not await mirrors.refresh({node_id(2): (task_id(2),)})
        mounts = record.spec.task.container.mounts
        [bind] = await rig.nodes[node_id(2)].mirrors.prepare_mounts(mounts, task_id(2))
        assert await rig.read(bind.source) == {"pem": "first"}


async def test_another_checkout_replaces_a_servers_directory_only_when_asked(tmp_path, up):
    """A copy then stays a copy, like those of earlier releases, until a user changes that."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/site/certs/pem": "1"})
        await up(rig, "server/site", CERTS)
        live = await get_mount(client)
        for files in ({}, {"pc/site/certs/pem": "1"}, {"server/site/certs/pem": "2"}):
            await rig.write(files)
            assert ("is not sent" in await up(rig, "pc/site", CERTS)) == ("2" in files.values())
            assert await get_mount(client) == live
        await up(rig, "pc/site", CERTS, "--overwrite", str(tmp_path / "pc/site/certs"))
        await up(rig, "server/site", CERTS, "--force-recreate")
        assert (await get_mount(client)).server_directory is None
        await up(rig, "pc/site", CERTS, f"--place={tmp_path}/pc/site/certs=server", status=2)
        await up(rig, "server/site", CERTS, f"--place={tmp_path}/server/site/certs=server")
        assert await get_mount(client) == live
        for content, warning in (("2", "containers still read"), ("3", "is not sent")):
            await rig.write({"server/next/site/certs/pem": content})
            assert warning in await up(rig, "server/next/site", CERTS)
            assert await get_mount(client) == live
        path = f"{tmp_path}/server/next/site/certs"
        await up(rig, "server/next/site", CERTS, f"--place={path}=server")
        assert (await get_mount(client)).server_directory == ServerDirectory("n1", path, "./certs")
        await up(rig, "server/next/site", CERTS, f"--place={path}=copy")
        assert (await get_mount(client)).server_directory is None


async def test_a_servers_directory_above_the_limit_of_a_mirror_is_refused(
    tmp_path, up, monkeypatch
):
    """It does not become something else."""
    monkeypatch.setattr("dray.node.volumes.local.mirror_files.BYTES_MAX", 1)
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/site/certs/pem": "large"})
        assert "cannot be mirrored: it has more" in await up(rig, "server/site", CERTS, status=1)


@pytest.mark.slow
@pytest.mark.parametrize("mount", [*MOUNTS_OF_SHARED, "ROOT/server:/s:ro"])
async def test_a_shared_directory_is_neither_replicated_nor_moved(tmp_path, up, mount):
    """Also while the other project is stopped."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/shared/img/a": "1"})
        await up(rig, "server/cms", "../shared:/s")
        await up(rig, "server/thumbs", mount)
        assert {pin.node_name for pin in rig.made.first.mirror.snapshot.volume_pins.values()} == {
            "n1"
        }
        assert (await run_command(rig.made, "stop", "-d", "thumbs/web"))[0] == 0
        _, out, err = await run_command(rig.made, "cluster", "protect", "--copies", "2", "--yes")
        assert "is shared with" in out + err
        assert not (await client.list_replicated_volumes()).volumes
        with pytest.raises(FailedPrecondition, match=r"is shared with.*thumbs"):
            await client.move_volume("cms", SHARED.volume, "n2")


@pytest.mark.parametrize("has_moved", [False, True])
async def test_no_project_joins_a_directory_that_is_replicated_or_retired(tmp_path, up, has_moved):
    """It would keep the old files, and a retired directory sends none of them."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/shared/img/a": "1"})
        await up(rig, "server/cms", "../shared:/s")
        snapshot = rig.made.first.mirror.snapshot
        pin = replace(snapshot.volume_pins[SHARED], replication=VolumeReplication(is_pooled=True))
        if has_moved:
            pin = pin_volume_to_node(snapshot, SHARED, node_id(2), 5.0, is_made=True)
        await rig.made.write(Put(volume_key("cms", SHARED.volume), encode(pin)))
        await rig.write({"server/shared/DRAY-RETIRED.txt": "retired"} if has_moved else {})
        for mount in MOUNTS_OF_SHARED:
            assert "cannot be shared" in await up(rig, "server/thumbs", mount, status=1)
        assert "only while" in await up(rig, "server/backup", "ROOT/server:/s:ro")
        assert ("retired" in await up(rig, "server/cms", "../shared:/s")) == has_moved
        assert not (await client.get_project("cms")).spec.volumes[0].local.digest


async def test_an_up_in_a_retired_directory_sends_only_what_has_changed_since(tmp_path, up):
    """Its other files are outdated, and containers may have deleted them."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/shared/img/a": "1", "server/shared/dags/old.py": "1"})
        await up(rig, "server/cms", "../shared:/s")
        snapshot, note = rig.made.first.mirror.snapshot, tmp_path / "server/shared/DRAY-RETIRED.txt"
        pin = pin_volume_to_node(snapshot, SHARED, node_id(2), 5.0, is_made=True)
        await rig.made.write(Put(volume_key("cms", SHARED.volume), encode(pin)))
        node, new = rig.nodes[node_id(2)], tmp_path / "server/shared/dags/new.py"
        [volume] = (await client.get_project("cms")).spec.volumes
        await node.runtime.ensure_volume(build_volume_request(volume, "cms", "cluster"))
        node.engine.volume_directories[SHARED.volume] = str(tmp_path / "volume")
        await rig.write({"volume/dags/old.py": "2", str(note): "retired"})

        def edit():
            while not new.exists() or new.stat().st_ctime <= note.stat().st_ctime:  # a clock tick
                new.write_text("3")
            note.chmod(0o664)  # as `chmod -R` does; it must not hide the earlier edit

        await asyncio.to_thread(edit)
        assert "added ../shared/dags/new.py" in await up(rig, "server/cms", "../shared:/s")
        assert await rig.read("volume/dags") == {"old.py": "2", "new.py": "3"}
        assert await asyncio.to_thread(os.listdir, tmp_path / "volume") == ["dags"]
        await asyncio.to_thread(new.with_name("old.py").chmod, 0o755)  # it looks like an edit
        assert "--overwrite" in await up(rig, "server/cms", "../shared:/s", status=1)
        assert await rig.read("volume/dags") == {"old.py": "2", "new.py": "3"}


async def test_an_edited_compose_file_of_a_retired_directory_needs_no_flag(tmp_path, up):
    """The project's directory is mounted, so its volume has the earlier file."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/cms/code": "1"})
        await up(rig, "server/cms", ".:/app")
        [volume] = (await client.get_project("cms")).spec.volumes
        key, snapshot = VolumeKey("cms", volume.name), rig.made.first.mirror.snapshot
        pin = pin_volume_to_node(snapshot, key, node_id(2), 5.0, is_made=True)
        await rig.made.write(Put(volume_key("cms", volume.name), encode(pin)))
        node, note = rig.nodes[node_id(2)], tmp_path / "server/cms/DRAY-RETIRED.txt"
        await node.runtime.ensure_volume(build_volume_request(volume, "cms", "cluster"))
        node.engine.volume_directories[volume.name] = str(tmp_path / "volume")
        await rig.write({"volume/compose.yaml": "old", "volume/code": "1", str(note): "retired"})
        await asyncio.to_thread(os.utime, note, (1.0, 1.0))  # so every file counts as edited
        assert "replaced ./compose.yaml" in await up(rig, "server/cms", ".:/app")
        await rig.write({"server/cms/code": "2"})
        assert "--overwrite ./code" in await up(rig, "server/cms", ".:/app", status=1)


async def test_a_renamed_project_does_not_start_on_a_retired_directory(tmp_path, up):
    """The note would be its only data."""
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/store/data/DRAY-RETIRED.txt": "volume shop/./data is elsewhere"})
        assert "./data is retired" in await up(rig, "server/store", "./data:/d", status=1)


async def test_projects_of_a_laptop_are_warned_that_they_share_no_directory(tmp_path, up):
    """Paths inside each project are not mistaken for one."""
    async with two_nodes(tmp_path) as (rig, _):
        await up(rig, "pc/cms", "../shared:/s")
        assert "not shared with cms/../shared" in await up(rig, "pc/thumbs", "../shared/img:/s")
        for name in ("one", "two"):
            assert "not shared" not in await up(rig, f"pc/{name}", "./shared:/s")
        assert "not shared with one/./shared" in await up(rig, "pc/three", "../one/shared:/s")


async def test_a_servers_directory_does_not_take_a_project_from_its_other_data(tmp_path, up):
    """Its files are sent instead; nothing is decided while a node cannot tell."""
    async with two_nodes(tmp_path) as (rig, client):
        rig.made.first.relays.inventories[node_id(2)] = [DataInventory(problem="it is slow")]
        claim = DirectoryClaim(VolumeSpec("../shared", SHARED.volume, local=LocalDirectory()), "/s")
        async with rig.made.client_without_backoff() as impatient:
            with pytest.raises(Unavailable, match="unknown whether n2"):
                await impatient.locate_directories("cms", [claim])
        entry = DataEntry("site_db", True, "PostgreSQL")
        rig.made.first.relays.inventories[node_id(2)] = [DataInventory((entry,))]
        await rig.write({"server/site/conf/a": "1"})
        await up(rig, "server/site", "./conf:/conf")
        assert (await client.get_project("site")).spec.volumes[0].local.digest


async def test_the_notes_of_a_dry_run_say_where_each_mount_is(tmp_path, up):
    """A missing writable path is a directory, whatever its name."""
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/site/d/a": "1", "pc/site/d/a": "1"})
        for host, mount, place in (
            ("server", "./d:/d", f"in volume site/./d, which is {tmp_path}/server/site/d on n1"),
            ("server", "./d:/d:ro", f"{tmp_path}/server/site/d on n1, and a mirror"),
            ("pc", "./d:/d:ro", "a read-only copy"),
            ("pc", "./none:/d:ro", "an empty directory"),
            ("pc", "/srv:/d", "at that path"),
            ("pc", "./acme.sh:/acme.sh", "in volume site/./acme.sh on the node of its services"),
        ):
            notes = await up(rig, f"{host}/site", mount, "--dry-run", "--notes")
            assert f"note: web: {mount.removesuffix(':ro')} is {place}" in notes
        assert "despite their names: ./acme.sh" in notes
        assert not rig.made.first.mirror.snapshot.volume_pins


@pytest.mark.parametrize("computer", ["server", "pc"])
async def test_a_service_does_not_leave_a_servers_directory_in_silence(tmp_path, up, computer):
    """Without `:ro`, the checkout of another computer starts a new volume."""
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/site/certs/pem": "1"})
        await up(rig, "server/site", CERTS)
        messages = await up(rig, f"{computer}/site", CERTS.removesuffix(":ro"))
        assert ("no longer reads" in messages) == (computer == "pc")


async def test_a_node_polls_only_once_it_has_a_directory(tmp_path, up, monkeypatch):
    """Until then it waits for a change of its volumes."""
    timeouts = asyncio.Queue()

    async def wait(change, timeout_s):
        timeouts.put_nowait(timeout_s)
        await change

    monkeypatch.setattr(feature, "wait_at_most", wait)
    async with two_nodes(tmp_path) as (rig, _):
        node = rig.nodes[node_id(1)]
        node.log = rig.log
        loop = asyncio.create_task(feature.declare_directories(node).loops["host-paths"]())
        try:
            assert await timeouts.get() is None
            await up(rig, "server/cms", "../shared:/s")
            assert await timeouts.get() == feature.HOST_PATH_INTERVAL_S
        finally:
            await cancel_and_discard(loop)


async def test_a_missing_directory_is_created_on_the_server(tmp_path, up):
    """A fresh clone lacks `./data`, and the server's backup job expects the data there."""
    async with two_nodes(tmp_path) as (rig, _):
        await up(rig, "server/site", "./data:/data")
        [pin] = rig.made.first.mirror.snapshot.volume_pins.values()
        assert (pin.node_name, pin.host_path) == ("n1", str(tmp_path / "server/site/data"))
        assert await asyncio.to_thread(os.path.isdir, pin.host_path)


async def test_an_empty_file_of_a_server_is_used_there(tmp_path, up):
    """`touch app.db` is the usual way to prepare the mount of a database."""
    async with two_nodes(tmp_path) as (rig, _):
        rig.nodes[node_id(1)].runtime.find_volume_directory = AsyncMock(return_value=str(tmp_path))
        await rig.write({"server/site/app.db": ""})
        await up(rig, "server/site", "./app.db:/srv/app.db")
        [pin] = rig.made.first.mirror.snapshot.volume_pins.values()
        assert (pin.node_name, pin.host_path) == ("n1", str(tmp_path / "server/site/app.db"))


@pytest.mark.parametrize("is_large", [False, True])
def test_an_import_keeps_certbots_directories_live(tmp_path, is_large):
    """The links of `live` lead out of it. Their size decides nothing."""
    paths = [tmp_path / name for name in ("certs", "certs/live", "certs/archive")]
    for path in paths:
        path.mkdir()
    (paths[2] / "pem").write_text("key")
    (paths[1] / "pem").symlink_to("../archive/pem")
    (paths[1] / "other").write_bytes(bytes(2_000_000 * is_large))
    mounts = tuple(Mount(MountKind.BIND, str(path), f"/{path.name}", True) for path in paths)
    plan = plan_directories(
        ProjectSpec("site", (a_service("web", container=replace(a_container(), mounts=mounts)),)),
        LocalMountSources(str(tmp_path), local_files.read_mount_source),
        ClusterFacts(has_directories=True, is_takeover=True, server_node="n1"),
    )
    assert (plan.paths, len(plan.server_directories)) == ((), 3)


async def test_up_on_a_server_names_a_directory_that_was_only_copied(tmp_path, up):
    """Earlier releases copied most directories, also on their own server."""
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/shared/a": "1", "server/site/data/a": "1"})
        pin = VolumePin(SHARED.project, SHARED.volume, node_id(1), is_made=True)
        await rig.made.write(Put(volume_key(pin.project, pin.volume), encode(pin)))
        assert "do not show" in await up(rig, "server/cms", "../shared:/s")
        assert "do not show" not in await up(rig, "server/site", "./data:/s")


async def test_up_waits_for_a_short_conversion(tmp_path, monkeypatch):
    """It often follows `dray cluster protect` at once."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.up()
        await rig.start(client, 1)
        pin, key = VolumePin("shop", NAME, node_id(1), 1, True), volume_key("shop", NAME)
        held = replace(
            pin, operation=VolumeOperation("1", "conversion", "converting", is_holding=True)
        )
        await rig.made.write(Put(key, encode(held)))

        async def release_after_one_attempt(*_):
            yield 0.0
            await rig.made.write(Put(key, encode(pin)))

        monkeypatch.setattr(handlers, "poll", release_after_one_attempt)
        await rig.write({"laptop/conf/a": "edited"})
        assert ((await rig.up())[0], (await rig.read())["a"]) == (0, "edited")


@pytest.mark.parametrize("does_arrive", [True, False])
async def test_a_task_waits_briefly_for_its_edits(tmp_path, monkeypatch, does_arrive):
    """Its assignment may be faster than the files; without them, it starts all the same."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.up()
        await rig.start(client, 1)
        await rig.write({"laptop/conf/a": "edited"})
        with monkeypatch.context() as patch:
            patch.setattr(Shipping, "update", AsyncMock())
            await rig.up()
        contents = tmp_path / "n1/shop/contents"
        parts = ProjectParts("shop", volumes=(await client.get_project("shop")).spec.volumes)
        version = Version("shop", parts.volumes[0].local.digest)
        await handlers.copy_version(rig.made.first.environment, version, node_id(2))
        await asyncio.to_thread(shutil.rmtree, contents)

        async def wait(arrival, _):
            arrival.close()
            if does_arrive:
                await handlers.copy_version(rig.made.first.environment, version, node_id(1))
            return does_arrive

        monkeypatch.setattr(directories, "wait_at_most", wait)
        node, mounts = rig.nodes[node_id(1)], (Mount(MountKind.VOLUME, NAME, "/conf"),)
        assert await node.directories.prepare_mounts(mounts, parts, is_tenant=False) == mounts
        assert (await rig.read())["a"] == ("edited" if does_arrive else "1")


@pytest.mark.parametrize("is_restored", [False, True])
async def test_the_first_container_gets_a_current_copy_of_a_file(
    tmp_path, up, monkeypatch, is_restored
):
    """Compose may write to the file in between. What a user has put into the volume stays."""
    async with two_nodes(tmp_path) as (rig, client):
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError("another file system")))
        node = rig.nodes[node_id(1)]
        node.runtime.find_volume_directory = AsyncMock(return_value=str(tmp_path / "volume"))
        await rig.write({"server/site/acme.json": "old", "volume/other": ""})
        await up(rig, "server/site", "./acme.json:/acme.json")
        await rig.write({"volume/acme.json": "restored"} if is_restored else {})
        parts = ProjectParts("site", volumes=(await client.get_project("site")).spec.volumes)
        mounts = plan_volumes([await get_mount(client)], parts, "cluster").mounts
        for text in ("newer", "after the first start"):
            await rig.write({"server/site/acme.json": text})
            await node.directories.prepare_mounts(mounts, parts, is_tenant=False)
            assert (await rig.read())["acme.json"] == ("restored" if is_restored else "newer")


async def test_up_is_refused_while_compose_runs_on_a_servers_file(tmp_path, up):
    """The volume would have a copy without the commits in that container's journal."""
    async with two_nodes(tmp_path) as (rig, _):
        await rig.write({"server/site/app.db": "SQLite format 3\0"})
        labels = {"com.docker.compose.project": "site", "com.docker.compose.service": "web"}
        path, runtime = str(tmp_path / "server/site/app.db"), rig.nodes[node_id(1)].runtime
        mount = {"Type": "bind", "Source": path, "Destination": "/srv/app.db", "RW": True}
        details = {"Config": {"Labels": labels}, "State": {"Running": True}, "Mounts": [mount]}
        runtime.find_volume_directory = AsyncMock(return_value=str(tmp_path))
        runtime.list_compose_containers = AsyncMock(return_value=("c",))
        runtime.read_setup = AsyncMock(return_value=parse_setup(details))
        inventory = await DataInspector(runtime, SystemClock()).inspect(DataQuery((), "site"))
        rig.made.first.relays.inventories[node_id(1)] = [inventory]
        messages = await up(rig, "server/site", "./app.db:/srv/app.db", status=1)
        assert "already runs under Compose" in messages
        rig.made.first.relays.inventories[node_id(1)] = [DataInventory(problem="it is slow")]
        messages = await up(rig, "server/site", "./app.db:/srv/app.db", "--dry-run")
        assert "refused: it is unknown whether Compose still uses" in messages


async def test_an_imported_file_stays_a_bind_mount_after_down(tmp_path, up):
    """Otherwise `--undo` would start Compose without what was written to the copy."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"server/site/app.db": "SQLite format 3\0"})
        path, snapshot = str(tmp_path / "server/site/app.db"), rig.made.first.mirror.snapshot
        pin = pin_volume_to_node(snapshot, VolumeKey("site", path), node_id(1), 5.0, is_made=True)
        containers = (ComposeContainer("c", "site-web-1", "web"),)
        takeover = Takeover("site", node_id(1), "n1", TakeoverPhase.DONE, containers)
        await rig.made.write(Put(volume_key("site", path), encode(pin)))
        await rig.made.write(Put(takeover_key("site"), encode(takeover)))
        await up(rig, "server/site", "./app.db:/srv/app.db")
        mount = await get_mount(client)
        assert (mount.source, mount.read_only) == (path, False)


async def test_a_file_is_not_copied_while_a_container_writes_to_it(tmp_path, up, monkeypatch):
    """The node refuses it, whichever project that container belongs to, and keeps no volume."""
    async with two_nodes(tmp_path) as (rig, _):
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError("another file system")))
        await rig.write({"server/site/app.db": "SQLite format 3\0"})
        node, path = rig.nodes[node_id(1)], str(tmp_path / "server/site/app.db")
        node.runtime.find_volume_directory = AsyncMock(return_value=str(tmp_path))
        node.runtime.list_mounts = AsyncMock(return_value=[Mock(writable_paths=(path,))])
        assert "a copy would lack" in await up(rig, "server/site", "./app.db:/a.db", status=1)
        assert not node.engine.volumes
        assert not rig.made.first.mirror.snapshot.volume_pins


def replace_file(path, text):
    """Put a new file at a path, as `sed -i` and git do."""
    path.with_name("new").write_text(text)
    path.with_name("new").rename(path)


async def deploy_server_file(rig, client, up):
    """Deploy `./app.ini` on its server; return functions that deploy it again and start a task."""
    node = rig.nodes[node_id(1)]
    node.runtime.find_volume_directory = AsyncMock(return_value=str(rig.root / "volume"))
    await rig.write({"server/site/app.ini": "first", "volume/other": ""})

    async def deploy(**expected):
        await up(rig, "server/site", "./app.ini:/app.ini", **expected)
        return (await client.get_project("site")).spec.services[0].task

    async def start():
        parts = ProjectParts("site", volumes=(await client.get_project("site")).spec.volumes)
        container = (await client.get_project("site")).spec.services[0].task.container
        mounts = plan_volumes(container.mounts, parts, "cluster").mounts
        await node.directories.prepare_mounts(mounts, parts, is_tenant=False)
        warning = await node.directories.prepare_container("c", container, parts)
        return (await rig.read())["app.ini"], warning

    await deploy()
    assert await start() == ("first", "")
    return deploy, start


@pytest.mark.parametrize("can_link", [True, False])
async def test_containers_get_a_file_that_was_replaced_on_its_server(
    tmp_path, up, monkeypatch, can_link
):
    """A restart suffices, and `dray up` replaces them only while they have the earlier file."""
    if not can_link:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError("another file system")))
    async with two_nodes(tmp_path) as (rig, client):
        deploy, start = await deploy_server_file(rig, client, up)
        path, first = tmp_path / "server/site/app.ini", await deploy()
        await asyncio.to_thread(replace_file, path, "second")
        assert await start() == ("second", "")
        assert await deploy() == first
        await asyncio.to_thread(replace_file, path, "first")
        second = await deploy()
        assert second != first
        assert await start() == ("first", "")
        await rig.write({"volume/app.ini": "written by a container"})
        assert await deploy() == second
        assert await start() == ("written by a container", "")
        saved = await asyncio.to_thread(list, tmp_path.glob("n1/site/replaced/*/*/app.ini"))
        assert {await asyncio.to_thread(file.read_text) for file in saved} == {"first", "second"}


@pytest.mark.parametrize(
    ("written", "edited"), [("SQLite format 3\0", "text"), ("text", "SQLite format 3\0"), ("1", "")]
)
async def test_a_servers_file_replaces_no_database_and_empties_no_file(
    tmp_path, up, written, edited
):
    """`git checkout` may bring back the stand-in that the repository has."""
    async with two_nodes(tmp_path) as (rig, client):
        _, start = await deploy_server_file(rig, client, up)
        await rig.write({"volume/app.ini": written})
        await asyncio.to_thread(replace_file, tmp_path / "server/site/app.ini", edited)
        assert (await start())[0] == written


async def test_a_servers_edit_does_not_replace_a_copy_that_a_container_has_written(
    tmp_path, up, monkeypatch
):
    """The editor has not seen those writes."""
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError("another file system")))
    async with two_nodes(tmp_path) as (rig, client):
        deploy, start = await deploy_server_file(rig, client, up)
        await rig.write({"volume/app.ini": "written", "server/site/app.ini": "edited"})
        await deploy(status=1)
        content, warning = await start()
        assert (content, "without the edits" in warning) == ("written", True)


@pytest.mark.parametrize("mode", [0o644, 0o600])
@pytest.mark.parametrize(
    ("directory", "flags", "is_sent"),
    [
        ("server", (), True),
        ("server", ("web",), True),
        ("server", ("--in-place", "web"), True),
        ("pc", ("web",), False),
    ],
)
async def test_a_restart_sends_a_servers_edit_of_a_copied_file_or_names_it(
    tmp_path, up, mode, directory, flags, is_sent
):
    """Under Compose, the restart would show the edit."""
    async with two_nodes(tmp_path) as (rig, _):
        path = tmp_path / directory / "site/app.ini"
        await rig.write({f"{directory}/site/app.ini": "first"})
        await asyncio.to_thread(path.chmod, mode)
        await up(rig, f"{directory}/site", "./app.ini:/app.ini:ro", "--place", f"{path}=copy")

        def get_digests():
            return [
                ref.digest
                for ref in rig.made.first.environment.mirror.snapshot.projects["site"].contents
            ]

        first, file = get_digests(), str(path.with_name("compose.yaml"))
        for text in ("first", "second"):
            await asyncio.to_thread(path.write_text, text)
            status, output, messages = await run_command(
                rig.made, "restart", "-d", "-f", file, *flags
            )
            assert (status, "site/web" in output) == (0, True), messages
            assert ("keep their copy of app.ini" in messages) == (text == "second" and not is_sent)
            assert (get_digests() != first) == (text == "second" and is_sent)
        key, snapshot = ServiceKey("site", "web"), rig.made.first.environment.mirror.snapshot
        assert snapshot.services[key].awaits_restart(snapshot.services[key].revision - 1)
        assert (await run_command(rig.made, "scale", "-d", "site/web=2"))[0] == 0
        snapshot = rig.made.first.environment.mirror.snapshot
        assert snapshot.services[key].spec.keeps_tasks_of(snapshot.service_revision(key, 1).spec)
        sent = get_digests()
        await up(rig, f"{directory}/site", "./app.ini:/app.ini:ro")
        assert (get_digests() == sent) == is_sent


async def test_a_renamed_project_is_told_how_to_release_its_servers_directory(tmp_path, up):
    """The old project's volume would keep it from being moved or replicated."""
    async with two_nodes(tmp_path) as (rig, client):
        await up(rig, "server/site", "./data:/data")
        await client.remove_project("site")
        command = f"dray volume rm site/{make_directory_volume_name('site', './data')}"
        assert command in await up(rig, "server/site", "./data:/data", "-p", "shop")
        with pytest.raises(FailedPrecondition, match=command):
            await client.move_volume("shop", make_directory_volume_name("shop", "./data"), "n2")


@pytest.mark.parametrize(
    "setting", [{"ports": ["8080:80"]}, {"x-dray": {"ingress": [{"host": "a.test", "port": 80}]}}]
)
async def test_a_renamed_service_with_its_port_or_route_is_told_about_orphans(tmp_path, setting):
    """The flag does not help against another project."""
    async with two_nodes(tmp_path) as (rig, _):

        async def deploy(name, *flags):
            text = json.dumps({"services": {name: {"image": "web", **setting}}})
            await rig.write({"laptop/compose.yaml": text})
            status, messages = await rig.up(*flags)
            return status, "--remove-orphans" in messages

        assert await deploy("old") == (0, False)
        assert await deploy("new") == (1, True)
        assert await deploy("new", "-p", "other") == (1, False)
        assert await deploy("new", "--remove-orphans") == (0, False)


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_file_that_an_earlier_release_has_linked_follows_its_server_too(
    tmp_path, up, is_written
):
    """The node has no record of it, so only an unchanged file is replaced."""
    async with two_nodes(tmp_path) as (rig, client):
        deploy, start = await deploy_server_file(rig, client, up)
        await asyncio.to_thread(shutil.rmtree, tmp_path / "n1/site/server-files")
        await asyncio.to_thread(replace_file, tmp_path / "server/site/app.ini", "edited")
        await rig.write({"volume/app.ini": "other"} if is_written else {})
        await deploy(status=int(is_written))
        assert (await start())[0] == ("other" if is_written else "edited")
