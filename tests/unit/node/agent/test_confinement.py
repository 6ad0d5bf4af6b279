"""A node confines a tenant's tasks, and the image archives that it uploads."""

from __future__ import annotations

import io
import json
import tarfile
from dataclasses import replace

import pytest

from dray.errors import InvalidRequest
from dray.model import Confinement, Security
from dray.node.agent.core.container_request import build_container_request
from dray.node.runtime.core.image_archive import ArchiveRewriter
from dray.node.runtime.interface import ContainerNetwork
from tests.node_agent import an_entry
from tests.unit.node.agent.test_task_images import a_work

IMAGE = {"Config": "c.json", "RepoTags": ["bank:1"], "Layers": ["a/layer.tar", "b/layer.tar"]}


def build_archive(*images):
    """Return an archive with all three files that can name an image, and a linked layer."""
    files = {
        "./manifest.json": json.dumps(images).encode(),
        "c.json": b"config",
        "a/layer.tar": b"layer" * 200,
        **dict.fromkeys(("index.json", "oci-layout", "repositories"), b"bank:1"),
    }
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
        link = tarfile.TarInfo("b/layer.tar")
        link.type, link.linkname = tarfile.SYMTYPE, "../a/layer.tar"
        archive.addfile(link)
    return buffer.getvalue()


def rewrite(data, size=700):
    """Return the rewritten archive, fed in chunks of a size."""
    rewriter = ArchiveRewriter()
    parts = [rewriter.feed(data[start : start + size]) for start in range(0, len(data), size)]
    return b"".join(parts) + rewriter.finish()


@pytest.mark.parametrize("size", [1, 700, 65_536])
def test_a_rewritten_archive_has_the_image_and_no_name(size):
    """The engine reads only files that it knows by name."""
    with tarfile.open(fileobj=io.BytesIO(rewrite(build_archive(IMAGE), size))) as archive:
        files = {entry.name: archive.extractfile(entry).read() for entry in archive}
    (image,) = json.loads(files.pop("manifest.json"))
    assert image.keys() == {"Config", "Layers"}
    assert all(name.isdecimal() for name in files)
    assert files[image["Config"]] == b"config"
    assert [files[name] for name in image["Layers"]] == [b"layer" * 200] * 2


@pytest.mark.parametrize(
    "data",
    [
        b"junk" * 1000,
        build_archive(IMAGE)[:3000],
        build_archive(IMAGE, IMAGE),
        build_archive({**IMAGE, "Layers": ["../outside"]}),
        build_archive({**IMAGE, "Config": 1}),
    ],
    ids=["junk", "cut", "two images", "missing layer", "wrong type"],
)
def test_a_malformed_archive_is_refused(data):
    """It gets no manifest, so the engine loads nothing."""
    with pytest.raises(InvalidRequest):
        rewrite(data)


@pytest.mark.parametrize(
    ("confinement", "added", "dropped"),
    [(None, (), ()), (Confinement(), (), ("NET_RAW",)), (Confinement(), ("cap_net_raw",), ())],
)
def test_raw_sockets_need_cap_add(confinement, added, dropped):
    """Only in a tenant's project."""
    entry = an_entry(confinement=confinement, security=Security(cap_add=added))
    work = replace(a_work(), spec_entry=entry)
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert request.spec.security.cap_drop == dropped
