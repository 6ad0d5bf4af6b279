"""Images that no registry has are named by their content, and all others left alone."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

import dray.deploy.images.image_transfer
from dray.deploy.images.docker_client import LocalImage, _parse_inspection
from dray.deploy.images.image_transfer import (
    get_content_reference,
    send_images,
)
from dray.errors import Unavailable
from dray.images import is_sent, sent_reference
from dray.model import NodeCondition
from dray.views import ImageIdentity, ListNodesResponse, LoadImageResponse, Node
from tests.support.builders import a_node

ID = "sha256:0123456789abcdef0123"


def test_a_content_based_name_keeps_or_shortens_the_tag() -> None:
    """Its tag is kept, but for `latest`, and shortened where both would be too long."""
    assert sent_reference("shop-web", ID) == "shop-web:dray-0123456789ab"
    assert sent_reference("shop-web:latest", ID) == "shop-web:dray-0123456789ab"
    assert sent_reference("me/web:1.2", ID) == "me/web:1.2-dray-0123456789ab"
    long = sent_reference(f"web:{'x' * 128}", ID)
    assert len(long.partition(":")[2]) == 128
    assert is_sent(long)
    assert not any(map(is_sent, ("web", "web:dray", "web:dray-012", "dray-0123456789ab")))


def test_an_image_with_a_registry_is_named_by_its_digest_there() -> None:
    """Until it is pushed, it has no name by content."""
    pushed, name = LocalImage(ID, "sha256:fe"), "example.com/web:1"
    assert get_content_reference("web:1", pushed) == "web:1-dray-0123456789ab"
    assert get_content_reference(name, pushed) == f"{name}@sha256:fe"
    assert get_content_reference(name, LocalImage(ID)) == name


@pytest.mark.parametrize(
    ("reference", "told"),
    [
        ("example.com:5000/web:1", "example.com:5000/web"),
        ("example.com:5000/web", "example.com:5000/web"),
        ("docker.io/me/web:1", "me/web"),
    ],
)
def test_the_digest_comes_from_the_references_own_repository(reference: str, told: str) -> None:
    """The digest is that of the reference's own repository, however Docker writes it."""
    shown = {"Id": ID, "RepoDigests": ["elsewhere.example/web@sha256:aa", f"{told}@sha256:fe"]}
    assert _parse_inspection(reference, shown) == LocalImage(ID, "sha256:fe")
    assert _parse_inspection(reference, {"Id": ID, "RepoDigests": None}) == LocalImage(ID)


def _shown(image_id: str, store: str, **fields: object) -> dict[str, Any]:
    """Return what Docker 28.5 shows of a built image."""
    digest = image_id if store == "containerd" else "sha256:fe"
    return {
        "RepoDigests": [f"web@{digest}"],
        "Id": image_id,
        "Created": "2026-12-21T20:24:32.898090304Z",
        "Architecture": "amd64",
        "Os": "linux",
        "RootFS": {"Type": "layers", "Layers": ["sha256:1df5", "sha256:3053"]},
        "Config": {"Cmd": ["sh"], "Env": ["PATH=/bin"], "Entrypoint": None, "User": ""},
        **fields,
    }


def test_an_identical_rebuild_has_the_same_content_digest() -> None:
    """The id of containerd's store covers when it was built; that of the older one does not."""
    first = _parse_inspection("web", _shown("sha256:aa", "containerd"))
    again = _shown(
        "sha256:bb", "containerd", Created="", Config={"Env": ["PATH=/bin"], "Cmd": ["sh"]}
    )
    assert first.content_digest == _parse_inspection("web", again).content_digest != ""
    for field, value in (
        ("Architecture", "arm64"),
        ("RootFS", {"Type": "layers", "Layers": ["sha256:1df5"]}),
        ("Config", {"Cmd": ["sh"]}),
    ):
        other = _parse_inspection("web", _shown("sha256:aa", "containerd", **{field: value}))
        assert other.content_digest != first.content_digest, field
    assert _parse_inspection("web", _shown("sha256:aa", "overlay2")) == replace(
        first, registry_digest="sha256:fe", content_digest="", platforms=("linux/amd64",)
    )
    assert get_content_reference("web", first) == sent_reference("web", first.content_digest)


class Election:
    """A cluster whose nodes connect to a new leader one after the other."""

    def __init__(self, *conditions: Sequence[NodeCondition]) -> None:
        """Answer these in turn, the last one forever."""
        self._conditions = list(conditions)
        self.given: list[str] = []

    async def list_nodes(self) -> ListNodesResponse:
        """Return the nodes as they are by now."""
        found = self._conditions.pop(0) if self._conditions[1:] else self._conditions[0]
        nodes = (Node(a_node(n), condition=each) for n, each in enumerate(found, 1))
        return ListNodesResponse(nodes=tuple(nodes))

    async def load_image(
        self, node: str, image: ImageIdentity, archive: object, project: str
    ) -> LoadImageResponse:
        """Have it already."""
        assert image.reference == "web:1"
        self.given.append(node)
        return LoadImageResponse()


async def test_sending_images_waits_for_nodes_of_unknown_state_after_an_election(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Else tasks would be refused there: nobody else has the image."""
    monkeypatch.setattr(dray.deploy.images.image_transfer, "POLL_INTERVAL_S", 0.001)
    ready, unknown, down = NodeCondition.READY, NodeCondition.UNKNOWN, NodeCondition.DOWN
    cluster = Election((unknown,) * 3, (ready, unknown, unknown), (ready, ready, down))
    await send_images(cluster, {"web:1": LocalImage(ID)}, io.StringIO())  # type: ignore[arg-type]
    assert sorted(cluster.given) == ["n1", "n2"]


async def test_sending_images_fails_when_no_node_is_reachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The command says so before it changes the project."""
    monkeypatch.setattr(dray.deploy.images.image_transfer, "FIRST_NODE_TIMEOUT_S", 0.0)
    with pytest.raises(Unavailable, match="no node can be reached"):
        await send_images(Election(()), {"web:1": LocalImage(ID)}, io.StringIO())  # type: ignore[arg-type]


class Refusing(Election):
    """A cluster of two nodes, which refuse some uploads."""

    def __init__(self, *refused: tuple[str, str]) -> None:
        """Refuse these (node, reference) pairs."""
        super().__init__((NodeCondition.READY,) * 2)
        self._refused = refused

    async def load_image(
        self, node: str, image: ImageIdentity, archive: object, project: str
    ) -> LoadImageResponse:
        """Have the image already, or refuse it."""
        if (node, image.reference) in self._refused:
            raise Unavailable(f"no space for {image.reference}")
        return LoadImageResponse()


async def test_a_send_failure_is_a_warning_unless_no_node_gets_the_image() -> None:
    """Nodes copy an image from each other, but one that no node has can never run."""
    images = {"web:1": LocalImage(ID), "db:1": LocalImage(ID)}
    cluster: Any = Refusing(("n1", "web:1"), ("n2", "db:1"))
    err = io.StringIO()
    await send_images(cluster, images, err)
    assert "warning: cannot send web:1 to n1: no space" in err.getvalue()
    cluster = Refusing(("n1", "db:1"), ("n2", "db:1"))
    with pytest.raises(Unavailable, match="no space for db:1"):
        await send_images(cluster, images, io.StringIO())
