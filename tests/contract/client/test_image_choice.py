"""An image has one identity, and changes only by a build or a pull newer than its release."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.errors import Unavailable
from dray.images import imported_reference
from dray.model import GitCommit, NodeCondition, ServiceKey
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import service_key
from dray.scheduler.store.interface import Put
from dray.views import RunOptions
from tests.contract.client.commands import run_command
from tests.contract.client.image_world import Engine, in_world, open_world
from tests.contract.client.rig import project_of
from tests.support.builders import a_service, node_id

TAG = "example.com/app:latest"
PULLED, LOCAL, BUILT = {"image": TAG}, {"image": "app"}, {"build": "."}


@pytest.fixture(params=["classic", "containerd"])
def world(request, tmp_path, monkeypatch):
    """Two nodes with either of Docker's image stores."""
    return open_world(tmp_path, monkeypatch, has_containerd=request.param == "containerd")


# --- registries ---


@in_world
async def test_a_new_image_is_pinned_to_the_digest_in_its_registry(world):
    """Also if nodes have pulled the tag earlier, or one of them fails. The pin then stays."""
    world.publish(TAG, "old")
    for engine in world.nodes.values():
        world.pull(engine, TAG)
    world.publish(TAG, "new")
    await world.write(web=PULLED)
    assert (await world.up(), "warning" in world.err) == (["new"], False)
    world.publish(TAG, "newest")
    world.registry_lookups.clear()
    assert (await world.up(), world.registry_lookups) == (["new"], [])
    world.nodes[1].error = Unavailable("gone")
    assert await world.up("--pull") == ["newest"]
    await world.up("--pull")
    assert world.find_record().revision == 2


@pytest.mark.parametrize(
    ("policy", "flags", "word"),
    [
        ("always", (), "new"),
        ("always", ("--pull", "missing"), "old"),
        ("every_10s", (), "new"),
        ("daily", (), "old"),
        ("never", ("--pull", "always"), "old"),
    ],
)
@in_world
async def test_the_pull_policy_decides_whether_a_tag_is_resolved_again(world, policy, flags, word):
    """The pin is a few minutes old."""
    world.publish(TAG, "old")
    await world.write(web=PULLED)
    await world.up()
    world.publish(TAG, "new")
    await world.write(web={**PULLED, "pull_policy": policy})
    assert await world.up(*flags) == [word]


@in_world
async def test_a_scheduled_job_gets_its_image_at_once_and_keeps_it_unless_every_run_pulls(world):
    """With `pull_policy: always` a nightly job gets the newest image without a `dray up`."""
    world.publish(TAG, "old")
    job = {**PULLED, "x-dray": {"schedule": "@daily"}}
    await world.write(kept=job)
    assert await world.up() == ["old"]
    assert all(engine.find(TAG) for engine in world.nodes.values())
    await world.write(kept=job, pulling={**job, "pull_policy": "always"})
    assert await world.up() == ["old", None]
    await world.write(typo={**job, "image": "example.com/ap"})
    assert "manifest unknown; nothing was changed" in await world.refuse()


@in_world
async def test_an_image_that_the_registry_refuses_gets_no_identity_from_some_node(world):
    """It may be another project's private image, which an identity would let the project copy."""
    digest = world.publish(TAG, "private")
    world.pull(world.nodes[1], TAG)
    world.registry, world.published = {}, {}
    await world.write(web=PULLED)
    assert await world.up() == [None]
    assert "no digest is known: unauthorized" in world.err
    await world.write(web={"image": f"{TAG}@{digest}", "deploy": {"replicas": 0}})
    assert await world.run("up", "-d") == 0
    assert world.find_record().spec.image_pin is None


@in_world
async def test_a_failed_registry_lookup_keeps_the_pin_but_fails_a_pull(world):
    """`--pull` does not report success when nothing was looked up."""
    world.publish(TAG, "old")
    await world.write(web={**PULLED, "pull_policy": "always"})
    await world.up()
    world.registry.clear()
    assert (await world.up(), "cannot check" in world.err) == (["old"], True)
    assert "unauthorized; nothing was changed" in await world.refuse("--pull")


