"""`dray up` pulls new images before it changes anything, and fails on a wrong name."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from dray.cluster.node_messages import PullProgress
from dray.errors import NotFound, ResourceExhausted, Unavailable
from tests.contract.client.image_world import open_world

OLD, NEW = "nginx:1.28", "nginx:1.29"


def pull(image):
    """Return the script of a node that fetches an image."""
    return [PullProgress(image.reference, 0, 0), PullProgress(image.reference, 5, 9)]


def refuse(kind, text):
    """Return the script of a node whose pull fails."""
    return lambda image: [kind(text, context={"image": image.reference})]


@pytest.fixture
def serving(tmp_path, monkeypatch):
    """Return a world in which web runs on some nodes, and its file has a new image."""

    @contextlib.asynccontextmanager
    async def start(count, *, nodes=0, **web):
        async with open_world(tmp_path, monkeypatch, nodes=nodes or count) as world:
            world.publish(OLD, "old")
            world.publish(NEW, "new")
            for engine in world.nodes.values():
                world.pull(engine, OLD)
            await world.write(web={"image": OLD, "deploy": {"replicas": count}})
            await world.up()
            await world.start(dict.fromkeys(range(1, count + 1), OLD))
            await world.write(web={"image": NEW, "deploy": {"replicas": count}, **web})
            world.fetched, world.fetch_scripts = [], dict.fromkeys(world.nodes, pull)
            yield world

    return start


def list_asked(world):
    """Return the nodes that were to fetch an image."""
    return sorted(number for number, _ in world.fetched)


async def test_the_nodes_of_a_service_pull_its_new_image_four_at_a_time(serving):
    """Each group has a line, without the nodes that have the image."""
    async with serving(6, nodes=7) as world:
        world.fetch_scripts[2] = lambda _: []
        await world.up()
        assert f"pulling {NEW} on n1, n3, n4\npulling {NEW} on n5, n6\n" in world.err
        assert list_asked(world) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize(
    ("web", "asked"),
    [
        ({"image": OLD}, []),
        ({"image": "web:dray-0123456789ab"}, []),
        ({"pull_policy": "never"}, []),
        ({"deploy": {"placement": {"constraints": ["node.hostname==n2"]}}}, [2]),
        ({"deploy": {"placement": {"constraints": ["node.hostname==n9"]}}}, []),
    ],
    ids=["unchanged", "sent", "never", "moves", "no node"],
)
async def test_only_a_new_image_of_a_registry_is_pulled_and_only_where_it_may_run(
    serving, web, asked
):
    """A service that no node can run yet is stored nevertheless."""
    async with serving(1, nodes=2, **web) as world:
        await world.up()
        assert list_asked(world) == asked


async def test_a_new_service_gets_its_image_on_three_nodes(serving):
    """Another node pulls when it gets a task."""
    async with serving(1, nodes=5) as world:
        await world.write(db={"image": NEW})
        await world.up()
        assert list_asked(world) == [1, 2, 3]


async def test_a_nonexistent_image_fails_the_command(serving):
    """The message names it and its place in the file. One that a node has may run there."""
    async with serving(2) as world:
        world.fetch_scripts = {1: lambda _: [Unavailable("lost")], 2: refuse(NotFound, "unknown")}
        error = await world.refuse()
        assert f"n2 cannot pull {NEW}: unknown; nothing was changed" in error
        assert "compose.yaml:1:" in error
        world.fetch_scripts[1] = lambda _: []
        await world.up()
        assert f"warning: n2 cannot pull {NEW}" in world.err


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (Unavailable("node lost"), f"n1 could not pull {NEW} in advance: node lost"),
        (NotFound("there is no node n1"), f"n1 could not pull {NEW} in advance: there"),
        (None, "new images are still being pulled after 0.05 s; continuing"),
    ],
    ids=["node away", "node gone", "slow"],
)
async def test_a_lost_node_or_a_timeout_does_not_fail_the_deployment(
    serving, answer, told, monkeypatch
):
    """The image is then fetched when its task begins."""
    async with serving(1) as world:
        if answer is None:
            monkeypatch.setattr(
                "dray.scheduler.features.projects.pipeline.images.PULL_TIMEOUT_S", 0.05
            )
        world.fetch_scripts[1] = lambda _: [answer or asyncio.Event()]
        assert await world.up() == ["new"]
        assert f"warning: {told}" in world.err


async def test_an_unreachable_registry_fails_after_the_first_four_nodes(serving):
    """The others would only take as long to say the same."""
    async with serving(9) as world:
        world.fetch_scripts = dict.fromkeys(world.nodes, refuse(Unavailable, "no such host"))
        assert "no such host; nothing was changed" in await world.refuse()
        assert len(world.fetched) == 4


async def test_a_full_disk_on_one_node_is_only_a_warning(serving):
    """Its stop gate knows whether a task there would stop."""
    async with serving(2) as world:
        world.fetch_scripts[2] = refuse(ResourceExhausted, "the disk is full")
        await world.up()
        assert "warning: n2 cannot pull" in world.err
