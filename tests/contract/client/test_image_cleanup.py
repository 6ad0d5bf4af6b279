"""The leader removes only images that nothing needs and that can be pulled again."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

from dray.cluster.node_messages import OpenRelay
from dray.model import ImageOptions, NodeUsage, ServiceSpec
from dray.names import NodeId
from dray.scheduler.features.images.cleanup import ImageCleanup
from dray.views import ImageInfo, StorageAnswer, StorageRemoved, StoredImage
from tests.contract.client.rig import Cluster, FakeRelay, cluster, project_of, with_nodes
from tests.support.builders import a_service, node_id

DIGEST = "sha256:" + "1" * 64


def pulled(name: str, created_unix_s: float = 0.0, **changes: object) -> StoredImage:
    """Return an image that came from a registry."""
    image = StoredImage(name, (f"{name}:1",), (f"{name}@{DIGEST}",), 100, None, created_unix_s)
    return replace(image, **changes)


def web(image: str) -> ServiceSpec:
    """Return a service with this image."""
    spec = a_service("web")
    container = replace(spec.task.container, image=ImageOptions(image))
    return replace(spec, task=replace(spec.task, container=container))


async def clean_up(made: Cluster, used_bytes: int, *images: StoredImage) -> list[str]:
    """Poll once with a disk of 1,000 bytes; return the names that the node was told to remove."""
    removed: list[str] = []

    class Node:
        @contextlib.asynccontextmanager
        async def open(self, _: NodeId, request: OpenRelay) -> AsyncIterator[FakeRelay]:
            if request.remove_storage:
                removed.extend(request.remove_storage.images)
                yield FakeRelay(map(StorageRemoved, request.remove_storage.images), request)
            elif request.inspect_images:
                names = [lookup.reference for lookup in request.inspect_images.images]
                infos = [ImageInfo(digests=() if "gone" in name else (DIGEST,)) for name in names]
                yield FakeRelay(infos, request)
            else:
                yield FakeRelay([StorageAnswer(images)], request)

    node = made.observed.nodes[node_id(1)]
    info = replace(node.info, capacity=replace(node.info.capacity, disk_bytes=1_000))
    node = replace(node, info=info, usage=NodeUsage(disk_bytes=used_bytes))
    made.observed = replace(made.observed, nodes={node_id(1): node})
    made.lead()
    await ImageCleanup(replace(made.first.environment, relays=Node()), 80).poll()
    return removed


async def test_needed_and_irreplaceable_images_stay() -> None:
    """Even on a full disk, and on a node that has no task of their service."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for image in ("revertible:1", f"docker.io/library/current@{DIGEST}"):
            await client.apply_project(project_of(web(image)))
        kept = (
            pulled("revertible"),
            pulled("current", tags=()),
            pulled("foreign", containers=1),
            pulled("built", digests=()),
            pulled("uploaded", tags=("uploaded:dray-0123456789ab",)),
            pulled("renamed", tags=("renamed:1", "mine:1")),
            pulled("gone"),
            pulled("retagged", tags=("retagged:1", "retagged:gone")),
        )
        removed = await clean_up(made, 1_000, *kept, pulled("unused", 9.0))
        assert removed == ["unused:1", f"unused@{DIGEST}"]


async def test_the_oldest_images_go_until_the_disk_has_space() -> None:
    """Below the threshold none does."""
    async with cluster() as made:
        await with_nodes(made, 1)
        images = [pulled(name, age, tags=()) for name, age in {"c": 3, "a": 1, "b": 2}.items()]
        assert await clean_up(made, 800, *images) == []
        assert await clean_up(made, 900, *images) == [f"a@{DIGEST}", f"b@{DIGEST}"]