@in_world
async def test_a_docker_pull_on_any_node_counts_but_not_one_for_another_project(world):
    """A node that lacks a tag gets it with the first image that dray pulls there."""
    world.publish(TAG, "one")
    await world.write(
        web={**PULLED, "deploy": {"placement": {"constraints": ["node.hostname==n1"]}}}
    )
    await world.up()
    world.publish(TAG, "two")
    await world.write(web=PULLED)
    assert await world.up(project="staging") == ["two"]
    assert world.nodes[2].find(TAG).word == "two"
    assert await world.up() == ["one"]
    world.publish(TAG, "three")
    world.pull(world.nodes[2], TAG)
    assert [await world.up(), await world.up(project="staging")] == [["three"], ["three"]]
    await world.client.revert_service("shop", "web", 1)
    assert await world.up() == ["one"]


# --- images that only nodes have ---


@in_world
async def test_a_build_on_a_node_is_kept_from_its_first_deployment_on(world):
    """Neither the next build nor a prune changes what a new task gets, until the next `up`."""
    first = world.nodes[1]
    world.build(first, "app", "one")
    await world.write(web=LOCAL, migrate=LOCAL)
    assert (await world.up(), "warning" in world.err) == (["one", "one"], False)
    assert world.find_record().spec.task.container.image.reference == "app"
    world.build(first, "app", "one")
    await world.up()
    assert world.find_record().revision == 1
    world.build(first, "app", "two")
    first.prune()
    await world.client.scale_services("shop", {"web": 2})
    await world.client.restart_services("shop", [])
    assert world.list_words() == ["one", "one"]
    assert await world.up("web") == ["one", "two"]
    assert await world.up() == ["two", "two"]
    assert not world.keeps_tasks(1)


@in_world
async def test_a_revert_outlasts_the_image_that_it_has_replaced_but_not_a_new_build(world):
    """The same build counts again once it is repeated. A run gets the reverted image too."""
    await world.write(web=LOCAL)
    for word in ("one", "two"):
        world.build(world.nodes[1], "app", word)
        await world.up()
    world.tick()
    await world.client.revert_project("shop", to_release=1)
    assert (await world.up(), "is not used" in world.err) == (["one"], True)
    await world.write(web=LOCAL, tool=LOCAL)
    await world.down()
    assert await world.up() == ["one", "one"]
    world.build(world.nodes[1], "app", "two")
    assert await world.up() == ["two", "two"]


@in_world
async def test_a_loaded_image_counts_although_it_is_older_than_the_release(world):
    """An image that another node had all along does not."""
    world.load(world.nodes[2], "app", "stale")
    world.build(world.nodes[1], "app", "two")
    await world.write(web=LOCAL)
    assert await world.up() == ["two"]
    assert "different images for app; all get that of n1" in world.err
    assert await world.up() == ["two"]
    world.load(world.nodes[1], "app", "one")
    assert await world.up() == ["one"]


@in_world
async def test_each_platform_keeps_its_own_image_under_one_identity(world):
    """A new image for one of them is a new release."""
    world.set_platforms("linux/amd64", "linux/arm64")
    world.build(world.nodes[1], "app", "amd")
    world.build(world.nodes[2], "app", "arm")
    await world.write(web=LOCAL)
    assert await world.up() == await world.up() == ["amd+arm"]
    assert world.find_record().revision == 1
    world.build(world.nodes[2], "app", "arm2")
    assert await world.up() == ["amd+arm2"]


@in_world
async def test_a_build_on_all_nodes_is_not_displaced_by_the_registrys_image(world):
    """Once it is pushed, a pull pins it without replacing a container."""
    world.publish(TAG, "public")
    for engine in world.nodes.values():
        world.build(engine, TAG, "own")
    await world.write(web=PULLED)
    assert await world.up() == ["own"]
    world.nodes[1].find(TAG).digest = world.publish(TAG, "own")
    await world.up("--pull")
    assert world.find_record().spec.image_pin is not None
    assert world.keeps_tasks(1)


