"""Every runtime brings images and volumes to the node as the interface says."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.errors import NotFound
from dray.model import ImageOptions, Mount, MountKind, PullPolicy
from dray.node.runtime.interface import (
    ContainerMounts,
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    VolumeRequest,
)
from tests.contract.runtime import rig as rigs
from tests.contract.runtime.rig import Rig, created, running
from tests.support.deadlines import HANG_TIMEOUT_S


async def test_policy_missing_pulls_only_absent_images(rig: Rig) -> None:
    """With policy `missing` an image is fetched once, and then it can be run."""
    async with rig.runtime() as runtime:
        image = ImageOptions(await rig.offer_image())
        first = await runtime.pull(image)
        assert isinstance(first, PullResult)
        assert first.was_downloaded
        assert first.platform.startswith("linux/")
        assert await runtime.pull(image) == replace(first, was_downloaded=False)
        found = await runtime.inspect(await created(runtime, rig.request(image=image)))
        assert found is not None
        assert found.image_digest == first.image_digest


async def test_policy_never_refuses_absent_images(rig: Rig) -> None:
    """With policy `never` nothing is fetched."""
    async with rig.runtime() as runtime:
        here = ImageOptions(rigs.IMAGE, pull_policy=PullPolicy.NEVER)
        pulled = await runtime.pull(here)
        assert isinstance(pulled, PullResult)
        assert not pulled.was_downloaded
        absent = ImageOptions(await rig.offer_image(), pull_policy=PullPolicy.NEVER)
        refused = await runtime.pull(absent)
        assert isinstance(refused, Refused)
        assert refused.kind is RefusalKind.IMAGE_NOT_FOUND


async def test_read_image_healthcheck_is_none_without_one_and_raises_for_a_missing_image(
    rig: Rig,
) -> None:
    """The health check is read by the image's id."""
    async with rig.runtime() as runtime:
        pulled = await runtime.pull(ImageOptions(rigs.IMAGE, pull_policy=PullPolicy.NEVER))
        assert isinstance(pulled, PullResult)
        assert await runtime.read_image_healthcheck(pulled.image_digest) is None
        with pytest.raises(NotFound):
            await runtime.read_image_healthcheck("sha256:" + "0" * 64)


async def test_policy_always_asks_the_registry(rig: Rig) -> None:
    """With policy `always` the registry is asked, and an equal image is not fetched again."""
    async with rig.runtime() as runtime:
        image = ImageOptions(await rig.offer_image(), pull_policy=PullPolicy.ALWAYS)
        first, second = await runtime.pull(image), await runtime.pull(image)
        assert isinstance(first, PullResult)
        assert first.was_downloaded
        assert second == replace(first, was_downloaded=False)


async def test_an_image_that_no_registry_has_is_refused(rig: Rig) -> None:
    """The registry's no is a refusal that trying again does not help."""
    async with rig.runtime() as runtime:
        offered = await rig.offer_image()
        refused = await runtime.pull(ImageOptions(offered.removesuffix(":1") + ":absent"))
        assert isinstance(refused, Refused)
        assert (refused.kind, refused.retryable) == (RefusalKind.IMAGE_NOT_FOUND, False)


async def test_pulling_a_local_image_for_another_platform_is_refused(rig: Rig) -> None:
    """An image that is not made for the platform does not count as here."""
    async with rig.runtime() as runtime:
        wrong = ImageOptions(rigs.IMAGE, "linux/s390x", PullPolicy.NEVER)
        refused = await runtime.pull(wrong)
        assert isinstance(refused, Refused)
        assert refused.kind is RefusalKind.WRONG_PLATFORM


async def test_concurrent_pulls_return_one_digest_and_report_consistent_progress(rig: Rig) -> None:
    """Five who want the same image all get it; layers and bytes done never exceed the totals."""
    async with rig.runtime() as runtime:
        image = ImageOptions(await rig.offer_image())
        heard: list[PullProgress] = []
        async with asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as group:
            pulls = [
                group.create_task(runtime.pull(image, progress=heard.append)) for _ in range(5)
            ]
        digests = {pull.result().image_digest for pull in pulls}  # type: ignore[union-attr]
        assert len(digests) == 1
        assert heard[0].layers_total == 0  # nothing is known yet but that it is fetched
        assert heard[-1].layers_done == heard[-1].layers_total > 0
        assert all(each.bytes_done <= each.bytes_total for each in heard)


