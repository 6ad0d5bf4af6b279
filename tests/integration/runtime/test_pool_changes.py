"""Changes of a pooled volume are noticed, and reach a holder without a leader."""

from __future__ import annotations

import asyncio
import mmap
import os
from dataclasses import replace

from dray.cluster.replication import ReplicaAction
from dray.node.volumes.pool import btrfs, snapshots
from tests.integration.runtime.pool_node import DB, a_volume, open_node
from tests.integration.runtime.pool_pair import a_grant, replicate
from tests.lab.wait import wait_for

UPLOADS = a_volume("uploads")


def overwrite(path, *, is_mapped=False):
    """Change a file's first byte: with fdatasync as a database does, or only in memory."""
    with path.open("r+b", buffering=0) as file:
        if is_mapped:
            with mmap.mmap(file.fileno(), 0) as mapped:
                mapped[0] += 1
        else:
            file.write(b"x")
            os.fdatasync(file.fileno())


async def is_unchanged(node, snapshot_id):
    """Return what a leader is told about `DB`."""
    return (await node.do("INSPECT", snapshot_id=snapshot_id)).is_unchanged


async def test_only_writes_to_the_volume_itself_count_as_changes(tmp_path):
    """Reads, other holders' snapshots and busy neighbours must not keep an idle volume busy."""
    async with open_node(tmp_path) as node:
        for volume in (DB, UPLOADS):
            await node.create(volume)
        await node.write(bytes(65_536))
        for snapshot_id in ("one", "two"):
            await node.do("SNAPSHOT", snapshot_id=snapshot_id)
        await node.read()
        await node.write(b"photo", "shop_uploads")
        assert await is_unchanged(node, "one")
        assert not await is_unchanged(node, "missing")
        await asyncio.to_thread(overwrite, await node.locate() / "file", is_mapped=True)
        assert not await is_unchanged(node, "two")

        await node.do("SNAPSHOT", snapshot_id="three")
        await node.write(b"", file="new")
        assert await node.store.has_changed(["shop_db"], "three", flushes=False)
        report = await node.do("INSPECT", snapshot_id="one", renews_snapshot=True)
        assert [item.snapshot_id for item in report.volumes[0].snapshots] == ["two", "three", "one"]


async def test_a_write_between_two_snapshots_makes_both_be_taken_again(tmp_path, monkeypatch):
    """The guess that a volume is quiet, and so needs no pause, may be wrong."""
    async with open_node(tmp_path) as node:
        for volume in (DB, UPLOADS):
            await node.create(volume)
        await node.do("SNAPSHOT", DB, UPLOADS, snapshot_id="one")
        create_snapshot = btrfs.create_snapshot

        def create_and_write(source, path, **options):
            create_snapshot(source, path, **options)
            (source / "data/late").touch()

        monkeypatch.setattr(btrfs, "create_snapshot", create_and_write)
        await node.do("SNAPSHOT", DB, UPLOADS, snapshot_id="two")
        taken = snapshots.Snapshots(node.pool).get_subvolume("shop_db", "two")
        assert await asyncio.to_thread((taken / "data/late").exists)


async def test_a_commit_reaches_the_holder_after_the_file_that_it_refers_to(tmp_path):
    """The database's round sends the upload, which is not due by itself."""
    async with open_node(tmp_path / "a") as source, open_node(tmp_path / "b") as holder:
        for volume in (DB, UPLOADS):
            await source.create(volume)
        await source.write(bytes(65_536))
        grants = (a_grant(DB, ("shop_uploads",)), replace(a_grant(UPLOADS), is_continuous=False))
        async with replicate(source, holder, grants) as (_, peer):
            await source.write(b"photo", "shop_uploads")
            await asyncio.to_thread(overwrite, await source.locate() / "file")
            await asyncio.to_thread(
                wait_for,
                lambda: len(peer.list_executed(ReplicaAction.RECEIVE)) >= 2,
                "both volumes arrive",
                deadline_s=120.0,
            )
        received = [command.volumes for _, command in peer.list_executed(ReplicaAction.RECEIVE)]
        assert received[:2] == [(UPLOADS,), (DB,)]
