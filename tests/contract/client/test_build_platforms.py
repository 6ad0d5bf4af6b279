"""An image is built for its nodes, and its tasks stay off nodes of other platforms."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace

import pytest

from dray.model import Placement
from tests.contract.client.image_world import AMD, ARM, in_world, open_world
from tests.contract.client.rig import project_of

WEB = {"build": "."}


@pytest.fixture
@contextlib.asynccontextmanager
async def world(tmp_path, monkeypatch):
    """An arm64 computer, and three nodes."""
    async with open_world(tmp_path, monkeypatch, nodes=3) as made:
        made.laptop_platform = ARM
        await made.write(web=WEB)
        yield made


async def deploy(world, platforms, *flags):
    """Deploy to nodes of these platforms (None: unknown); return those that web may use."""
    world.set_platforms(*platforms)
    await world.up(*flags)
    return world.find_record().spec.placement.platforms


async def set_default_platform(world, platform):
    """Set the variable for the next commands."""
    text = f"DOCKER_DEFAULT_PLATFORM={platform}"
    await asyncio.to_thread(world.file.with_name(".env").write_text, text)


def list_built(world):
    """Return the platforms of the builds so far."""
    return [platform for _, platform in world.built]


@in_world
async def test_a_local_image_of_another_platform_is_rebuilt_once_or_refused(world):
    """`docker compose up` leaves such an image."""
    world.build(world.laptop, "shop-web", "one", (ARM,))
    assert "nodes that can run it are linux/amd64" in await world.refuse("--no-build")
    assert await world.run("up", "--dry-run") == 0
    assert await deploy(world, [AMD] * 3) == await deploy(world, [AMD] * 3) == (AMD,)
    assert list_built(world) == [AMD]


@in_world
async def test_a_mixed_cluster_gets_its_commonest_platform_until_a_constraint_changes_it(world):
    """Only a constraint changes it, not a new or a silent node."""
    assert await deploy(world, (AMD, AMD, ARM)) == (AMD,)
    assert "does not run on the nodes with linux/arm64" in world.err
    assert await deploy(world, (AMD, ARM, ARM), "--build") == (AMD,)
    assert await deploy(world, (None, ARM, ARM)) == (AMD,)
    await world.write(web={**WEB, "deploy": {"placement": {"constraints": ["node.hostname==n3"]}}})
    assert await deploy(world, (AMD, AMD, ARM)) == (ARM,)


@in_world
async def test_an_explicit_platform_overrides_the_default(world):
    """`platform` overrides the variable, which `build.platforms` must include."""
    await set_default_platform(world, ARM)
    assert await deploy(world, (AMD, AMD, ARM)) == (ARM,)
    await world.write(web={**WEB, "platform": AMD})
    await world.up()
    await set_default_platform(world, "")
    await world.write(web={"build": {"platforms": [AMD, ARM]}})
    assert await deploy(world, (AMD, AMD, ARM)) == (AMD, ARM)
    assert list_built(world) == [ARM, AMD, f"{AMD},{ARM}"]
    await set_default_platform(world, "linux/s390x")
    assert "lacks linux/s390x" in await world.refuse("--build")


@in_world
async def test_an_image_platform_that_the_volumes_node_cannot_run_is_refused(world):
    """The other node cannot run the service."""
    text = '{name: shop, services: {web: {build: ., volumes: ["data:/d"]}}, volumes: {data: {}}}'
    await asyncio.to_thread(world.file.write_text, text)
    await deploy(world, (AMD, AMD, ARM))
    await world.start({1: world.find_record().local_image_names[0]})
    await set_default_platform(world, ARM)
    assert "nothing was changed" in await world.refuse("--build")


@pytest.mark.parametrize(("node", "runs"), [(ARM, True), (AMD, True), (AMD, False)])
@in_world
async def test_a_service_without_stored_platforms_changes_only_if_it_cannot_run(world, node, runs):
    """Earlier releases stored no platforms, and a node may have an emulator."""
    await deploy(world, [ARM] * 3)
    old = replace(world.find_record().spec, placement=Placement())
    await world.client.apply_project(project_of(old), is_partial=True)
    if runs:
        await world.start({1: old.pinned_image.reference})
    await deploy(world, [node] * 3)
    assert (world.find_record().spec == old) is runs


@in_world
async def test_a_base_image_is_built_for_its_dependents_platform(world):
    """It is not deployed itself."""
    world.build(world.laptop, "shop-base", "one", (ARM,))
    await world.write(base=WEB, web={"build": {"additional_contexts": {"base": "service:base"}}})
    await deploy(world, [AMD] * 3, "--no-deps", "web")
    assert list_built(world) == [AMD, AMD]


@in_world
async def test_a_pulled_image_is_neither_rebuilt_nor_limited_to_its_local_platform(world):
    """Its registry may have it for more platforms."""
    world.publish("r.test/web", "old")
    world.pull(world.laptop, "r.test/web")
    world.laptop.find("r.test/web").platforms = (ARM,)
    world.publish("r.test/web", "new")
    await world.write(web={**WEB, "image": "r.test/web"})
    assert (await deploy(world, [AMD] * 3), world.built) == ((), [])
    assert world.registry["r.test/web:latest"] == "new"


@in_world
async def test_a_failed_cross_build_suggests_building_over_ssh(world):
    """That needs no emulator."""
    world.has_emulator = False
    assert "DOCKER_HOST=ssh://" in await world.refuse()
