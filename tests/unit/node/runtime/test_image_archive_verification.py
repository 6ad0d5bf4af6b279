"""An untrusted archive reaches the engine without names, and only with verified layers."""

from __future__ import annotations

import contextlib
import gzip
import json

import pytest

from dray.errors import InvalidRequest
from dray.node.runtime import image_assembly
from dray.node.runtime.image_assembly import ImageAssembler, zstd
from dray.node.runtime.interface import LocalLayers
from tests.support.image_archives import (
    build_image_files,
    compute_digests,
    pack,
    read_layers,
    stream,
    unpack,
)

LAYERS = (b"base" * 500, b"app" * 500)
OLD_LAYERS = (LAYERS[0], b"old app")
FILES = build_image_files(LAYERS)
(IMAGE,) = json.loads(FILES["manifest.json"])


async def assemble(data, base_layers=None, base_files=None, size_bytes=700):
    """Return the archive for an engine; with `base_files`, for one that needs all layers."""

    def save(_):
        return contextlib.aclosing(stream(pack(base_files)))

    bases = [LocalLayers("old", compute_digests(base_layers))] if base_layers else []
    assembler = ImageAssembler(bases, save if base_files else None)
    return b"".join([chunk async for chunk in assembler.assemble(stream(data, size_bytes))])


def with_manifest(*images):
    """Return the image's archive with another manifest."""
    return pack(FILES | {"manifest.json": json.dumps(images).encode()})


@pytest.mark.parametrize("size_bytes", [1, 700, 65_536])
async def test_the_assembled_archive_keeps_config_and_layers_but_drops_tags(size_bytes):
    """The engine reads only files that it knows by name."""
    named = dict.fromkeys(("index.json", "oci-layout", "repositories"), b"bank:1")
    data = await assemble(pack(FILES | named), size_bytes=size_bytes)
    files = unpack(data)
    (image,) = json.loads(files.pop("manifest.json"))
    assert image.keys() == {"Config", "Layers"}
    assert files.keys().isdisjoint(named)
    assert files[image["Config"]] == FILES["config.json"]
    assert read_layers(data) == list(LAYERS)


@pytest.mark.parametrize("compress", [gzip.compress, zstd.compress], ids=["gzip", "zstd"])
@pytest.mark.parametrize("size_bytes", [3, 65_536])
async def test_compressed_layers_are_verified(monkeypatch, compress, size_bytes):
    """They may have several frames, each larger than what is decompressed at once."""
    monkeypatch.setattr(image_assembly, "DECOMPRESSED_CHUNK_BYTES", 100)
    files = build_image_files(
        LAYERS, encode=lambda data: compress(data[:900]) + compress(data[900:])
    )
    data = await assemble(pack(files), size_bytes=size_bytes)
    assert read_layers(data) == [files["0/layer.tar"], files["1/layer.tar"]]


async def test_omitted_layers_come_from_a_local_image():
    """Only containerd's store needs their files."""
    partial = pack(build_image_files(LAYERS, omitted=1))
    assert read_layers(await assemble(partial, OLD_LAYERS)) == [None, LAYERS[1]]
    complete = await assemble(partial, OLD_LAYERS, build_image_files(OLD_LAYERS))
    assert read_layers(complete) == list(LAYERS)


@pytest.mark.parametrize("damage", [{"omitted": 1}, {"encode": bytes.upper}])
async def test_completing_a_partial_archive_from_a_damaged_local_image_is_refused(damage):
    """The sender then falls back to the whole image."""
    partial = pack(build_image_files(LAYERS, omitted=1))
    with pytest.raises(InvalidRequest):
        await assemble(partial, OLD_LAYERS, build_image_files(OLD_LAYERS, **damage))


@pytest.mark.parametrize(
    "data",
    [
        b"junk" * 1000,
        pack(FILES)[:3000],
        with_manifest(IMAGE, IMAGE),
        with_manifest(IMAGE | {"Layers": ["../outside", "1/layer.tar"]}),
        with_manifest(IMAGE | {"Layers": []}),
        with_manifest(IMAGE | {"Config": 1}),
        pack(FILES | {"0/layer.tar": b"other"}),
        pack(FILES | {"0/layer.tar": gzip.compress(LAYERS[0])[:12] + b"junk" * 9}),
    ],
    ids=["junk", "cut", "two images", "no layer", "too few", "wrong type", "digest", "bad gzip"],
)
async def test_a_malformed_archive_is_refused(data):
    """It gets no manifest, so the engine loads nothing."""
    with pytest.raises(InvalidRequest):
        await assemble(data, (b"unrelated",))
