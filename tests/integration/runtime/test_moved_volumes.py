"""The name of a volume that has moved away starts no container, and is never taken for data."""

from __future__ import annotations

import asyncio

import pytest

from dray.errors import NotFound
from dray.node.commands.cleanup import release_pool
from dray.node.volumes.pool.runtime import list_host_paths
from dray.views import HostPathReport
from tests.integration.runtime.pool_node import CLUSTER_ID, open_node


async def test_a_marker_fails_jobs_until_the_data_returns_or_the_node_leaves(rig, tmp_path):
    """Neither a prune nor the container of a failed job changes that."""

    async def docker(*arguments):
        return await asyncio.to_thread(rig.host.exec, ["docker", *arguments], check=False)

    async def demote():
        await node.do("DEMOTE", snapshot_id="s1")
        assert list_host_paths(node.runtime) == (
            HostPathReport("shop", "db", "shop_db", is_retired=True),
        )

    job = ("run", "-v", "shop_db:/data", "dray-test/busybox:1", "cat", "/data/file")
    async with open_node(tmp_path, rig) as node:
        await node.create()
        await node.write(b"rows")
        await node.do("SNAPSHOT", snapshot_id="s1")
        await demote()
        await docker("volume", "prune", "--force")
        await node.runtime.keep_unused_volumes(CLUSTER_ID)
        assert "in use" in (await docker("volume", "rm", "shop_db")).stderr
        assert "has moved to another node" in (await docker(*job)).stderr
        assert (await node.list_volumes(), await node.runtime.find_volume("shop_db")) == ([], None)
        with pytest.raises(NotFound):
            await node.runtime.find_volume_directory("shop_db")

        await node.do("CLONE", snapshot_id="s1")
        assert (await node.read(), list_host_paths(node.runtime)) == (b"rows", ())

        await demote()
        await release_pool(node.runtime, CLUSTER_ID, keep_replicas=False)
        assert not (await docker("volume", "ls", "--quiet")).stdout
