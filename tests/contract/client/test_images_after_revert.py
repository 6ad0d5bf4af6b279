"""After a revert, runs, migrations and later deployments get the image that it has restored."""

from __future__ import annotations

import asyncio
import json

import pytest

from dray.cli.workflows.run import session
from dray.names import pre_start_name
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import rollout_key
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.releases import RELEASES_MAX
from dray.scheduler.store.interface import Put
from dray.views import RolloutState
from tests.contract.client.image_world import in_world, open_world
from tests.support.builders import a_key

TAG = "example.com/app:latest"
PROJECT, SERVICE = ("-p", "shop"), ("shop/web",)
TOOL = {"profiles": ["tools"]}
# By where the image comes from: `web`, and another service that names the same image.
SERVICES = {
    "registry": ({"image": TAG}, {"image": TAG}),
    "node": ({"image": "app"}, {"image": "app"}),
    "computer": ({"image": "app", "build": "."}, {"image": "app"}),
}
EACH_ORIGIN = pytest.mark.parametrize("origin", SERVICES)
BOTH_FORMS = pytest.mark.parametrize("form", [PROJECT, SERVICE], ids=["project", "service"])


@pytest.fixture(params=["classic", "containerd"])
def world(request, tmp_path, monkeypatch):
    """Two nodes with either of Docker's image stores. Nothing waits for a run's container."""

    async def detach(*_, **__):
        return 0

    monkeypatch.setattr(session._RunSession, "detach", detach)
    monkeypatch.setattr(session, "_STOP_SIGNALS", ())  # the command does not run in the main thread
    return open_world(tmp_path, monkeypatch, has_containerd=request.param == "containerd")


def make_image(world, origin, word):
    """Give the name of `web`'s image a new content, which then lies under that tag."""
    if origin == "registry":
        world.publish(TAG, word)
        for engine in world.nodes.values():
            world.pull(engine, TAG)
    else:
        world.build(world.nodes[1] if origin == "node" else world.laptop, "app", word)


async def deploy_both(world, origin, *flags):
    """Deploy a good image, and then a bad one."""
    make_image(world, origin, "good")
    await world.up()
    make_image(world, origin, "bad")
    assert "bad" in await world.up(*flags)


async def revert(world, *words):
    """Run `dray revert`."""
    assert await world.run("revert", "-d", *words) == 0, world.err


async def run(world, *words):
    """Start a run, and return the content of its image."""
    before = set(world.made.first.mirror.snapshot.services)
    assert await world.run("run", "-d", *words) == 0, world.err
    (key,) = world.made.first.mirror.snapshot.services.keys() - before
    return world.read_word(world.find_record(key.service))


def read_words(world, *services):
    """Return the contents of some services' images."""
    return [world.read_word(world.find_record(name)) for name in services]


@EACH_ORIGIN
@BOTH_FORMS
@in_world
async def test_runs_and_the_next_up_keep_the_reverted_image(world, origin, form):
    """The bad one still has the tag, in the registry, on the nodes or on the computer."""
    web, other = SERVICES[origin]
    await world.write(web=web, tool=other | TOOL)
    await deploy_both(world, origin)
    assert await run(world, "tool") == "bad"
    await revert(world, *form)
    assert [await run(world, name) for name in ("shop/web", "web", "tool")] == ["good"] * 3
    await world.up("--profile", "tools")
    assert read_words(world, "web", "tool") == ["good", "good"]
    make_image(world, origin, "fixed")
    await world.up()
    assert [await run(world, name) for name in ("shop/web", "tool")] == ["fixed"] * 2


@EACH_ORIGIN
@BOTH_FORMS
@in_world
async def test_a_reverted_image_does_not_reach_a_service_that_it_waited_for(world, origin, form):
    """`up web` has left it for the next deployment of the other service."""
    web, other = SERVICES[origin]
    await world.write(web=web, worker=other)
    await deploy_both(world, origin, "web")
    await revert(world, *form)
    assert await world.up() == ["good", "good"]


@EACH_ORIGIN
@in_world
async def test_a_new_secret_after_a_rollback_gives_no_other_service_the_older_image(world, origin):
    """It deploys `web` as that runs, which is neither a build nor a pull."""
    web, other = SERVICES[origin]
    project = {"name": "shop", "secrets": {"pw": {"file": "pw"}}}
    project["services"] = {"web": web | {"secrets": ["pw"]}, "worker": other}
    await asyncio.to_thread(world.file.write_text, json.dumps(project))
    await asyncio.to_thread(world.file.with_name("pw").write_text, "one")
    await deploy_both(world, origin)
    verdict = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, 1, 2)
    await world.made.write(Put(rollout_key(a_key("web")), encode(verdict)))
    await world.client.set_secret("shop", "pw", b"two")
    assert world.list_words() == ["good", "bad"]
    assert await world.up() == ["good", "bad"]


@in_world
async def test_a_revert_restores_a_tools_image_that_was_first_built_during_that_release(world):
    """The first run makes no release, so the release does not name the image from its start."""
    world.publish(TAG, "web")
    await world.write(web={"image": TAG}, tool={"build": "."} | TOOL)
    await world.up()
    world.checkout = "good"
    assert await run(world, "tool") == "good"
    world.checkout = "bad"
    assert await run(world, "--build", "tool") == "bad"
    assert await world.run("revert", "-d", *PROJECT) != 0  # the only deployment would stay
    assert "before its last deployment" in world.err
    await revert(world, *PROJECT, "--release", "1")
    await revert(world, *PROJECT)
    assert await run(world, "tool") == "good"


