"""Every runtime resolves tags, runs images by their digest, and copies them."""

from __future__ import annotations

import time

import pytest

from dray.images import imported_reference, is_digest, reference_for_copied_image
from dray.model import ImageOptions, PullPolicy
from dray.node.runtime.interface import PullResult, RefusalKind, Refused
from dray.node.runtime.project_images import ImageFinder, ProjectImages
from dray.views import ImageInfo, ImageLookup
from tests.contract.runtime.conftest import ENGINES
from tests.contract.runtime.rig import Rig, created


async def test_a_tag_resolves_to_a_digest_and_its_exported_copy_runs_without_a_registry(
    rig: Rig,
) -> None:
    """Resolving pulls nothing, and the copy needs neither the original nor its registry."""
    async with rig.runtime() as runtime:
        tagged = await rig.offer_image()
        digest = await runtime.resolve_image(tagged, None)
        assert isinstance(digest, str)
        assert is_digest(digest)
        pinned = f"{tagged}@{digest}"
        assert await runtime.resolve_image(pinned, None) == digest
        absent = await runtime.resolve_image(tagged.removesuffix(":1") + ":absent", None)
        assert isinstance(absent, Refused)
        assert absent.kind is RefusalKind.IMAGE_NOT_FOUND
        assert await runtime.inspect_image(ImageLookup(pinned)) == ImageInfo()

        pulled = await runtime.pull(ImageOptions(pinned))
        assert isinstance(pulled, PullResult)
        found = ImageInfo(image_id=pulled.image_digest, digests=(digest,))
        assert await runtime.inspect_image(ImageLookup(pinned)) == found
        assert await runtime.inspect_image(ImageLookup(tagged, found.image_id)) == found
        assert await runtime.inspect_image(ImageLookup(pinned, "", "linux/s390x")) == ImageInfo()
        await runtime.remove(await created(runtime, rig.request(image=ImageOptions(pinned))))

        async with runtime.save_image(found.image_id) as pieces:
            archive = [piece async for piece in pieces]
        assert await runtime.remove_image(found.image_id) is None
        assert await runtime.inspect_image(ImageLookup(pinned)) == ImageInfo()

        async def chunks():
            for piece in archive:
                yield piece

        copy = ImageOptions(reference_for_copied_image(pinned), pull_policy=PullPolicy.NEVER)
        await runtime.import_image(copy.reference, chunks())
        assert isinstance(await runtime.pull(copy), PullResult)
        await created(runtime, rig.request(image=copy))


async def test_an_image_pulled_by_a_tenant_is_visible_only_to_its_project(rig: Rig) -> None:
    """Only its project has the image afterwards, and needs no registry for it again."""
    async with rig.runtime() as runtime:
        shop, bank = ProjectImages(runtime, "shop"), ProjectImages(runtime, "bank")
        tagged = await rig.offer_image()
        pulled = await shop.pull(ImageOptions(tagged))
        assert isinstance(pulled, PullResult), pulled
        cached = ImageOptions(tagged, pull_policy=PullPolicy.NEVER)
        assert isinstance(await shop.pull(cached), PullResult)
        assert isinstance(await bank.pull(cached), Refused)
        assert isinstance(await runtime.pull(cached), Refused)
        by_id = ImageLookup(tagged, pulled.image_digest)
        assert (await shop.inspect_image(by_id)).image_id == pulled.image_digest
        assert await bank.inspect_image(by_id) == ImageInfo()


@pytest.mark.parametrize("real_engine", list(ENGINES), indirect=True)  # a fake image has no content
async def test_the_content_of_an_image_outlasts_its_name_and_a_copy(rig: Rig) -> None:
    """Both image stores also record the time of a new tag, which tells a build from a leftover."""
    async with rig.runtime() as runtime:
        tagged = await rig.offer_image()
        assert isinstance(await runtime.pull(ImageOptions(tagged)), PullResult)
        pulled = await runtime.inspect_image(ImageLookup(tagged, with_identity=True))
        assert is_digest(pulled.content_digest)
        assert pulled.age_s is not None

        kept = ImageLookup(imported_reference(tagged, pulled.content_digest), with_identity=True)
        assert await runtime.inspect_image(kept) == ImageInfo()
        assert (await ImageFinder(runtime).find(kept)).image_id == pulled.image_id
        other = ImageLookup(imported_reference(tagged, f"sha256:{'0' * 64}"))
        assert await ImageFinder(runtime).find(other) == ImageInfo()
        for identity in (pulled.content_digest, pulled.image_id):
            renamed = ImageLookup(imported_reference("gone", identity))
            assert (await ImageFinder(runtime).find(renamed)).image_id == pulled.image_id
            assert await ImageFinder(ProjectImages(runtime, "bank")).find(renamed) == ImageInfo()

        async with runtime.save_image(pulled.image_id) as pieces:
            archive = [piece async for piece in pieces]
        assert await runtime.remove_image(tagged) is None

        async def chunks():
            for piece in archive:
                yield piece

        started_s = time.monotonic()
        await runtime.import_image(kept.reference, chunks())
        copy = await runtime.inspect_image(kept)
        assert copy.content_digest == pulled.content_digest
        assert 0 <= copy.tag_age_s <= time.monotonic() - started_s
