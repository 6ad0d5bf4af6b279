"""Bundles and tasks' images travel between nodes, over real relays and direct connections."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from functools import partial
from types import SimpleNamespace

import pytest

from dray.clock import SystemClock
from dray.cluster.relay_messages import OpenRelay, TaskImageTarget
from dray.cluster.upgrades import UpgradeOrder, UpgradeStep
from dray.daemon.log import get_logger
from dray.errors import ResourceExhausted, Unavailable
from dray.machine.upgrade_job import UpgradeJob
from dray.node.features.images.feature import declare_images
from dray.node.features.upgrades.feature import NodeUpgrader, declare_upgrades
from dray.node.session.peer_images import PeerImages
from dray.scheduler.features.upgrades.bundles import BundleStore
from dray.scheduler.features.upgrades.spread import BundleSpread
from dray.scheduler.nodes.copies import create_copier
from dray.scheduler.nodes.images import copy_service_image
from dray.views import ImageLookup, UpgradeBundle
from tests.integration.node.transfer_cluster import DATA, cluster, small_sizes  # noqa: F401
from tests.support.builders import node_id, task_id
from tests.support.image_archives import stream

SHA256 = hashlib.sha256(DATA).hexdigest()


def build_environment(rig):
    """Return what a copier needs of the leader."""
    return SimpleNamespace(
        transfers=rig.transfers,
        relays=rig.transfers._relays,
        mirror=SimpleNamespace(snapshot=SimpleNamespace(nodes={})),
        clock=SystemClock(),
        log=get_logger("leader"),
    )


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_node_gets_the_bundle_from_a_peer_or_from_the_leader_if_that_is_damaged(
    monkeypatch, tmp_path, is_damaged
):
    """Or from the leader, if the first one's file has changed."""
    store = BundleStore(tmp_path / "leader")
    await store.store(UpgradeBundle(sha256=SHA256, size_bytes=len(DATA)), stream(DATA))
    order = UpgradeOrder("1", UpgradeStep.STAGE, "0.2.0", SHA256, len(DATA))
    async with cluster(monkeypatch) as rig:
        spread = BundleSpread(build_environment(rig), store)
        for node, server in rig.servers.items():
            job = UpgradeJob(tmp_path / node)
            data_dir = job.directory.with_name("node")
            upgrader = NodeUpgrader(job, data_dir, SystemClock(), get_logger("node"))
            relays = declare_upgrades(None, upgrader).relays
            server.handlers = {name: partial(serve, None) for name, serve in relays.items()}
            assert not await spread.release({node: order})
            await asyncio.gather(*spread._copies.values())
            assert await spread.release({node: order})
            file = job.bundles_directory / SHA256
            assert await asyncio.to_thread(file.read_bytes) == DATA
            if is_damaged:
                await asyncio.to_thread(file.write_bytes, DATA[::-1])
        assert rig.relayed["bytes"] == (1 + is_damaged) * len(DATA)


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_peer_image_fetch_delivers_the_archive_and_keeps_the_load_error(
    monkeypatch, is_full
):
    """The leader's response keeps only the message of the error."""
    images, loaded = PeerImages(lambda: None), []

    async def load(archive):
        loaded.append(b"".join([piece async for piece in archive]))
        if is_full:
            raise ResourceExhausted("the disk is full")

    async def call_leader(task, _):
        target = (node_id(2), OpenRelay(task_image=TaskImageTarget(task)))
        copier = create_copier(build_environment(rig))
        try:
            await copy_service_image(copier, target, [(node_id(1), ImageLookup("web:1"))])
        except ResourceExhausted as error:
            raise Unavailable(error.message) from error

    monkeypatch.setattr(images, "_call_leader", call_leader)
    async with cluster(monkeypatch) as rig:
        serve = partial(declare_images().relays["task_image"], SimpleNamespace(peer_images=images))
        rig.servers[node_id(2)].handlers["task_image"] = serve
        with pytest.raises(ResourceExhausted) if is_full else contextlib.nullcontext():
            await images.fetch(task_id(1), (), load)
        assert (loaded == [DATA], rig.relayed["bytes"]) == (True, 0)
