"""For a command on a node, a tag means that node's image, unless it merely lies there."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.cli.workflows.run import session
from dray.errors import NotFound, Unavailable
from dray.images import full_name
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.image_records import TagPinsRecord
from dray.scheduler.store.core.keys import backup_target_key, tag_pins_key
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.interface import Put
from dray.views import BackupTargetSpec
from tests.contract.client.image_world import in_world, open_world

TAG = "example.com/app:latest"
PULLED = {"image": TAG}


@pytest.fixture(params=["classic", "containerd"])
def world(request, tmp_path, monkeypatch):
    """Two nodes with either of Docker's image stores. Nothing waits for a run's container."""

    async def detach(*_, **__):
        return 0

    monkeypatch.setattr(session._RunSession, "detach", detach)
    monkeypatch.setattr(session, "_STOP_SIGNALS", ())  # the command does not run in the main thread
    return open_world(tmp_path, monkeypatch, has_containerd=request.param == "containerd")


async def deploy(world, word, *, on):
    """Publish an image, pull and deploy it, and return it as n1 has it."""
    digest = world.publish(TAG, word)
    world.work_on(on)
    await world.write(web=PULLED)
    assert await world.run("pull") == 0, world.err
    assert await world.up() == [word]
    return world.nodes[1].find(f"{TAG}@{digest}")


def list_tags(world):
    """Return the content that the tag names on each node."""
    return [(image := engine.find(TAG)) and image.word for engine in world.nodes.values()]


def read_pins(world):
    """Return the project's stored table."""
    return world.made.first.mirror.snapshot.tag_pins["shop"]


@pytest.mark.parametrize("deployer", [1, None], ids=["node", "laptop"])
@in_world
async def test_a_pull_moves_the_tag_and_an_earlier_image_returns_by_it(world, deployer):
    """The rollback holds on the other node and on a laptop, and the next pull ends it."""
    good = await deploy(world, "good", on=deployer)
    await deploy(world, "bad", on=deployer)
    assert list_tags(world) == ["bad", "bad"]
    world.tag(world.nodes[1], good, TAG)
    world.work_on(1)
    await world.down()
    assert await world.up() == ["good"]
    pins = read_pins(world)
    world.registry_lookups.clear()
    for number in (1, 2, None):
        world.work_on(number)
        assert (await world.up(), world.find_record().revision) == (["good"], 1)
    assert (read_pins(world), world.registry_lookups) == (pins, [])
    await deploy(world, "bad", on=1)


@in_world
async def test_a_run_takes_the_tag_and_another_deployment_leaves_it_for_the_next_up(world):
    """A laptop's `up` between the script's two commands chooses no image."""
    good = await deploy(world, "good", on=1)
    await deploy(world, "bad", on=1)
    world.tag(world.nodes[1], good, TAG)
    world.work_on(None)
    assert await world.up() == ["bad"]
    world.work_on(1)
    assert await world.run("run", "-d", "web") == 0, world.err
    assert sorted(world.list_words()) == ["bad", "good"]
    await world.up()
    assert world.read_word(world.find_record()) == "good"


@in_world
async def test_an_image_that_no_registry_confirms_is_kept_by_its_content(world):
    """The classic store has no time for a load. The project's own image replaces nothing."""
    await deploy(world, "pulled", on=1)
    world.load(world.nodes[1], TAG, "loaded")
    assert await world.up() == ["loaded"]
    assert world.find_record().spec.image_content
    world.work_on(None)
    await deploy(world, "newer", on=None)
    world.pull(world.nodes[1], TAG)
    published, world.registry, world.published = world.published, {}, {}
    world.work_on(1)
    assert await world.run("up", "-d") == 0
    world.published = published
    assert (world.list_words(), world.find_record().revision) == (["newer"], 3)


@in_world
async def test_a_revert_outlasts_the_tag_but_not_its_next_change(world):
    """A build that was never deployed precedes the revert too."""
    await deploy(world, "good", on=1)
    await deploy(world, "bad", on=1)
    world.build(world.nodes[2], TAG, "undeployed")
    await world.client.revert_project("shop", to_release=1)
    for number in (1, 2):
        world.work_on(number)
        assert (await world.up(), f"on n{number} is another" in world.err) == (["good"], True)
    world.load(world.nodes[2], TAG, "fixed")
    assert await world.up() == ["fixed"]


@in_world
async def test_a_node_that_has_missed_a_pull_brings_no_old_image_back(world):
    """It does not respond while a laptop deploys."""
    await deploy(world, "old", on=2)
    world.nodes[2].error = Unavailable("it is away")
    await deploy(world, "new", on=None)
    world.nodes[2].error = None
    world.work_on(2)
    assert (await world.up(), list_tags(world)) == (["new"], ["new", "old"])


@in_world
async def test_a_failover_that_gives_a_node_its_first_tag_undoes_no_pull(world):
    """The task there has fetched the deployed image, while the pulled one still waited."""
    old = world.publish(TAG, "old")
    placement = {"placement": {"constraints": ["node.hostname==n1"]}}
    await world.write(web={**PULLED, "deploy": placement})
    await world.up()
    world.publish(TAG, "new")
    assert await world.run("pull") == 0
    world.pull(world.nodes[2], f"{TAG}@{old}")
    world.work_on(2)
    assert (list_tags(world), await world.up()) == (["new", "old"], ["new"])


