"""`dray up` pins tags to digests, and never to another image than the one that runs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.compose import Build, Loaded
from dray.deploy.images import published
from dray.deploy.images.docker_client import LocalImage
from dray.deploy.images.image_pins import pin_images
from dray.deploy.images.previous_images import keep_images
from dray.deploy.images.rebuilt_tags import Rebuild, find_rebuilds
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.model import ImagePin, NodeCondition, ProjectSpec, PullPolicy, ServiceSpec
from dray.views import (
    GetProjectResponse,
    ImageInfo,
    ImageQuery,
    ListTasksResponse,
    SlotState,
    TagPin,
    Task,
)
from tests.support.builders import a_service, a_slot

TAG = "example.com/app:latest"
OLD, NEW = "sha256:" + "1" * 64, "sha256:" + "2" * 64
NOW_S = 1_000_000.0
PULLED_OLD = ImageInfo(image_id="old-id", digests=(OLD,))
PULLED_NEW = ImageInfo(image_id="new-id", digests=(NEW,))
BUILT = ImageInfo(image_id="built-id")


def web(reference=TAG, pin=None, policy=PullPolicy.MISSING, refresh_s=0.0) -> ServiceSpec:
    """Return the service."""
    service = a_service(image=reference)
    container = service.task.container
    image = replace(container.image, pull_policy=policy, pull_refresh_after_s=refresh_s)
    task = replace(service.task, container=replace(container, image=image))
    return replace(service, task=task, image_pin=pin)


class MovedTagClient:
    """Two nodes, and a registry whose tag has moved from OLD to NEW."""

    def __init__(self, stored: ServiceSpec | None = None) -> None:
        self.stored = stored
        self.tag_pins = ()
        self.registry = {TAG: NEW, f"{TAG}@{OLD}": OLD, f"{TAG}@{NEW}": NEW}
        self.tagged: dict[str, ImageInfo] = {}
        self.running: dict[str, ImageInfo] = {}
        self.running_reference = TAG
        self.errors: dict[str, Exception] = {}
        self.queries: list[ImageQuery] = []
        self.warnings: list[str] = []

    async def up(self, service: ServiceSpec | None = None, pull: str = "") -> ImagePin | None:
        """Return the pin that `dray up` applies."""
        project = ProjectSpec("shop", (service or web(),))
        pinned = await pin_images(
            self,
            project,
            {},
            lambda text: self.warnings.append(f"warning: {text}"),
            pull=pull,
            clock=SimpleNamespace(unix_s=lambda: NOW_S),
        )
        return pinned.services[0].image_pin

    async def get_project(self, name: str, *, with_environment: bool) -> GetProjectResponse:
        """Return what is stored."""
        if self.stored is None:
            raise NotFound(name)
        return GetProjectResponse(spec=ProjectSpec(name, (self.stored,)))

    async def list_tag_pins(self, project: str) -> SimpleNamespace:
        """Return what pulls have stored."""
        return SimpleNamespace(pins=self.tag_pins)

    async def list_nodes(self) -> SimpleNamespace:
        """Return both nodes."""
        records = (SimpleNamespace(name=name) for name in ("n1", "n2"))
        ready = NodeCondition.READY
        return SimpleNamespace(nodes=[SimpleNamespace(record=r, condition=ready) for r in records])

    async def list_tasks(self, project, services=(), **_) -> ListTasksResponse:
        """Return a task for each running image."""
        tasks = (
            Task(
                a_slot(1),
                SlotState.RUNNING,
                node_name=node,
                image=self.running_reference,
                observed=SimpleNamespace(image_digest=image.image_id, started_unix_s=1.0),
            )
            for node, image in self.running.items()
        )
        return ListTasksResponse(tasks=tuple(tasks))

    async def inspect_images(
        self, node: str, query: ImageQuery, *, project: str
    ) -> AsyncGenerator[ImageInfo]:
        """Respond for a node."""
        self.queries.append(query)
        if node in self.errors:
            raise self.errors[node]
        for index, lookup in enumerate(query.images):
            if not query.in_registry:
                images = self.running if lookup.image_id else self.tagged
                yield replace(images.get(node, ImageInfo()), index=index)
            elif lookup.reference in self.registry:
                yield ImageInfo(index, digests=(self.registry[lookup.reference],))
            else:
                yield ImageInfo(index, problem="unauthorized")


async def test_a_new_image_is_pinned_to_the_digest_in_its_registry() -> None:
    """Also if nodes have pulled the tag earlier, or one of them fails."""
    cluster = MovedTagClient()
    assert await cluster.up() == ImagePin(NEW, NOW_S)
    cluster.tagged = {"n1": PULLED_OLD, "n2": PULLED_OLD}
    assert await cluster.up() == ImagePin(NEW, NOW_S)
    cluster.errors["n1"] = Unavailable("gone")
    assert await cluster.up() == ImagePin(NEW, NOW_S)
    assert not cluster.warnings


async def test_a_pinned_digest_is_kept_until_up_with_pull_always() -> None:
    """A repeated `up` asks no node; `--pull` changes the pin only if the tag has moved."""
    cluster = MovedTagClient(web(pin=ImagePin(OLD, 5.0)))
    assert await cluster.up() == ImagePin(OLD, 5.0)
    assert not cluster.queries
    assert await cluster.up(pull="always") == ImagePin(NEW, NOW_S)
    cluster.registry[TAG] = OLD
    assert await cluster.up(pull="always") == ImagePin(OLD, 5.0)


@pytest.mark.parametrize(
    ("policy", "refresh_s", "pull", "digest"),
    [
        (PullPolicy.ALWAYS, 0.0, "", NEW),
        (PullPolicy.ALWAYS, 0.0, "missing", OLD),
        (PullPolicy.REFRESH, 50.0, "", NEW),
        (PullPolicy.REFRESH, 500.0, "", OLD),
        (PullPolicy.NEVER, 0.0, "always", None),
    ],
)
async def test_the_pull_policy_decides_whether_a_pinned_tag_is_resolved_again(
    policy, refresh_s, pull, digest
) -> None:
    """The pin is 100 s old."""
    service = web(policy=policy, refresh_s=refresh_s)
    pin = await MovedTagClient(replace(service, image_pin=ImagePin(OLD, NOW_S - 100))).up(
        service, pull
    )
    assert (pin and pin.digest) == digest


async def test_a_scheduled_job_is_pinned_unless_every_run_pulls() -> None:
    """With `pull_policy: always` a nightly job gets the newest image without a `dray up`."""
    for policy, pin in ((PullPolicy.MISSING, ImagePin(NEW, NOW_S)), (PullPolicy.ALWAYS, None)):
        job = web(policy=policy)
        assert (
            await MovedTagClient().up(replace(job, dray=replace(job.dray, schedule="@daily")))
            == pin
        )


@pytest.mark.parametrize("policy", [PullPolicy.MISSING, PullPolicy.ALWAYS])
async def test_an_unpinned_running_service_is_pinned_to_the_digest_it_runs(policy) -> None:
    """Neither to the registry's tag nor to the node's, which have both moved."""
    cluster = MovedTagClient(web(policy=policy))
    cluster.running, cluster.tagged = {"n1": PULLED_OLD}, {"n1": PULLED_NEW}
    pin = await cluster.up(web(policy=policy))
    assert pin == ImagePin(OLD, NOW_S, is_adopted=True)
    assert web(pin=pin).keeps_tasks_of(web())
    assert not web(pin=await cluster.up(pull="always")).keeps_tasks_of(web())


async def test_a_pull_replaces_an_unpinned_service_only_if_it_runs_another_image() -> None:
    """An earlier release, or an outage of the registry, has left it without a pin."""
    cluster = MovedTagClient(web())
    cluster.tag_pins = (TagPin(TAG, ImagePin(NEW), "web"),)
    for image, is_kept in ((PULLED_NEW, True), (PULLED_OLD, False)):
        cluster.running = {"n1": image}
        assert await cluster.up() == ImagePin(NEW, is_adopted=is_kept)


async def test_tasks_of_an_older_tag_do_not_decide_the_pin() -> None:
    """After a failed update they still run, and the new tag must not get their digest."""
    cluster = MovedTagClient(web())
    cluster.running, cluster.running_reference = {"n1": PULLED_OLD}, "example.com/app:old"
    assert (await cluster.up()).digest == NEW


async def test_a_stopped_service_is_pinned_to_the_digest_on_its_nodes() -> None:
    """A database does not return as a newer version."""
    cluster = MovedTagClient(web())
    cluster.tagged = {"n2": PULLED_OLD}
    assert await cluster.up() == ImagePin(OLD, NOW_S, is_adopted=True)


async def test_replicas_with_differing_or_unknown_digests_get_a_warning_and_no_pin() -> None:
    """The warning names the way out, which replaces them."""
    cluster = MovedTagClient(web())
    cluster.running = {"n1": PULLED_OLD, "n2": PULLED_NEW}
    assert await cluster.up() is None
    assert "dray up --pull" in cluster.warnings[0]
    assert await cluster.up(pull="always") == ImagePin(NEW, NOW_S)
    cluster.errors["n1"] = Unavailable("gone")
    assert await cluster.up() is None
    assert "did not report its image" in cluster.warnings[1]


async def test_an_image_that_the_registry_refuses_is_not_pinned() -> None:
    """Not even to a digest on a node, which may be another project's private image."""
    for stored in (None, web()):
        cluster = MovedTagClient(stored)
        cluster.registry, cluster.tagged = {}, {"n1": PULLED_OLD}
        assert await cluster.up() is None
        assert await cluster.up(web(f"{TAG}@{OLD}")) is None
        (warning,) = cluster.warnings
        assert "no digest is known" in warning
        assert "unauthorized" in warning


