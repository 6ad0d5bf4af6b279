"""Both image stores take an archive without the layers that they have, and only of its project."""

from __future__ import annotations

import gzip
import json
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.node.features.images.feature import receive_image
from dray.node.runtime.image_export import export_image
from dray.node.runtime.project_images import ProjectImages
from dray.views import ImageIdentity, ImageLayers, ImageLookup
from tests.contract.runtime.rig import Rig
from tests.support.image_archives import (
    build_image_files,
    compute_digests,
    pack,
    read_layers,
    stream,
)

pytestmark = pytest.mark.parametrize(
    "real_engine", ["docker", "docker26", "containerd"], indirect=True, scope="package"
)


def build_layers(rig: Rig) -> tuple[bytes, bytes, bytes]:
    """Return a base and two top layers that the engine has not seen."""
    return tuple(pack({name: rig.name().encode()}) for name in ("base", "old", "new"))


def identify(layers, *related: ImageIdentity) -> ImageIdentity:
    """Return an image as `dray up` describes it."""
    digests = compute_digests(layers)
    names = tuple(image.reference for image in related)
    reference = f"dray-test/layers:dray-{digests[-1][-12:]}"
    return ImageIdentity(reference, "sha256:0", ImageLayers(digests, names))


async def count_held(store, image: ImageIdentity) -> int:
    """Return how many layers of a missing image the node reports."""
    with pytest.raises(NotFound) as raised:
        await receive_image(store, image, stream(b""))
    return int(raised.value.context["held_layers"])


async def test_an_archive_without_layers_the_node_has_loads_as_a_complete_image(rig: Rig) -> None:
    """It can be passed on after the image that had its base is gone, and needs no second upload."""
    base, old, new = build_layers(rig)
    first, second = identify((base, old)), identify((base, new))
    async with rig.runtime() as runtime:
        files = build_image_files((base, old), encode=gzip.compress)
        await receive_image(runtime, first, stream(pack(files)))
        assert await count_held(runtime, second) == 1
        await receive_image(
            runtime, second, stream(pack(build_image_files((base, new), omitted=1)))
        )
        assert await runtime.remove_image(first.reference) is None
        saved = [chunk async for chunk in export_image(runtime, ImageLookup(second.reference))]
        assert read_layers(b"".join(saved)) in ([base, new], [files["0/layer.tar"], new])

        alias = identify((base, new), second)
        alias = replace(alias, reference=alias.reference.replace("layers", "alias"))
        await receive_image(runtime, alias, stream(b""))
        assert (await runtime.inspect_image(ImageLookup(alias.reference))).image_id


async def test_an_image_that_the_node_has_under_another_name_is_only_tagged(rig: Rig) -> None:
    """The leader asks the source for its id and layers, and the target with an empty archive."""
    layers = build_layers(rig)
    own = identify(layers)
    async with rig.runtime() as runtime:
        await receive_image(runtime, own, stream(pack(build_image_files(layers))))
        info = await runtime.inspect_image(ImageLookup(own.reference, with_layers=True))
        assert (info.layers, info.size_bytes > 0) == (own.layers.digests, True)
        copy = ImageIdentity(f"dray-test/{rig.name()}:1", info.image_id, ImageLayers(info.layers))
        assert await count_held(ProjectImages(runtime, "shop"), copy) == 0
        await receive_image(runtime, copy, stream(b""))
        assert (await runtime.inspect_image(ImageLookup(copy.reference))).image_id == info.image_id


async def test_a_tenants_archive_that_omits_another_projects_layer_is_refused(rig: Rig) -> None:
    """The engine itself would accept each of these archives, since it has the layer."""
    base, old, new = build_layers(rig)
    first = identify((base, old))
    second, partial = identify((base, new), first), build_image_files((base, new), omitted=1)
    ambiguous = build_image_files((old, new))  # Go reads the last key, in any case
    rootfs = {"RootFS": {"type": "layers", "diff_ids": second.layers.digests}}
    ambiguous["config.json"] = json.dumps(json.loads(ambiguous["config.json"]) | rootfs).encode()
    async with rig.runtime() as runtime:
        shop, bank = ProjectImages(runtime, "shop"), ProjectImages(runtime, "bank")
        await receive_image(bank, first, stream(pack(build_image_files((base, old)))))
        for files in (partial, partial | {"0/layer.tar": old}, ambiguous):
            for image in (second, replace(second, layers=None)):
                with pytest.raises(InvalidRequest):
                    await receive_image(shop, image, stream(pack(files)))
        assert await count_held(shop, second) == 0
        assert await count_held(bank, second) == 1
        await receive_image(bank, second, stream(pack(partial)))


async def test_load_and_import_refuse_an_archive_with_a_missing_layer(rig: Rig) -> None:
    """Senders of earlier releases do not check it."""
    layers = build_layers(rig)
    reference, data = identify(layers).reference, pack(build_image_files(layers, omitted=1))
    async with rig.runtime() as runtime:
        with pytest.raises(FailedPrecondition, match="incomplete image"):
            await runtime.load_image(reference, "sha256:0", stream(data))
        with pytest.raises(FailedPrecondition, match="incomplete image"):
            await runtime.import_image(reference, stream(data))
