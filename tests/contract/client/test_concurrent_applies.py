"""Two people who apply two files of one project at the same moment both learn of it."""

from __future__ import annotations

import io
from collections.abc import Callable

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.client import Client
from dray.deploy.overwritten import warn_about_overwritten_changes, warn_if_changed_by_others
from dray.model import ProjectSpec
from dray.scheduler.store.interface import Store
from dray.views import ApplyProjectResponse
from tests.contract.client.rig import cluster, project_of
from tests.support.builders import a_service

NewStore = Callable[[], Store]
LONG_AGO_S = 60.0
JUST_NOW_S = 0.0


def a_file(image: str) -> ProjectSpec:
    """Return a project whose file names an image."""
    return project_of(a_service("db"), a_service("web", image=image))


async def told(client: Client, reply: ApplyProjectResponse, read_ago_s: float) -> str:
    """Return what is said right after a write."""
    context = Context(CliSettings.load({}, {}), io.StringIO(), err := io.StringIO())
    await warn_about_overwritten_changes(client, context, "shop", reply.services, read_ago_s)
    return err.getvalue()


async def told_later(client: Client, reply: ApplyProjectResponse) -> tuple[bool, str]:
    """Return whether a write was replaced, and what is said when the wait for it is over."""
    context = Context(CliSettings.load({}, {}), io.StringIO(), err := io.StringIO())
    return await warn_if_changed_by_others(client, context, "shop", reply.services), err.getvalue()


async def test_both_concurrent_appliers_are_warned(
    new_store: NewStore,
) -> None:
    """Both files were read before either was applied."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(a_file("web:1"))
        first = await client.apply_project(a_file("web:2"))
        assert await told_later(client, first) == (False, "")
        second = await client.apply_project(a_file("web:3"))
        text = await told(client, second, LONG_AGO_S)
        assert "shop/web had been changed by somebody else since this file was read" in text
        assert "image: web:1 → web:2" in text
        assert "shop/db" not in text
        is_replaced, text = await told_later(client, first)
        assert is_replaced
        assert "shop/web was changed by somebody else meanwhile" in text
        assert "image: web:2 → web:3" in text
        assert await told_later(client, second) == (False, "")


async def test_sequential_applies_get_no_warning(
    new_store: NewStore,
) -> None:
    """That is how files are changed every day. Nor is a restart another file."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        await client.apply_project(a_file("web:1"))
        reply = await client.apply_project(a_file("web:2"))
        assert await told(client, reply, JUST_NOW_S) == ""
        await client.restart_services("shop", ["web"])
        assert await told_later(client, reply) == (False, "")


async def test_a_project_removed_during_the_wait_is_reported(new_store: NewStore) -> None:
    """What was applied and converged may be removed before anybody has read so."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        reply = await client.apply_project(a_file("web:1"))
        await client.remove_project("shop")
        is_replaced, text = await told_later(client, reply)
        assert is_replaced
        assert "shop/web was removed by somebody else meanwhile" in text