@in_world
async def test_a_project_without_files_gets_identities_too(world):
    """Docker's clients scale a service by sending it back, and force an update for a new build."""
    world.build(world.nodes[1], "app", "one")
    await world.client.apply_project(project_of(a_service(image="app")))
    world.build(world.nodes[1], "app", "two")
    spec = world.find_record().spec.scaled(2)
    await world.client.apply_project(project_of(spec))
    assert world.list_words() == ["one"]
    await world.client.apply_project(project_of(replace(spec, task=replace(spec.task, force=1))))
    assert world.list_words() == ["two"]
    await world.client.run_service("shop", "web", options=RunOptions())
    assert world.list_words() == ["two", "two"]


@pytest.mark.parametrize("is_gone", [False, True])
@in_world
async def test_an_imported_image_is_given_up_only_if_every_node_lacks_it(world, is_gone):
    """After the loss of all nodes, `dray up` must be enough. A node that is down may have it."""
    imported = imported_reference(TAG, "sha256:" + "a" * 64)
    world.publish(TAG, "public")
    world.build(Engine() if is_gone else world.nodes[1], imported, "own")
    await world.client.apply_project(project_of(a_service(image=imported)))
    await world.write(web=PULLED)
    observed = world.made.observed
    down = replace(observed.nodes[node_id(2)], condition=NodeCondition.DOWN)
    world.made.observed = replace(observed, nodes={**observed.nodes, node_id(2): down})
    world.made.lead()
    await world.up()
    assert world.find_record().spec.task.container.image.reference == imported
    world.made.observed = observed
    world.made.lead()
    assert await world.up() == ["public" if is_gone else "own"]
    assert (imported in world.err) is is_gone


@pytest.mark.parametrize(
    ("web", "flags"),
    [
        ({"image": "example.com/app:2"}, ()),
        ({**PULLED, "pull_policy": "always"}, ()),
        (PULLED, ("--pull",)),
        (PULLED, ("--force-recreate",)),
    ],
)
@in_world
async def test_an_imported_image_stays_until_the_file_or_a_flag_asks_for_another(world, web, flags):
    """So an unchanged file replaces no container."""
    imported = imported_reference(TAG, "sha256:" + "a" * 64)
    world.build(world.nodes[1], imported, "own")
    world.publish(web["image"], "public")
    await world.client.apply_project(project_of(a_service(image=imported)))
    await world.write(web=PULLED)
    assert await world.up() == ["own"]
    await world.write(web=web)
    assert await world.up(*flags) == ["public"]


@pytest.mark.parametrize(
    ("web", "flags"),
    [
        (LOCAL, ("--force-recreate",)),
        (PULLED, ("--force-recreate",)),
        (LOCAL, ("--force-recreate", "--pull", "never")),
        ({**LOCAL, "pull_policy": "never"}, ("--force-recreate",)),
        ({**LOCAL, "pull_policy": "always"}, ()),
    ],
)
@in_world
async def test_an_imported_image_stays_if_its_tag_names_no_other(world, web, flags):
    """`docker image prune --all` has left only dray's name. An explicit pull still fails."""
    imported = imported_reference(web["image"], "sha256:" + "a" * 64)
    world.build(world.nodes[1], imported, "own")
    await world.client.apply_project(project_of(a_service(image=imported)))
    await world.write(web=web)
    assert await world.up(*flags) == ["own"]
    assert "web keeps its image" in world.err
    may_pull = "never" not in (*flags, *web.values())
    assert (bool(world.registry_lookups), "unauthorized" in world.err) == (may_pull, may_pull)
    if may_pull:
        assert "cannot check for a newer" in await world.refuse("--pull", "always")
    for engine in world.nodes.values():
        world.build(engine, web["image"], "new")
    assert await world.up(*flags) == ["new"]


# --- services that an earlier release has deployed ---


@pytest.mark.parametrize("policy", ["missing", "always"])
@in_world
async def test_a_running_service_adopts_the_digest_that_it_runs(world, policy):
    """Neither the registry's tag nor the node's, which have both moved."""
    await world.write(web={**PULLED, "pull_policy": policy})
    await world.deploy_without_identity()
    world.publish(TAG, "old")
    world.pull(world.nodes[1], TAG)
    await world.start({1: TAG})
    world.publish(TAG, "new")
    world.pull(world.nodes[1], TAG)
    assert (await world.up(), world.keeps_tasks(1)) == (["old"], True)
    assert (await world.up("--pull"), world.keeps_tasks(1)) == (["new"], False)


