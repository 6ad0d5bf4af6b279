"""An image leaves the client once, and every failed transfer has a fallback."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest

from dray.deploy.images import distribution
from dray.deploy.images.distribution import ImageDistribution, select_related_images
from dray.deploy.images.docker_client import LocalImage
from dray.deploy.images.transfers import TransferDisplay
from dray.errors import InvalidRequest, NotFound, ResourceExhausted, Unavailable
from dray.model import NodeCondition
from dray.views import LoadImageResponse, Node
from tests.support.builders import a_node, an_info
from tests.support.image_archives import (
    build_image_files,
    compute_digests,
    pack,
    read_layers,
    stream,
)

REFERENCE = "web:dray-0123456789ab"
LAYERS = (b"base", b"libraries", b"app")
IMAGE = LocalImage("sha256:1", layers=compute_digests(LAYERS), architecture="amd64")


@pytest.fixture(autouse=True)
def local_engine(monkeypatch):
    """Save the image without an engine."""
    monkeypatch.setattr(
        distribution, "save_image", lambda *_: stream(pack(build_image_files(LAYERS)))
    )


class Nodes:
    """Nodes with a number of held layers each: 3 is the image, None reports no layers."""

    def __init__(self, *held, failures=None):
        """Fail the transfers that are the keys of `failures`."""
        self.held = {f"n{number}": count for number, count in enumerate(held, 1)}
        self.failures = failures or {}
        self.transfers = []  # source, node, omitted layers
        self.output = io.StringIO()

    async def load_image(
        self, node, image, archive, *, project, source_node="", held_layers=0, **_
    ):
        """Respond as a cluster does."""
        data, held = b"".join([chunk async for chunk in archive]), self.held[node]
        if held == len(LAYERS):
            return LoadImageResponse()
        if not data and not source_node:
            is_layered = held is not None and image.layers is not None
            raise NotFound("no image", context={"held_layers": str(held)} if is_layered else {})
        omitted = held_layers if source_node else read_layers(data).count(None)
        self.transfers.append((source_node or "client", node, omitted))
        if failure := self.failures.get(self.transfers[-1]):
            raise failure
        self.held[node] = len(LAYERS)
        return LoadImageResponse(copied_bytes=1)

    async def send(self, image=IMAGE):
        """Distribute an image, and return the transfers."""
        nodes = [
            Node(a_node(n + 1), NodeCondition.READY, info=an_info(n + 1))
            for n in range(len(self.held))
        ]
        await ImageDistribution(
            self, "shop", REFERENCE, image, (), TransferDisplay(self.output)
        ).run(nodes)
        return self.transfers


async def test_only_the_node_with_most_layers_gets_an_upload_and_others_copy_from_it():
    """If a node has the image, there is none."""
    assert await Nodes(0, 2, 1).send() == [("client", "n2", 2), ("n2", "n3", 1), ("n2", "n1", 0)]
    assert await Nodes(2, 3).send() == [("n2", "n1", 2)]


async def test_nodes_without_a_layer_count_and_multi_platform_images_get_whole_uploads():
    """Only the client's archive has the image's name, and all platforms."""
    assert await Nodes(None, 2).send() == [("client", "n2", 2), ("client", "n1", 0)]
    whole = await Nodes(2, 2).send(replace(IMAGE, layers=()))
    assert whole == [("client", "n1", 0), ("client", "n2", 0)]


async def test_a_failed_partial_load_is_retried_with_the_full_image():
    """For an upload and for a copy."""
    partial = [("client", "n1", 2), ("n1", "n2", 2)]
    nodes = Nodes(2, 2, failures=dict.fromkeys(partial, InvalidRequest("lacks a layer")))
    assert await nodes.send() == [partial[0], ("client", "n1", 0), partial[1], ("n1", "n2", 0)]


async def test_a_failed_copy_is_retried_from_another_node_and_then_from_the_client():
    """The node gets the image without a warning."""
    copies = [("n1", "n3", 1), ("n2", "n3", 1)]
    nodes = Nodes(3, 3, 1, failures=dict.fromkeys(copies, Unavailable("interrupted")))
    assert await nodes.send() == [*copies, ("client", "n3", 1)]
    assert "warning" not in nodes.output.getvalue()


async def test_a_full_disk_is_not_retried_and_a_single_copy_is_reported():
    """The next node takes the upload."""
    refused = [("client", "n1", 2), ("n2", "n3", 0)]
    full = ResourceExhausted("the disk is full", context={"disk_full": "true"})
    nodes = Nodes(2, 1, 0, failures=dict.fromkeys(refused, full))
    assert await nodes.send() == [refused[0], ("client", "n2", 1), refused[1]]
    assert nodes.output.getvalue().count("the disk is full") == 2
    assert f"only n2 has {REFERENCE}" in nodes.output.getvalue()


async def test_a_transfer_is_repeated_while_the_leader_frees_space():
    """Up to a limit."""
    full = ResourceExhausted("the disk is full", context={"disk_full": "1", "space_freed": "1"})
    nodes = Nodes(3, 1, failures={("n1", "n2", 1): full})
    assert await nodes.send() == [("n1", "n2", 1)] * (distribution.CLEANUPS_MAX + 1)


def test_related_images_list_same_content_then_same_repository_first_up_to_100():
    """A large project has more than a request may name."""
    others = [f"api{number}:dray-ffffffffffff" for number in range(200)]
    best = ("worker:dray-0123456789ab", "web:dray-eeeeeeeeeeee")
    related = select_related_images(REFERENCE, ["redis:7", REFERENCE, *others, *reversed(best)])
    assert related == (*best, *others[:98])


async def test_a_multi_platform_image_is_exported_for_the_nodes_platform(monkeypatch):
    """The classic image store would load that of the sender."""
    saved, data = [], pack(build_image_files(LAYERS))
    monkeypatch.setattr(
        distribution, "save_image", lambda _, platform: saved.append(platform) or stream(data)
    )
    await Nodes(0).send(replace(IMAGE, layers=(), platforms=("linux/arm64", "linux/amd64/v2")))
    assert saved == ["linux/amd64/v2"]
