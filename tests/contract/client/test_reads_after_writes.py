"""A read that a follower forwards shows the writes that were made through that follower."""

import asyncio
import contextlib

from dray.views import WatchKind
from tests.contract.client.rig import cluster, project_of
from tests.support.builders import a_service


def delay_changes(mirror, monkeypatch):
    """Let a scheduler's copy of the store lag behind until a call waits for it."""
    is_awaited = asyncio.Event()
    apply_changes, wait_revision = mirror._apply_changes, mirror.wait_revision

    async def apply_late(changes):
        await is_awaited.wait()
        await apply_changes(changes)

    async def catch_up(revision):
        is_awaited.set()
        await wait_revision(revision)

    monkeypatch.setattr(mirror, "_apply_changes", apply_late)
    monkeypatch.setattr(mirror, "wait_revision", catch_up)


async def test_a_leader_that_lags_behind_lists_what_a_follower_has_just_written(monkeypatch):
    """The response is the leader's, since only it has the reports of the nodes."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        delay_changes(made.first.mirror, monkeypatch)
        await client.apply_project(project_of(a_service()))
        listed = await client.list_projects()
        assert listed.header.is_observed
        assert [project.name for project in listed.projects] == ["shop"]


async def test_a_watch_begins_with_what_a_follower_has_just_written(monkeypatch):
    """`dray run` takes a run that its watch does not have for one that is over."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        delay_changes(made.first.mirror, monkeypatch)
        await client.apply_project(project_of(a_service()))
        async with contextlib.aclosing(client.watch([WatchKind.SERVICE], "shop")) as replies:
            first = await anext(replies)
        assert [change.service.record.spec.name for change in first.changes] == ["web"]