@pytest.mark.parametrize("running", ["old", "new"])
@in_world
async def test_a_pull_replaces_a_service_without_identity_only_for_another_image(world, running):
    """An outage of the registry leaves a service like that too."""
    await world.write(web=PULLED)
    await world.deploy_without_identity()
    world.publish(TAG, running)
    world.pull(world.nodes[1], TAG)
    await world.start({1: TAG})
    world.publish(TAG, "new")
    assert await world.run("pull") == 0
    assert (await world.up(), world.keeps_tasks(1)) == (["new"], running == "new")


@in_world
async def test_a_service_without_containers_of_its_tag_adopts_the_image_of_its_nodes(world):
    """A stopped database does not return as a newer version, nor get that of a failed update."""
    await world.write(web={"image": "example.com/app:earlier"})
    await world.deploy_without_identity()
    world.build(world.nodes[1], "example.com/app:earlier", "earlier")
    await world.start({1: "example.com/app:earlier"})
    await world.write(web=PULLED)
    await world.deploy_without_identity()
    world.publish(TAG, "old")
    world.pull(world.nodes[2], TAG)
    world.publish(TAG, "new")
    assert (await world.up(), world.keeps_tasks(2)) == (["old"], True)


@in_world
async def test_replicas_with_differing_or_unknown_images_get_a_warning_and_no_identity(world):
    """The warning names the way out, which replaces them."""
    await world.write(web={**PULLED, "deploy": {"replicas": 2}})
    await world.deploy_without_identity()
    for number, word in ((1, "old"), (2, "new")):
        world.publish(TAG, word)
        world.pull(world.nodes[number], TAG)
    await world.start({1: TAG, 2: TAG})
    assert (await world.up(), "dray up --pull" in world.err) == ([None], True)
    world.nodes[1].error = Unavailable("gone")
    assert (await world.up(), "did not report its image" in world.err) == ([None], True)
    world.nodes[1].error = None
    assert (await world.up("--pull"), world.keeps_tasks(1)) == (["new"], False)


@pytest.mark.parametrize("is_rebuilt", [False, True])
@in_world
async def test_a_running_build_is_adopted_and_kept_for_a_rollback(world, is_rebuilt):
    """Only a build on its own node replaces it; a completed migration then runs again."""
    await world.write(web=LOCAL, migrate=LOCAL)
    await world.deploy_without_identity()
    world.build(world.nodes[1], "app", "one")
    await world.start({1: "app"})
    world.build(world.nodes[1 if is_rebuilt else 2], "app", "two")
    await world.up()
    world.nodes[1].prune()
    assert await world.up() == ["two" if is_rebuilt else "one"] * 2
    assert [world.keeps_tasks(1, name) for name in ("web", "migrate")] == [not is_rebuilt] * 2
    assert world.read_word(world.find_record(revision=1)) == "one"
    assert world.find_record().revision == 1 + is_rebuilt
    world.build(world.nodes[1], "app", "three")
    assert (await world.up(), world.keeps_tasks(1)) == (["three"] * 2, False)


@pytest.mark.parametrize("is_rebuilt", [False, True])
@in_world
async def test_a_content_that_an_older_scheduler_has_dropped_is_restored(world, is_rebuilt):
    """It has written the service between a rollback and the next upgrade. n2's tag is stale."""
    world.build(world.nodes[2], "app", "stale")
    world.build(world.nodes[1], "app", "one")
    await world.write(web=LOCAL)
    await world.up()
    record = world.find_record()
    kept = record.local_image_names[0]
    world.nodes[2].add(kept, replace(world.nodes[1].find(kept)))
    record = replace(record, spec=replace(record.spec, image_content=""))
    await world.made.write(Put(service_key(ServiceKey("shop", "web")), encode(record)))
    await world.start({1: kept, 2: kept})
    if is_rebuilt:
        world.build(world.nodes[1], "app", "two")
    assert await world.up() == ["two" if is_rebuilt else "one"]
    assert world.keeps_tasks(1) is not is_rebuilt