@pytest.mark.parametrize("runs", [1, RELEASES_MAX + 1])
@in_world
async def test_a_revert_undoes_the_last_deployment_with_the_runs_that_followed_it(world, runs):
    """Each run with a new build makes a release, and many push the others out of the history."""
    await world.write(web={"build": "."}, tool={"build": "."} | TOOL)
    for word, count in (("older", 1), ("good", 1), ("bad", runs)):
        world.checkout = word
        await world.up("--build")
        for number in range(count):
            world.checkout = f"{word} {number}"
            await run(world, "--build", "tool")
    for _ in range(2):
        await revert(world, *PROJECT)
        assert read_words(world, "web") == ["good"]
        assert await run(world, "tool") == "good 0"
        await run(world, "--build", "tool")


@in_world
async def test_a_revert_is_not_spent_on_the_volume_and_the_files_of_a_run(world):
    """The run declares its volume, and gets a copy of the file that `web` mounts."""
    web = {"image": TAG, "volumes": ["./settings:/etc/settings:ro"]}
    await asyncio.to_thread(world.file.with_name("settings").write_text, "one")
    await world.write(web=web, tool={"image": TAG, "volumes": ["./out/:/out"]} | TOOL)
    await deploy_both(world, "registry")
    for name in ("web", "tool"):
        await run(world, name)
    await revert(world, *PROJECT)
    assert read_words(world, "web") == ["good"]


@BOTH_FORMS
@pytest.mark.parametrize("is_older", [True, False])
@in_world
async def test_a_tools_first_image_is_pointed_out_if_it_predates_a_revert(world, form, is_older):
    """The project has no image of the tool to return to."""
    await world.write(web={"image": "app", "build": "."}, tool={"build": "."} | TOOL)
    await deploy_both(world, "computer")
    world.build(world.laptop, "shop-tool", "bad")
    await revert(world, *form)
    if not is_older:
        world.build(world.laptop, "shop-tool", "fixed")
    await run(world, "tool")
    assert ("older than the last revert" in world.err) == is_older


@EACH_ORIGIN
@in_world
async def test_a_run_of_a_deployed_service_gets_what_serves_after_a_rollback(world, origin):
    """The newest revision is the one that has failed."""
    await world.write(web=SERVICES[origin][0])
    await deploy_both(world, origin)
    verdict = RolloutVerdict(a_key("web"), RolloutState.ROLLED_BACK, 1, 2)
    await world.made.write(Put(rollout_key(a_key("web")), encode(verdict)))
    assert await run(world, "shop/web") == "good"
    await world.up()  # it is tried again
    assert read_words(world, "web") == ["bad"]


@in_world
async def test_a_project_revert_outlasts_builds_that_were_never_deployed(world):
    """`dray build` has built the tool from the bad checkout too. A second revert outlasts none."""
    await world.write(web={"image": "app", "build": "."}, tool={"build": "."} | TOOL)
    world.checkout = "good"
    await world.up()
    assert await run(world, "tool") == "good"
    for name in ("app", "shop-tool"):
        world.build(world.laptop, name, "bad")
    await world.up()
    await revert(world, *PROJECT)
    assert await run(world, "tool") == "good"
    world.build(world.laptop, "shop-tool", "fixed")
    await revert(world, *PROJECT)
    assert await run(world, "tool") == "fixed"


@in_world
async def test_a_repeated_revert_keeps_a_pull_that_has_followed_the_first(world):
    """It says that it changes nothing."""
    await world.write(web={"image": TAG})
    await deploy_both(world, "registry")
    await revert(world, *PROJECT)
    world.publish(TAG, "fixed")
    assert await world.run("pull") == 0, world.err
    await revert(world, *PROJECT)
    assert "nothing to change" in world.err
    assert await world.up() == ["fixed"]


@EACH_ORIGIN
@pytest.mark.parametrize(("form", "word"), [(PROJECT, "good"), (SERVICE, "bad")])
@in_world
async def test_a_migration_returns_with_its_project_and_a_step_with_its_service(
    world, origin, form, word
):
    """A `pre_start` step is part of its service; any other job is a service of its own."""
    web, other = SERVICES[origin]
    waiting = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    await world.write(web=web | waiting | {"pre_start": [{"command": ["seed"]}]}, migrate=other)
    await deploy_both(world, origin)
    names = "web", pre_start_name("web", 1), "migrate"
    await revert(world, *form)
    assert read_words(world, *names) == ["good", "good", word]
    revisions = [world.find_record(name).revision for name in names]
    await revert(world, *form)
    await world.up()
    assert [world.find_record(name).revision for name in names] == revisions
    assert await run(world, "shop/migrate") == word


@pytest.mark.parametrize("is_reverted", [False, True])
@in_world
async def test_scaling_after_a_build_on_a_node_runs_one_build(world, is_reverted):
    """The new replica gets the name that only the deployed build has, and the old one stays."""
    await world.write(web={"image": "app"})
    await deploy_both(world, "node")
    if is_reverted:
        await revert(world, *SERVICE)
    before = world.find_record()
    for engine in world.nodes.values():
        world.build(engine, "app", "newer")
        engine.prune()
    assert await world.run("scale", "-d", "shop/web=2") == 0, world.err
    assert world.list_words() == ["good" if is_reverted else "bad"]
    assert world.find_record().spec_entry.template == before.spec_entry.template
    assert world.keeps_tasks(before.revision)