@in_world
async def test_a_shared_tag_moves_only_by_a_pull_on_its_node(world):
    """The other project then gets the image with its next `up` there, as under Compose."""
    await deploy(world, "one", on=1)
    assert await world.up(project="other") == ["one"]
    await deploy(world, "two", on=None)
    world.work_on(1)
    assert [await world.up(), await world.up(project="other")] == [["two"], ["one"]]
    await deploy(world, "three", on=1)
    assert (list_tags(world), world.list_words("other")) == (["three", "one"], ["one"])
    world.work_on(None)
    assert await world.up(project="other") == ["one"]
    world.work_on(1)
    assert await world.up(project="other") == ["three"]


@pytest.mark.parametrize("change", ["none", "second name", "tag"])
@in_world
async def test_a_table_of_an_earlier_release_goes_by_the_time_of_the_tag(world, change):
    """Its pulls have left the node's tag at the first image, whose time any new name renews."""
    first = await deploy(world, "one", on=None)
    second = await deploy(world, "two", on=None)
    await deploy(world, "three", on=None)
    world.nodes[1].images[full_name(TAG)] = first
    pins = tuple(replace(pin, seen_tags=(), nodes=("n1", "n2")) for pin in read_pins(world))
    await world.made.write(Put(tag_pins_key("shop"), encode(TagPinsRecord(pins))))
    if change == "tag":
        world.tag(world.nodes[1], second, TAG)
    elif change == "second name":
        world.tag(world.nodes[1], first, "example.com/app:previous")
    world.work_on(1)
    assert await world.up() == await world.up() == ["two" if change == "tag" else "three"]


@pytest.mark.parametrize(("policy", "word"), [("missing", "local"), ("always", "published")])
@in_world
async def test_a_first_deployment_takes_the_nodes_image_unless_it_pulls(world, policy, word):
    """`pull --policy missing` leaves it too."""
    world.publish(TAG, "published")
    world.build(world.nodes[2], TAG, "local")
    world.work_on(2)
    await world.write(web={**PULLED, "pull_policy": policy})
    assert await world.run("pull", "--policy", "missing") == 0
    assert (await world.up(), world.nodes[2].find(TAG).word) == ([word], word)


@pytest.mark.parametrize("web", [PULLED, {"image": "app", "build": "."}], ids=["pulled", "built"])
@in_world
async def test_a_tag_that_is_removed_after_down_is_pulled_or_built_again(world, web):
    """While the service is deployed, a missing tag replaces nothing."""
    world.publish(TAG, "one")
    world.work_on(1)
    await world.write(web=web)
    await world.up()
    world.publish(TAG, "two")
    world.checkout = "two"
    await world.down()
    del world.nodes[1].images[full_name(web["image"])]
    assert await world.up() == ["two"]
    world.publish(TAG, "three")
    world.checkout = "three"
    del world.nodes[1].images[full_name(web["image"])]
    assert await world.up() == ["two"]


@in_world
async def test_a_loaded_image_replaces_a_build_but_a_laptops_build_outlasts_the_tag(world):
    """The load before the laptop's deployment has no time in the classic store."""
    world.work_on(1)
    await world.write(web={"image": "app", "build": "."})
    assert await world.up() == ["one"]
    world.load(world.nodes[1], "app", "loaded")
    assert await world.up() == ["loaded"]
    world.load(world.nodes[1], "app", "stale")
    world.work_on(None)
    world.checkout = "two"
    assert await world.up("--build") == ["two"]
    world.work_on(1)
    assert await world.up() == ["two"]


@in_world
async def test_a_pull_fails_if_its_own_node_cannot_get_the_image(world):
    """A script there would otherwise compare the old image with itself."""
    await deploy(world, "one", on=2)
    world.publish(TAG, "two")
    world.fetch_scripts[2] = lambda image: [NotFound("gone", context={"image": image.reference})]
    assert await world.run("pull") == 1
    assert await world.up() == ["one"]


@in_world
async def test_up_fails_if_a_prune_has_taken_the_only_copy_of_an_image(world):
    """Its task could never start. The image that then gets the tag is deployed."""
    world.work_on(1)
    world.build(world.nodes[1], "web:latest", "pruned")
    await world.write(web={"image": "web:latest"})
    assert await world.up() == ["pruned"]
    for engine in world.nodes.values():
        engine.images.clear()
    error = await world.refuse()
    assert "no node has web:latest any more" in error
    assert "build or load it" in error
    assert "gets the image" not in error
    world.build(world.nodes[1], "web:latest", "rebuilt")
    assert await world.up() == ["rebuilt"]


@in_world
async def test_up_keeps_an_image_that_only_a_backup_target_has(world):
    """That is the state of a restored cluster's jobs and stopped services."""
    world.work_on(1)
    world.build(world.nodes[1], "web:latest", "saved")
    await world.write(web={"image": "web:latest"})
    await world.up()
    for engine in world.nodes.values():
        engine.images.clear()
    target = BackupTargetRecord("s3", BackupTargetSpec("s3://bucket"))
    await world.made.write(Put(backup_target_key("s3"), encode(target)))
    [record] = world.made.first.mirror.snapshot.services.values()
    names = set(record.local_image_names)
    backups = SimpleNamespace(list_names=AsyncMock(return_value=names))
    world.made.first.environment.transfers.images.backups = backups
    assert await world.run("up", "--detach") == 0
    assert list(world.made.first.mirror.snapshot.services.values()) == [record]
    names.clear()
    assert "no node has web:latest any more" in await world.refuse()
