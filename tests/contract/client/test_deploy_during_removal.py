"""Deploying a project that is being removed waits for the removal."""

from __future__ import annotations

import asyncio
import io

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.client import Write
from dray.deploy.removed import retry_after_removal
from dray.errors import FailedPrecondition, RevisionConflict
from dray.scheduler.store.core import keys
from dray.scheduler.store.interface import Delete
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_service


async def test_up_waits_for_the_removal_of_the_previous_project() -> None:
    """`dray down -d`, then `dray up`: it says what it waits for, and then makes the project."""
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        spec = project_of(a_service("web"))
        await client.apply_project(spec)
        await client.remove_project("shop")
        with pytest.raises(FailedPrecondition, match="is being removed"):
            await client.apply_project(spec)  # what an older client is told
        again = asyncio.create_task(
            retry_after_removal(client, context, "shop", 30.0, lambda: client.apply_project(spec))
        )
        while not context.err.getvalue():  # type: ignore[attr-defined]
            await asyncio.sleep(0.01)
        assert not again.done()
        await made.write(Delete(keys.project_key("shop")))  # as the leader does at the end
        reply = await again
        assert [each.service for each in reply.services] == ["web"]


async def test_retry_after_removal_raises_on_a_revision_conflict_or_at_its_timeout() -> None:
    """Nor is a project that stays longer than anybody waits."""
    context = Context(CliSettings(), io.StringIO(), io.StringIO())
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        spec = project_of(a_service("web"))
        await client.apply_project(spec)
        with pytest.raises(RevisionConflict):
            await retry_after_removal(
                client,
                context,
                "shop",
                30.0,
                lambda: client.apply_project(spec, Write(if_revision=1)),
            )
        await client.remove_project("shop")
        with pytest.raises(FailedPrecondition, match="is being removed"):
            await retry_after_removal(
                client, context, "shop", 0.05, lambda: client.apply_project(spec)
            )


async def test_retry_after_removal_reraises_an_unrelated_refusal_and_prints_nothing() -> None:
    """The project has never existed."""
    context = Context(CliSettings(), io.StringIO(), io.StringIO())

    async def refuse() -> None:
        raise FailedPrecondition("two databases")

    async with cluster() as made, made.client() as client:
        with pytest.raises(FailedPrecondition, match="two databases"):
            await retry_after_removal(client, context, "shop", 30.0, refuse)
    assert not context.err.getvalue()