async def test_a_failed_registry_lookup_keeps_the_pin_but_fails_pull_always() -> None:
    """`--pull` does not report success when nothing was looked up."""
    service = web(policy=PullPolicy.ALWAYS)
    cluster = MovedTagClient(replace(service, image_pin=ImagePin(OLD)))
    cluster.registry = {}
    assert await cluster.up(service) == ImagePin(OLD)
    assert "cannot check" in cluster.warnings[0]
    with pytest.raises(FailedPrecondition, match="unauthorized; nothing was changed"):
        await cluster.up(service, "always")


async def test_an_image_only_on_nodes_is_not_pinned_and_warns_if_the_nodes_differ() -> None:
    """A warning comes only if nodes differ."""
    cluster = MovedTagClient()
    cluster.tagged = {"n1": BUILT, "n2": BUILT}
    assert await cluster.up(web("app:1")) is None
    assert not any(query.in_registry for query in cluster.queries)
    assert await cluster.up(web("app:1"), "always") is None
    assert not cluster.warnings
    cluster.tagged["n2"] = ImageInfo(image_id="other-id")
    assert await cluster.up(web("app:1")) is None
    assert "no digest is known" in cluster.warnings[0]


async def test_a_locally_built_image_in_the_containerd_store_is_not_pinned() -> None:
    """It has a digest, which its registry does not know."""
    cluster, own = MovedTagClient(), "sha256:" + "3" * 64
    cluster.tagged = dict.fromkeys(("n1", "n2"), ImageInfo(image_id=own, digests=(own,)))
    assert await cluster.up() is None


