"""An archive is sent without the layers that its receiver has."""

from __future__ import annotations

import tarfile

import pytest

from dray import image_archive
from dray.errors import FailedPrecondition
from dray.image_archive import ArchiveReader, compute_chain_ids, omit_held_layers
from tests.support.image_archives import (
    build_image_files,
    compute_digests,
    pack,
    read_layers,
    stream,
)

LAYERS = (b"base" * 500, b"libraries" * 500, b"app" * 500)


async def omit(data, held_layers):
    """Return the chunks for a receiver that has some layers, and how often the image was saved."""
    saves = []

    def save():
        saves.append(None)
        return stream(data)

    chains = compute_chain_ids(compute_digests(held_layers))
    return [chunk async for chunk in omit_held_layers(save, chains)], len(saves)


@pytest.mark.parametrize(("cache_bytes", "saves"), [(10_000, 1), (7_000, 2)])
async def test_layers_that_the_receiver_has_are_omitted(monkeypatch, cache_bytes, saves):
    """The image is saved again only if the missing layers did not fit into memory."""
    monkeypatch.setattr(image_archive, "CACHE_BYTES_MAX", cache_bytes)
    chunks, count = await omit(pack(build_image_files(LAYERS)), LAYERS[:2])
    assert (read_layers(b"".join(chunks)), count) == ([None, None, LAYERS[2]], saves)


async def test_layers_are_sent_if_the_receiver_has_them_on_a_different_base_layer():
    """An engine keeps a layer only together with those below it."""
    chunks, _ = await omit(pack(build_image_files(LAYERS)), (b"other", *LAYERS[1:]))
    assert read_layers(b"".join(chunks)) == list(LAYERS)


async def test_a_repeated_layer_is_sent_although_it_links_to_a_held_one():
    """Docker 20.10 stores it as a link."""
    files = build_image_files((*LAYERS, LAYERS[0]))
    del files["3/layer.tar"]
    chunks, _ = await omit(pack(files, {"3/layer.tar": "../0/layer.tar"}), LAYERS)
    assert read_layers(b"".join(chunks))[1:] == [None, None, LAYERS[0]]


async def test_skipping_a_large_layer_sends_empty_keepalive_chunks(monkeypatch):
    """Else the leader would take the source for stalled."""
    monkeypatch.setattr(image_archive, "CACHED_FILE_BYTES_MAX", 1_500)
    monkeypatch.setattr(image_archive, "KEEPALIVE_BYTES", 1_000)
    chunks, _ = await omit(pack(build_image_files(LAYERS)), LAYERS[:2])
    assert chunks[:3] == [b""] * 3


@pytest.mark.parametrize("tar_format", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
async def test_the_archive_reader_parses_a_tar_header_for_a_9_gib_layer(tar_format):
    """A plain tar header cannot hold its size."""
    entry = tarfile.TarInfo("layer.tar")
    entry.size = 9 * 2**30
    file = await ArchiveReader(stream(entry.tobuf(tar_format))).next_file()
    assert (file.name, file.size_bytes) == (entry.name, entry.size)


async def test_an_incomplete_export_fails_unless_the_receiver_has_the_missing_layers():
    """The containerd store leaves out layers without an error."""
    data = pack(build_image_files(LAYERS, omitted=2))
    chunks, _ = await omit(data, LAYERS[:2])
    assert read_layers(b"".join(chunks)) == [None, None, LAYERS[2]]
    with pytest.raises(FailedPrecondition, match="incomplete image"):
        await omit(data, LAYERS[:1])


async def test_an_archive_missing_a_layer_fails_before_its_manifest_is_sent():
    """An engine would load it at its end marker."""
    layers = (b"base", b"app" * 50_000)
    whole, incomplete = (pack(build_image_files(layers, omitted=count)) for count in (0, 1))
    assert b"".join((await omit(whole, ()))[0]) == whole
    chunks = omit_held_layers(lambda: stream(incomplete, len(incomplete)), ())
    assert b"manifest.json" not in await anext(chunks)
    with pytest.raises(FailedPrecondition, match="incomplete image"):
        await anext(chunks)
