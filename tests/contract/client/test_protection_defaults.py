"""`dray cluster protect` shows its costs, asks, and leaves the stored projects as they are."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from dray.client import Client, Write
from dray.errors import RevisionConflict
from dray.model import Mount, MountKind, VolumeSpec
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.interface import Put, Txn
from dray.views import (
    BackupTargetSpec,
    ChangeKind,
    DataEntry,
    DataInventory,
    InspectDataResponse,
    ProtectionChange,
)
from tests.contract.client.commands import dray, run_command
from tests.contract.client.rig import cluster, project_of
from tests.support.builders import a_container, a_node, a_service, node_id

PROTECT = ("cluster", "protect", "--copies", "2", "--volume-loss", "1m")


async def test_cluster_protect_defaults_need_confirmation_survive_applies_and_can_be_reset():
    """Nothing changes before the answer, and the same file applies without a change after it."""
    container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    project = project_of(a_service("db", container=container))
    project = replace(project, volumes=(VolumeSpec("data", "shop_data"),))
    pin = VolumePin("shop", "shop_data", node_id(1), is_made=True)
    async with cluster() as made, made.client() as client:
        await made.register(a_node(1), a_node(2))
        put = Put(keys.volume_key("shop", "shop_data"), encode(pin))
        await made.first.environment.store.commit(Txn((), (put,)))
        applied = await client.apply_project(project)
        status, out, err = await run_command(made, *PROTECT, "--dry-run")
        assert (status, "add a third one" in err) == (1, True)  # two nodes cannot fail over
        for cost in ("Pauses: shop/db.", "Disk space:", "half as fast", "up to 1m of acknowledged"):
            assert cost in out
        status, _, err = await run_command(made, *PROTECT)
        assert status != 0
        assert "--yes" in err
        assert not (await client.list_replicated_volumes()).volumes

        assert "are stored" in (await run_command(made, *PROTECT, "--yes"))[1]
        again = await client.apply_project(project)
        assert again.revision == applied.revision
        assert [change.kind for change in again.services] == [ChangeKind.UNCHANGED]
        [volume] = (await client.list_replicated_volumes()).volumes
        assert (volume.copies, volume.is_plain) == (2, True)
        _, text = await dray(made, "cluster", "protect", "--format", "json")
        shown, _ = json.JSONDecoder().raw_decode(text)  # the error follows
        assert (shown["unprotected_count"], bool(shown["data"][0]["unaccepted_gaps"])) == (1, True)
        assert (shown["defaults"][0]["copies"], shown["data"][0]["copies"]) == (2, 2)
        with pytest.raises(RevisionConflict):
            await client.update_protection(ProtectionChange(resets=True), Write(if_revision=0))

        assert (await run_command(made, "cluster", "protect", "--reset", "--yes"))[0] == 0
        assert not (await client.list_replicated_volumes()).volumes


async def test_protect_fails_if_written_data_is_left_out_until_that_is_accepted():
    """The defaults are stored all the same, and the library has the same result."""
    container = replace(a_container(), mounts=(Mount(MountKind.BIND, "/srv/db", "/data"),))
    async with cluster() as made, made.client() as client:
        await made.register(a_node(1), a_node(2))
        await client.apply_project(project_of(a_service("db", container=container)))
        status, out, err = await run_command(made, *PROTECT, "--yes")
        assert (status, "The defaults are stored." in out) == (1, True)
        assert "shop//srv/db: no replica: dray cannot replicate a host path" in err
        assert (await client.get_protection()).unprotected_count == 1
        assert "to accept that, set `x-dray: {volume_loss: wait}` on db" in err
        db = a_service("db", container=container)
        db = replace(db, dray=replace(db.dray, has_explicit_wait=True))
        await client.apply_project(project_of(db))
        assert (await run_command(made, "cluster", "protect"))[0] == 0


@pytest.mark.parametrize(("is_partial", "size"), [(False, "2.0 GiB"), (True, "0 B plus 1")])
async def test_the_plan_measures_a_directory_that_docker_does_not(monkeypatch, is_partial, size):
    """An imported `./pgdata` is such a volume. A part of its size is not shown as the whole."""

    async def inspect_data(client, names, nodes):
        entries = tuple(DataEntry(n, size_bytes=2**31, is_partial=is_partial) for n in names)
        return InspectDataResponse(inventories=(DataInventory(entries, nodes[0]),))

    monkeypatch.setattr(Client, "inspect_data", inspect_data)
    container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    project = project_of(a_service("db", container=container))
    pin = VolumePin("shop", "shop_data", node_id(1), is_made=True)
    async with cluster() as made, made.client() as client:
        await made.register(a_node(1), a_node(2))
        put = Put(keys.volume_key("shop", "shop_data"), encode(pin))
        await made.first.environment.store.commit(Txn((), (put,)))
        await client.apply_project(replace(project, volumes=(VolumeSpec("data", "shop_data"),)))
        assert f"Disk space: {size}" in (await run_command(made, *PROTECT, "--dry-run"))[1]


@pytest.mark.parametrize("is_file", [False, True])
async def test_a_preview_promises_no_backup_of_a_single_file(is_file):
    """The node is asked, because no backup has tried the path yet."""
    container = replace(a_container(), mounts=(Mount(MountKind.BIND, "/srv/db", "/data"),))
    async with cluster() as made, made.client() as client:
        await made.register(a_node(1))
        made.lead()
        await client.apply_project(project_of(a_service("db", container=container)))
        await made.write(
            Put(
                keys.volume_key("shop", "/srv/db"), encode(VolumePin("shop", "/srv/db", node_id(1)))
            ),
            Put(
                keys.backup_target_key("s3"),
                encode(BackupTargetRecord("s3", BackupTargetSpec("/b"))),
            ),
        )
        entry = DataEntry("/srv/db", has_content=True, is_file=is_file)
        made.first.relays.inventories[node_id(1)] = [DataInventory((entry,))]
        status, _, err = await run_command(
            made, "cluster", "protect", "--backup-to", "s3", "--dry-run"
        )
        assert (status, "no backup: it is a single file" in err) == (int(is_file), is_file)
