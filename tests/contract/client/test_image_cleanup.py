"""The leader frees a full disk of what nothing needs, and refuses a revert to what is gone."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from dray.cli.views.lists import HistoryView
from dray.cli.workflows.storage.cleanup import fetch_needed_images
from dray.client import Write
from dray.cluster.relay_messages import OpenRelay
from dray.errors import FailedPrecondition, ResourceExhausted
from dray.images import DISK_FULL_KEY, SPACE_FREED_KEY
from dray.model import ImageOptions, NodeUsage, ServiceSpec
from dray.names import NodeId
from dray.scheduler.features.images import lost_builds
from dray.scheduler.features.images.cleanup import BUILD_CACHE_AGES_S, ImageCleanup
from dray.scheduler.features.images.feature import ImageHandlers
from dray.views import ImageIdentity, ImageInfo, StorageAnswer, StorageRemoved, StoredImage
from tests.contract.client.rig import Cluster, FakeRelay, cluster, project_of, with_nodes
from tests.support.builders import a_service, node_id
from tests.support.image_archives import stream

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


async def test_cleanup_keeps_deployed_in_use_locally_built_and_user_tagged_images() -> None:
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


async def test_above_the_disk_threshold_the_oldest_images_are_removed_first() -> None:
    """Below the threshold none does."""
    async with cluster() as made:
        await with_nodes(made, 1)
        images = [pulled(name, age, tags=()) for name, age in {"c": 3, "a": 1, "b": 2}.items()]
        assert await clean_up(made, 800, *images) == []
        assert await clean_up(made, 900, *images) == [f"a@{DIGEST}", f"b@{DIGEST}"]


def name_build(number: int) -> str:
    """Return the name that `dray up` gives to a build."""
    return f"web:dray-{number:012x}"


def built(number: int, *other_tags: str) -> StoredImage:
    """Return a build; like a reproducible one, it has no time."""
    return StoredImage(f"id{number}", (name_build(number), *other_tags), size_bytes=100)


async def test_old_builds_go_oldest_first_and_the_last_two_stay() -> None:
    """Scaling makes no previous build, and a user's tag keeps an image. So does a prune."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for number in (4, 2, 3, 5, 6):
            await client.apply_project(project_of(web(name_build(number))))
        for replicas in (2, 3):
            await client.apply_project(
                project_of(a_service(image=name_build(6), replicas=replicas))
            )
        images = (*map(built, (6, 5, 2, 4, 9)), built(3, "mine:1"))
        assert await clean_up(made, 900, *images) == [name_build(9), name_build(4)]
        assert await clean_up(made, 1_000, *images[:4]) == [name_build(4), name_build(2)]
        assert await fetch_needed_images(client) == {name_build(5), name_build(6)}


async def test_a_new_build_that_an_earlier_leader_received_goes_after_the_old_ones() -> None:
    """This leader does not know that its deployment is about to be stored."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for number in (1, 2, 3):
            await client.apply_project(project_of(web(name_build(number))))
        new = replace(built(4), created_unix_s=made.first.environment.clock.unix_s() + 1)
        images = (new, *map(built, (1, 2, 3)))
        assert await clean_up(made, 900, *images) == [name_build(1), name_build(4)]


class SmallNode:
    """A node with space for so many builds."""

    def __init__(self, capacity: int, *numbers: int) -> None:
        self.capacity, self.cache_ages_s = capacity, []
        self.images = {name_build(number): built(number) for number in numbers}

    @contextlib.asynccontextmanager
    async def open(self, _: NodeId, request: OpenRelay) -> AsyncIterator[FakeRelay]:
        """Respond as a node does."""
        script = [StorageAnswer(tuple(self.images.values()))]
        if removal := request.remove_storage:
            self.cache_ages_s += [removal.build_cache_unused_s] * removal.build_cache
            script = [StorageRemoved(self.images.pop(name).tags[0]) for name in removal.images]
        elif query := request.inspect_images:
            names = enumerate(lookup.reference for lookup in query.images)
            script = [ImageInfo(index, "id") for index, name in names if name in self.images]
        elif request.load_image and len(self.images) >= self.capacity:
            script = [ResourceExhausted("the disk is full", context={DISK_FULL_KEY: "true"})]
        elif image := request.load_image:
            self.images[image.reference], script = StoredImage("new", (image.reference,)), []
        yield FakeRelay(script, request)


async def test_an_upload_to_a_full_disk_frees_old_images_but_not_other_uploads() -> None:
    """The disk is below its threshold. The first image of a deployment is in no revision yet."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for number in (1, 2, 3, 4):
            await client.apply_project(project_of(web(name_build(number))))
        node, environment = SmallNode(5, 1, 2, 3, 4), made.first.environment
        environment.relays.open = node.open
        made.first.app.get(ImageHandlers).cleanup = ImageCleanup(environment, 80)

        async def upload(number: int) -> None:
            await client.load_image("n1", ImageIdentity(name_build(number), "new"), stream(b"tar"))

        await upload(5)
        with pytest.raises(ResourceExhausted) as full:
            await upload(6)
        assert SPACE_FREED_KEY in full.value.context
        await upload(6)
        assert list(node.images) == [name_build(number) for number in (2, 3, 4, 5, 6)]
        assert node.cache_ages_s == sorted(BUILD_CACHE_AGES_S, reverse=True)


@pytest.mark.parametrize("scheduler", [0, 1], ids=["leader", "follower"])
async def test_a_revert_to_a_removed_build_is_refused_and_shown_in_the_history(
    scheduler, monkeypatch
) -> None:
    """While a node is silent, nothing is known to be gone."""
    async with cluster(2) as made, made.client(made.schedulers[scheduler]) as client:
        await with_nodes(made, 1)
        for number in (1, 2, 3):
            await client.apply_project(project_of(web(name_build(number))))

        async def list_lost() -> tuple[int, ...]:
            return (await client.list_revisions("shop", "web", with_image_check=True)).without_image

        assert await list_lost() == ()
        made.first.environment.relays.open = SmallNode(5, 1, 3).open
        with monkeypatch.context() as patch:
            patch.setattr(lost_builds, "SEARCH_TIMEOUT_S", 0.0)
            patch.setattr(lost_builds.ImagePuller, "find_images", lambda *_: asyncio.Event().wait())
            assert await list_lost() == ()
            unsure = await client.revert_service("shop", "web", 2, Write(dry_run=True))
            assert lost_builds.UNKNOWN_BUILD_WARNING in unsure.header.warnings
        assert await list_lost() == (2,)
        for revert in (client.revert_service("shop", "web", 2), client.revert_project("shop")):
            with pytest.raises(FailedPrecondition, match=r"revision 2 of shop/web; nothing was"):
                await revert
        reverted = await client.revert_service("shop", "web", 1)
        assert lost_builds.UNKNOWN_BUILD_WARNING not in reverted.header.warnings
        listed = await client.list_revisions("shop", "web", with_image_check=True)
        rows = HistoryView(listed.revisions, 0.0, without_image=listed.without_image).table().rows
        assert ["cannot be restored" in row[-1] for row in rows] == [False, False, True, False]
