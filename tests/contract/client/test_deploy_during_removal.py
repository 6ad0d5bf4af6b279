"""Importing a project that is being removed waits for the removal."""

from __future__ import annotations

import asyncio
import io

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.takeover.importing import wait_if_removing
from dray.errors import FailedPrecondition
from dray.scheduler.store.core import keys
from dray.scheduler.store.interface import Delete
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_service


async def test_an_import_waits_for_the_removal_of_the_previous_project() -> None:
    """`dray down -d`, then an import: it says what it waits for, and then makes the project."""
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        spec = project_of(a_service("web"))
        await client.apply_project(spec)
        await client.remove_project("shop")
        with pytest.raises(FailedPrecondition, match="is being removed"):
            await client.apply_project(spec)  # what an older client is told
        again = asyncio.create_task(wait_if_removing(client, context, "shop", 30.0))
        while not context.err.getvalue():  # type: ignore[attr-defined]
            await asyncio.sleep(0.01)
        assert not again.done()
        await made.write(Delete(keys.project_key("shop")))  # as the leader does at the end
        await again
        reply = await client.apply_project(spec)
        assert [each.service for each in reply.services] == ["web"]


async def test_the_wait_for_a_removal_ends_at_its_timeout() -> None:
    """The write that follows is then refused."""
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        spec = project_of(a_service("web"))
        await client.apply_project(spec)
        await client.remove_project("shop")
        await wait_if_removing(client, context, "shop", 0.05)
        with pytest.raises(FailedPrecondition, match="is being removed"):
            await client.apply_project(spec)


async def test_a_project_that_is_not_being_removed_is_not_waited_for() -> None:
    """It has never existed, or is deployed."""
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    async with cluster() as made, made.client() as client:
        await wait_if_removing(client, context, "shop", 30.0)
        await client.apply_project(project_of(a_service("web")))
        await wait_if_removing(client, context, "shop", 30.0)
    assert not context.err.getvalue()