async def test_cancelling_one_pull_does_not_cancel_a_concurrent_pull_of_the_same_image(
    rig: Rig,
) -> None:
    """Who gives up leaves the others their image."""
    async with rig.runtime() as runtime:
        image = ImageOptions(await rig.offer_image())
        kept = asyncio.create_task(runtime.pull(image))
        given_up = asyncio.create_task(runtime.pull(image))
        await asyncio.sleep(0)
        given_up.cancel()
        pulled = await kept
        assert isinstance(pulled, PullResult)
        with pytest.raises(asyncio.CancelledError):
            await given_up


async def test_ensure_volume_is_idempotent_and_refuses_another_driver(rig: Rig) -> None:
    """Making a volume again is fine; another driver under its name is refused."""
    async with rig.runtime() as runtime:
        name = rig.name()
        assert not await runtime.volume_exists(name)
        for _ in range(2):
            assert await runtime.ensure_volume(VolumeRequest(name)) is None
        assert await runtime.volume_exists(name)
        refused = await runtime.ensure_volume(VolumeRequest(name, driver="other"))
        assert isinstance(refused, Refused)
        assert refused.kind is RefusalKind.NAME_TAKEN


MEMORY = (("device", "tmpfs"), ("o", "size=1m"), ("type", "tmpfs"))
LARGER = (("device", "tmpfs"), ("o", "size=2m"), ("type", "tmpfs"))


async def test_a_tmpfs_volume_is_recreated_with_new_options_unless_it_is_mounted(rig: Rig) -> None:
    """Otherwise a node that has one would go on with another share than the rest."""
    async with rig.runtime() as runtime:
        name = rig.name()
        labels = (("dray.cluster-id", rig.cluster_id), ("dray.volume", "data"))
        memory = VolumeRequest(name, driver_opts=MEMORY, labels=labels)
        larger = replace(memory, driver_opts=LARGER)
        for request in (memory, memory, larger):
            assert await runtime.ensure_volume(request) is None
            (found,) = await runtime.list_volumes(labels[0])
            assert found.options == request.driver_opts
        mounting = rig.request(mounts=(Mount(MountKind.VOLUME, name, "/data"),))
        container_id = await running(runtime, mounting)
        refused = await runtime.ensure_volume(memory)
        assert isinstance(refused, Refused)
        assert refused.retryable, "a container mounts it"
        await runtime.remove(container_id)
        told = await asyncio.gather(*(runtime.ensure_volume(memory) for _ in range(3)))
        assert told == [None] * 3
        (found,) = await runtime.list_volumes(labels[0])
        assert found.options == MEMORY


async def test_new_options_are_refused_for_a_data_volume_unless_it_is_unmanaged(rig: Rig) -> None:
    """Nor is it removed; what somebody has made by hand is as they want it."""
    async with rig.runtime() as runtime:
        ours, theirs = rig.name(), rig.name()
        labels = (("dray.cluster-id", rig.cluster_id),)
        for name, given in ((ours, labels), (theirs, ())):
            assert await runtime.ensure_volume(VolumeRequest(name, labels=given)) is None
        refused = await runtime.ensure_volume(VolumeRequest(ours, "local", MEMORY, labels))
        assert isinstance(refused, Refused)
        assert (refused.kind, refused.retryable) == (RefusalKind.NAME_TAKEN, False)
        assert "dray volume rm" in refused.message
        assert await runtime.ensure_volume(VolumeRequest(theirs, "local", MEMORY, labels)) is None
        (found,) = await runtime.list_volumes(labels[0])
        assert (found.name, found.options) == (ours, ())


async def test_create_with_a_missing_volume_is_refused_and_creates_no_volume(rig: Rig) -> None:
    """Docker would make an empty volume in silence; here its absence is a refusal."""
    async with rig.runtime() as runtime:
        name = rig.name()
        request = rig.request(mounts=(Mount(MountKind.VOLUME, name, "/data"),))
        refused = await runtime.create(request)
        assert isinstance(refused, Refused)
        assert refused.kind is RefusalKind.VOLUME_MISSING
        assert name in refused.message
        assert not await runtime.volume_exists(name)
        assert await runtime.ensure_volume(VolumeRequest(name)) is None
        await running(runtime, request)
        assert await runtime.volume_exists(name)


