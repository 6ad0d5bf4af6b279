"""A node pulls an image on request, and the client gets its progress."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode
from dray.client import Client
from dray.cluster.node_messages import PullProgress
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError, InvalidRequest, NotFound, Unavailable
from dray.views import ImageFetch
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_slot, a_task, node_id

IMAGE = ImageFetch("example.com/web:2", "linux/arm64", b'{"auth": "bWU6eA=="}')


async def amounts(client: Client, node: str, image: ImageFetch = IMAGE) -> list[tuple[int, int]]:
    """Return how far the fetching was."""
    replies = client.fetch_image(node, image, project="shop")
    return [(each.done_bytes, each.total_bytes) async for each in replies]


@pytest.mark.parametrize("asked", [0, 1], ids=["leader", "other"])
async def test_a_nodes_pull_progress_and_errors_reach_the_client(asked: int) -> None:
    """By way of any scheduler; what the node refuses is told as it said it."""
    async with cluster(2) as made, made.client(made.schedulers[asked]) as client:
        await with_nodes(made, 2)
        relays = made.first.relays
        relays.scripts[node_id(2)] = [
            PullProgress(IMAGE.reference, 0, 0),
            PullProgress(IMAGE.reference, 5, 9),
        ]
        assert await amounts(client, "n2") == [(0, 0), (5, 9)]
        assert relays.opened == [(node_id(2), OpenRelay(fetch_image=IMAGE))]
        relays.scripts[node_id(2)] = []
        assert await amounts(client, "n2") == []
        errors: list[DrayError] = [
            NotFound("manifest unknown", context={"image": IMAGE.reference}),
            Unavailable("no such host"),
        ]
        for error in errors:
            relays.scripts[node_id(2)] = [error]
            with pytest.raises(type(error), match=error.message) as caught:
                await amounts(client, "n2")
            assert caught.value.context == error.context
        with pytest.raises(NotFound, match="n7") as caught:
            await amounts(client, "n7")
        assert "image" not in caught.value.context
        with pytest.raises(InvalidRequest, match="needs a reference"):
            await amounts(client, "n2", ImageFetch(""))


async def test_project_credentials_are_used_if_the_client_has_none() -> None:
    """As they do for its tasks: `dray up` may run where nobody has logged in."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        relays = made.first.relays
        relays.scripts[node_id(1)] = []
        kept = {"example.com": b'{"auth": "a2VwdA=="}'}
        await client.apply_project(project_of(a_service()), registry_credentials=kept)
        for reference in ("example.com/web:2", "web:2"):
            await amounts(client, "n1", ImageFetch(reference))
        assert [asked.fetch_image for _, asked in relays.opened] == [
            ImageFetch("example.com/web:2", auth=kept["example.com"]),
            ImageFetch("web:2"),
        ]
        assert "a2VwdA" not in repr(relays.opened)


async def test_up_with_a_nonexistent_tag_changes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A tag that no registry has leaves what runs; one that there is goes its way."""
    file = tmp_path / "compose.yaml"
    async with cluster() as made, made.client() as client:

        async def up(image: str) -> int:
            text = f"name: shop\nservices:\n  web:\n    image: {image}\n"
            await asyncio.to_thread(file.write_text, text)
            environment = {"DRAY_HOST": str(made.first.address), "HOME": str(tmp_path)}
            return await asyncio.to_thread(main, ["up", "-d", "-f", str(file)], environment)

        async def image() -> str:
            spec = (await client.get_project("shop")).spec
            assert spec is not None
            return spec.services[0].task.container.image.reference

        await with_nodes(made, 1)
        assert await up("web:1") == ExitCode.CONVERGED
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        made.lead()
        relays = made.first.relays
        assert {asked.fetch_image for _, asked in relays.opened} - {None} == {ImageFetch("web:1")}
        gone = NotFound("manifest unknown", context={"image": "web:22"})
        relays.scripts[node_id(1)] = [PullProgress("web:22", 0, 0), gone]
        capsys.readouterr()
        assert await up("web:22") == ExitCode.REFUSED
        told = capsys.readouterr().err
        assert "pulling web:22 on n1\n" in told
        assert f"{file}:4:12: n1 cannot pull web:22: manifest unknown; nothing was" in told
        assert await image() == "web:1"
        relays.scripts[node_id(1)] = [PullProgress("web:2", 0, 0)]
        assert await up("web:2") == ExitCode.CONVERGED
        assert await image() == "web:2"