# --- builds ---


@in_world
async def test_an_image_that_lies_on_a_computer_replaces_nothing(world):
    """Not after `down` either. Without Docker or without the image, nothing is built."""
    await world.write(web=BUILT)
    world.build(stale := world.laptop, "shop-web", "stale")
    world.laptop, world.checkout = Engine(), "two"
    assert await world.up() == ["two"]
    world.laptop = stale
    await world.write(web={**BUILT, "environment": ["A=b"]}, worker={"image": "shop-web:latest"})
    assert await world.up() == ["two", "two"]
    assert "keeping the deployed image of web" in world.err
    await world.down()
    assert await world.up() == ["two", "two"]
    world.laptop, world.checkout = Engine(), "three"
    assert await world.up() == ["two", "two"]
    world.has_docker = False
    assert await world.up() == ["two", "two"]
    assert len(world.built) == 1


@in_world
async def test_a_newer_build_is_deployed_and_a_cached_one_replaces_nothing(world):
    """`dray build` deploys nothing itself, and a dry run builds nothing."""
    await world.write(web=BUILT)
    assert await world.run("up", "--dry-run") == 0
    assert (world.built, "would build the image of web" in world.err) == ([], True)
    assert "--no-build" in await world.refuse("--no-build")
    await world.up()
    await world.up("--build")
    assert (world.find_record().revision, "keeping" in world.err) == (1, False)
    assert await world.run("up", "--dry-run") == 0
    assert "keeping the deployed image of web" in world.err
    world.checkout = "two"
    assert await world.run("build") == 0
    assert await world.up() == ["two"]
    world.tick()
    await world.client.revert_service("shop", "web", 1)
    assert await world.up() == ["one"]
    assert await world.up("--build") == ["two"]


@in_world
async def test_a_build_that_no_node_has_is_sent_again_or_else_built_anew(world):
    """An older image on the computer does not take its place."""
    await world.write(web=BUILT)
    world.build(stale := world.laptop, "shop-web", "stale")
    world.laptop = Engine()
    await world.up()
    world.nodes = {1: Engine(), 2: Engine()}
    assert (await world.up(), len(world.built), world.keeps_tasks(1)) == (["one"], 1, True)
    world.nodes, world.laptop, world.checkout = {1: Engine(), 2: Engine()}, stale, "two"
    assert await world.up() == ["two"]


@in_world
async def test_a_kept_image_names_the_commit_that_it_came_from(world, monkeypatch):
    """The release has a newer one, and so has a project that the image is promoted to."""
    await asyncio.to_thread((world.file.parent / ".git").mkdir)
    for digit in "ab":
        await world.write(web={**BUILT, "environment": {"A": digit}})
        commit = GitCommit(digit * 40, f"Add {digit}", has_changes=False)
        monkeypatch.setattr("dray.deploy.deployment.read_commit", lambda *_, one=commit: one)
        await world.up()
    assert "of web, from commit aaaaaaaa; to build a new one, pass --build" in world.err
    newest, first = (await world.client.list_releases("shop")).releases
    assert (newest.changes[-1], first.changes) == ("web: image from aaaaaaaa", ("web (added)",))
    await world.start({1: world.find_record().local_image_names[0]})
    (task,) = (await world.client.list_tasks("shop")).tasks
    assert task.commit == GitCommit("a" * 40, "Add a", has_changes=False)
    _, out, _ = await run_command(world.made, "history", "shop/web")
    assert ("commit bbbbbbbb" in out, out.count("image from aaaaaaaa (Add a)")) == (True, 1)

    await world.up("--images-from", "shop", project="prod")
    assert world.find_record(project="prod").code_commit == GitCommit("a" * 40)
    (promoted,) = (await world.client.list_releases("prod")).releases
    assert promoted.changes[-1] == "web: image from aaaaaaaa"

    assert await world.run("scale", "shop/web=2", "-d") == 0, world.err
    assert world.find_record().code_commit == task.commit
    world.checkout = "two"
    await world.up("--build")
    assert (world.find_record().image_commit, world.find_record().code_commit) == (None, commit)
    assert await world.run("revert", "shop/web", "2", "-d") == 0, world.err
    assert world.find_record().code_commit == task.commit