@pytest.mark.parametrize("deployed", ["app", "app:latest-compose-dray-0123456789ab"])
async def test_a_rebuild_counts_only_on_the_node_of_a_task(deployed) -> None:
    """Compose would replace the container, so "unchanged" alone would mislead."""
    cluster, project = MovedTagClient(), ProjectSpec("shop", (web(deployed),))
    cluster.running, rebuilt = {"n1": BUILT}, ImageInfo(image_id="rebuilt-id")
    cluster.running_reference = deployed
    for tagged, expected in (
        ({"n1": BUILT, "n2": rebuilt}, []),
        ({"n2": rebuilt}, []),
        ({"n1": rebuilt}, ["n1"]),
    ):
        cluster.tagged = tagged
        outdated = await find_rebuilds(cluster, [web("app")], project)
        assert [item.node for item in outdated] == expected
    pinned = ProjectSpec("shop", (web("app", ImagePin(OLD, 1.0)),))
    assert not await find_rebuilds(cluster, [web("app")], pinned)
    cluster.running_reference = "app:earlier"  # as after the rollback of another tag
    assert not await find_rebuilds(cluster, [web("app")], project)


@pytest.mark.parametrize(
    ("migration", "web_image", "expected"),
    [
        ("app", BUILT, ["web", "migrate"]),
        ("app", ImageInfo(image_id=NEW), []),
        (f"app:latest-compose-dray-{'1' * 12}", ImageInfo(image_id=NEW), ["migrate"]),
        (f"app:latest-compose-dray-{'2' * 12}", ImageInfo(image_id=NEW), []),
        (f"app:latest-compose-dray-{'1' * 12}", None, ["migrate"]),
        ("app", None, []),
    ],
)
async def test_a_completed_migration_follows_the_rebuild_of_its_tag(migration, web_image, expected):
    """It has no container, and would otherwise migrate with the previous release."""
    cluster, files = MovedTagClient(), [web("app"), replace(web("app"), name="migrate")]
    project = ProjectSpec("shop", (web("app"), replace(web(migration), name="migrate")))
    cluster.running, cluster.running_reference = {"n1": web_image} if web_image else {}, "app"
    cluster.tagged = {"n1": ImageInfo(image_id=NEW)}

    async def find_own_node():
        return "n1"

    rebuilds = await find_rebuilds(cluster, files, project, find_own_node)
    assert [(item.service, item.new_id) for item in rebuilds] == [(name, NEW) for name in expected]


