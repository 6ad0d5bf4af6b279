"""A revert to a built image is refused if no node has the image."""

from __future__ import annotations

import argparse
import asyncio
import io
from contextlib import nullcontext

import pytest

from dray.cli.commands import revert
from dray.cli.context import Context
from dray.cli.settings import CliSettings
from dray.client import Write
from dray.deploy.images.revert_check import require_built_images
from dray.errors import FailedPrecondition, Unavailable
from dray.views import ImageInfo
from tests.builders import a_service
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.contract.client.test_revert import deploy

OLD, NEW = "shop-web:dray-0123456789ab", "shop-web:dray-ba9876543210"


async def test_a_revert_needs_its_built_image(monkeypatch):
    """One node that has it or does not respond is enough."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        for image in (OLD, NEW):
            await client.apply_project(project_of(a_service(image=image)))
        plan = await client.revert_service("shop", "web", 1, Write(dry_run=True))

        async def check(*results):
            left = list(results)

            async def inspect_images(_node, query, *, project):
                assert (project, [image.reference for image in query.images]) == ("shop", [OLD])
                if isinstance(result := left.pop(), Exception):
                    raise result
                yield ImageInfo(image_id=result)

            monkeypatch.setattr(client, "inspect_images", inspect_images)
            await require_built_images(client, "shop", [plan.service])
            assert not left

        await check("", "id")
        await check("", Unavailable("lost"))
        with pytest.raises(FailedPrecondition, match=f"no ready node has {OLD}.* shop/web"):
            await check("", "")


def parse_command(target):
    """Return the arguments and the context of `dray revert`."""
    parser = argparse.ArgumentParser()
    revert.add_arguments(parser)
    context = Context(CliSettings.load({}, {}), io.StringIO(), io.StringIO())
    return parser.parse_args(target), context


@pytest.mark.parametrize("target", [("shop/web",), ("-p", "shop")])
async def test_the_command_changes_nothing_without_the_image(monkeypatch, target):
    """For one service and for a whole project."""

    async def inspect_images(*_, **__):
        yield ImageInfo()

    args, context = await asyncio.to_thread(parse_command, target)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for image in (OLD, NEW):
            await deploy(made, client, project_of(a_service(image=image)))
        monkeypatch.setattr(client, "inspect_images", inspect_images)
        monkeypatch.setattr("dray.cli.connection.open_client", lambda _: nullcontext(client))
        command = revert._revert_service if args.service else revert._revert_project
        with pytest.raises(FailedPrecondition, match="no ready node has"):
            await command(args, context)
        assert len((await client.list_revisions("shop", "web")).revisions) == 2