@pytest.mark.parametrize(
    ("case", "word"),
    [
        ("absent", "public"),
        ("pulled", "public"),
        ("unpublished", "one"),
        ("built", "local"),
        ("policy", "one"),
    ],
)
@in_world
async def test_a_first_build_is_skipped_only_if_the_nodes_can_pull_the_image(world, case, word):
    """The user is told once. An outage of the registry then starts no build."""
    if case != "unpublished":
        world.publish(TAG, "public")
    if case == "pulled":
        world.pull(world.laptop, TAG)
    elif case == "built":
        world.build(world.laptop, TAG, "local")
    await world.write(
        web={**BUILT, **PULLED, "pull_policy": "build" if case == "policy" else "missing"}
    )
    assert await world.up() == [word]
    assert ("the registry has the image of web" in world.err) is (word == "public")
    assert world.registry[TAG] == word
    world.registry.clear()
    assert (await world.up(), world.find_record().revision) == ([word], 1)
    assert "the registry has" not in world.err


@in_world
async def test_a_published_base_is_built_only_as_a_context_and_a_pull_updates_a_build(world):
    """The pull needs no Docker on the user's computer."""
    world.publish(TAG, "public")
    top = {"build": {"dockerfile_inline": f"FROM {TAG}"}}
    await world.write(web={**BUILT, **PULLED}, top=top)
    assert await world.up() == ["one", "public"]
    await world.write(
        web={**BUILT, **PULLED}, top={"build": {"additional_contexts": {"a": "service:web"}}}
    )
    await world.up("--build", "top")
    assert [name for name, _ in world.built] == ["shop-top", TAG, "shop-top"]
    await world.up()
    world.publish(TAG, "newer")
    assert await world.run("pull") == 0
    assert await world.up() == ["one", "newer"]


@pytest.mark.parametrize(("worker", "flags"), [("one", ()), ("old", ()), ("old", ("--build",))])
@in_world
async def test_another_spelling_follows_a_build_but_an_unchanged_up_replaces_nothing(
    world, worker, flags
):
    """Earlier releases pinned such a service by itself."""
    name, digest = TAG.removesuffix(":latest"), world.publish(TAG, worker)
    await world.write(worker=PULLED)
    await world.up()
    world.build(world.laptop, name, "one")
    world.laptop.find(name).digest = built = world.publish(name, "one")
    await world.client.apply_project(
        project_of(a_service(image=f"{name}@{built}")), is_partial=True
    )
    await world.write(web={**BUILT, "image": name}, worker=PULLED)
    assert await world.up(*flags) == ["one", "one" if flags else worker]
    assert (world.find_record("worker").spec.image_pin.digest == digest) is not bool(flags)
    assert world.keeps_tasks(1, "worker") is not bool(flags)


# --- promotion ---


@in_world
async def test_a_promotion_deploys_another_projects_images_without_a_build_or_a_registry(world):
    """They stay afterwards, like any others."""
    world.publish(TAG, "one")
    world.build(world.nodes[1], "app", "one")
    await world.write(built=BUILT, local=LOCAL, pulled=PULLED)
    await world.up()
    world.checkout = "two"
    world.publish(TAG, "two")
    world.build(world.nodes[1], "app", "two")
    assert await world.up("--build", project="staging") == ["two"] * 3
    world.build(world.nodes[1], "app", "three")
    world.registry, world.has_docker, world.fetched = {}, False, []
    assert await world.up("--images-from", "staging") == ["two"] * 3
    assert await world.up("--images-from", "staging") == await world.up() == ["two"] * 3
    assert (world.fetched, world.find_record("built").revision) == ([], 2)
    await world.write(built=BUILT, extra=BUILT)
    assert "project staging has no such service" in await world.refuse("--images-from", "staging")
    assert "no project 'absent'" in await world.refuse("--images-from", "absent")