async def test_a_named_volume_outlives_its_container(rig: Rig) -> None:
    """Removing a container keeps the volumes that have names."""
    async with rig.runtime() as runtime:
        name = rig.name()
        assert await runtime.ensure_volume(VolumeRequest(name)) is None
        request = rig.request(mounts=(Mount(MountKind.VOLUME, name, "/data"),))
        await runtime.remove(await running(runtime, request))
        assert await runtime.volume_exists(name)


async def test_volumes_are_found_by_their_label(rig: Rig) -> None:
    """Those of other clusters, and those without a label, are left out."""
    async with rig.runtime() as runtime:
        first, second, other, bare = (rig.name() for _ in range(4))
        labels = (("dray.cluster-id", rig.cluster_id), ("dray.project", "shop"))
        for name in (second, first):
            assert await runtime.ensure_volume(VolumeRequest(name, labels=labels)) is None
        for name, given in ((other, (("dray.cluster-id", "other"),)), (bare, ())):
            assert await runtime.ensure_volume(VolumeRequest(name, labels=given)) is None
        found = await runtime.list_volumes(("dray.cluster-id", rig.cluster_id))
        assert [volume.name for volume in found] == sorted([first, second])
        assert {(volume.driver, volume.labels) for volume in found} == {("local", labels)}
        assert all(volume.created_unix_s > 0 for volume in found)


async def test_remove_volume_is_refused_while_a_container_mounts_it(rig: Rig) -> None:
    """One in use is kept, whether its container runs or not; one that is gone is no trouble."""
    async with rig.runtime() as runtime:
        name = rig.name()
        assert await runtime.ensure_volume(VolumeRequest(name)) is None
        request = rig.request(mounts=(Mount(MountKind.VOLUME, name, "/data"),))
        container_id = await running(runtime, request)
        refused = await runtime.remove_volume(name)
        assert isinstance(refused, Refused)
        assert (name in refused.message, refused.retryable) == (True, True)
        assert await runtime.volume_exists(name)
        await runtime.remove(container_id)
        for _ in range(2):
            assert await runtime.remove_volume(name) is None
        assert not await runtime.volume_exists(name)


async def test_list_storage_names_containers_and_only_unused_items_can_be_removed(rig: Rig) -> None:
    """Also what is not dray's; what is used stays, and the rest goes by its name."""
    async with rig.runtime() as runtime:
        name, spare = rig.name(), await rig.offer_image()
        labels = (("dray.project", "shop"), ("dray.volume", "data"))
        assert await runtime.ensure_volume(VolumeRequest(name, labels=labels)) is None
        assert isinstance(await runtime.pull(ImageOptions(spare)), PullResult)
        mounts = (Mount(MountKind.VOLUME, name, "/data"),)
        container_id = await running(runtime, rig.request(mounts=mounts))

        found = await runtime.list_storage(with_sizes=True)
        (volume,) = [each for each in found.volumes if each.name == name]
        assert (volume.project, volume.key, volume.users) == ("shop", "data", ("shop/web.3",))
        assert volume.size_bytes == 0
        images = {tag: each for each in found.images for tag in each.tags}
        assert images[rigs.IMAGE].containers >= 1
        assert images[spare].containers == 0
        assert (await runtime.list_storage(with_sizes=False)).build_cache_bytes is None

        assert isinstance(await runtime.remove_volume(name), Refused)
        assert isinstance(await runtime.remove_image(images[rigs.IMAGE].image_id), Refused)
        assert await runtime.remove_image(spare) is None
        found = await runtime.list_storage(with_sizes=False)
        assert spare not in {tag for each in found.images for tag in each.tags}
        await runtime.remove(container_id)


async def test_the_mounts_of_running_containers_are_listed(rig: Rig) -> None:
    """Volumes and bind mounts appear by their paths on the node, and only while it runs."""
    async with rig.runtime() as runtime:
        name = rig.name()
        assert await runtime.ensure_volume(VolumeRequest(name)) is None
        if isinstance(rig, rigs.FakeRig):
            rig.engine.volume_directories[name] = f"/volumes/{name}"
        mounts = (
            Mount(MountKind.VOLUME, name, "/data"),
            Mount(MountKind.BIND, "/etc", "/host", read_only=True),
        )
        request = rig.request(mounts=mounts)
        container_id = await created(runtime, request)
        assert await runtime.list_mounts() == ()
        await runtime.start(container_id)
        directory = await runtime.find_volume_directory(name)
        expected = ContainerMounts(container_id, request.name, (directory,), ("/etc",))
        assert await runtime.list_mounts() == (expected,)