@pytest.mark.parametrize(("other", "expected"), [("none", NEW), ("older", ""), ("silent", "")])
async def test_a_new_build_is_named_only_if_no_node_can_have_another(other, expected):
    """A replica on such a node would make the next `up` take the older image for a rebuild."""
    cluster, built = MovedTagClient(), ImageInfo(image_id=NEW, layers=(OLD,))
    cluster.tagged, cluster.running = {"n1": built}, {"n1": built}
    cluster.load_image = AsyncMock()
    if other == "older":
        cluster.tagged["n2"] = ImageInfo(image_id=OLD)
    elif other == "silent":
        cluster.errors["n2"] = TimeoutError()
    rebuilds = [Rebuild("web", 1, "n1", "app", "", NEW)]
    (image,) = await keep_images(cluster, "shop", rebuilds, cluster.warnings.append, names_new=True)
    assert image.next_image_id == expected


@pytest.mark.parametrize(
    ("case", "is_built"),
    [
        ({}, False),
        ({"local": LocalImage(NEW, NEW)}, False),
        ({"registry": {}, "deployed": web(pin=ImagePin(OLD, 1.0))}, False),
        ({"registry": {}}, True),
        ({"local": LocalImage("built-id")}, True),
        ({"deployed": web(f"{TAG}@{OLD}")}, True),
        ({"service": {"pull_policy": "build"}}, True),
        ({"others": (Build("top", "top", {"additional_contexts": {"a": "service:web"}}),)}, True),
    ],
)
async def test_a_build_is_skipped_only_if_the_nodes_can_pull_the_published_image(
    case, is_built, monkeypatch
):
    """The user is told once, when the service gets the published image."""
    local = {TAG: case["local"]} if "local" in case else {}
    monkeypatch.setattr(published, "has_docker_command", lambda: True)
    monkeypatch.setattr(published, "inspect_local_images", lambda _: local)
    monkeypatch.setattr(published, "read_registry_credentials", lambda *_: {})
    client, build, notes = MovedTagClient(), Build("web", TAG, {}), []
    client.registry = case.get("registry", client.registry)
    config = {"services": {"web": case.get("service", {}), "top": {}}}
    loaded = Loaded(ProjectSpec("shop", (web(),)), config, (build, *case.get("others", ())))
    deployed = ProjectSpec("shop", (case["deployed"],)) if "deployed" in case else None
    output = SimpleNamespace(warn=notes.append)
    result = await published.skip_published_builds(client, output, loaded, deployed, {})
    assert (build in result.builds) is is_built
    assert bool(notes) is (not is_built and deployed is None)
