"""A task gets its image although its registry refuses: from another node, or with a new login."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from dray.clock import SystemClock
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.images import imported_reference, sent_reference, spare_image_name
from dray.model import (
    AttemptState,
    Confinement,
    ContentKind,
    ContentRef,
    ImageOptions,
    ProjectParts,
    PullPolicy,
    RestartCondition,
    RestartPolicy,
)
from dray.node.agent.agent import AgentDependencies
from dray.node.agent.core.container_request import build_container_request
from dray.node.agent.tasks.contents import Content, ContentFileStore
from dray.node.agent.tasks.images import PlatformChecker, TaskImageProvider
from dray.node.features.images.feature import inspect_images
from dray.node.runtime import image_export
from dray.node.runtime.docker.pull import retry_with_node_login
from dray.node.runtime.image_export import export_image
from dray.node.runtime.interface import (
    ContainerNetwork,
    CreateResult,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
)
from dray.views import ImageInfo, ImageLookup, ImageQuery
from tests.support.clusters.node_agent import Contents, Rig, a_task, an_entry
from tests.support.fakes.engine import FakeEngine, image_digest
from tests.support.fakes.runtime import FakeRuntime
from tests.support.image_archives import stream
from tests.unit.node.agent.agent_harness import PINNED, a_work

LOGIN = b'{"username": "me", "password": "new"}'


def a_runtime(*images: str) -> FakeRuntime:
    """Return an engine whose registry has nothing."""
    return FakeRuntime(FakeEngine(SystemClock().unix_s, images=images))


async def break_off(error):
    """Yield the beginning of an archive."""
    yield b"fake"
    raise error


async def test_concurrent_tasks_share_one_peer_copy_of_a_digest_pinned_image(
    tmp_path: Path,
) -> None:
    """Tasks share the copy, and the node can pass it on."""
    source, runtime, asked = a_runtime(PINNED), a_runtime(), []

    async def peer(task_id, _, load):
        asked.append(task_id)
        await load(export_image(source, ImageLookup(PINNED)))

    images = TaskImageProvider(runtime, ContentFileStore(Contents(), tmp_path, tmp_path), peer)
    works = (a_work(), a_work(), a_work(PullPolicy.ALWAYS))
    results = await asyncio.gather(*(images.ensure_image(work, lambda _: None) for work in works))
    assert all(isinstance(result, PullResult) for result in results)
    assert len(asked) == 1
    request = build_container_request(a_work(), ContainerNetwork("none"), mounts=(), shared={})
    assert isinstance(await images.create_container(a_work(), request), CreateResult)
    assert [piece async for piece in export_image(runtime, ImageLookup(PINNED))]


@pytest.mark.parametrize("policy", [PullPolicy.MISSING, PullPolicy.NEVER])
async def test_a_tenants_task_is_refused_a_cached_image_the_registry_does_not_confirm(
    tmp_path: Path, policy
) -> None:
    """Its registry does not confirm it to the project."""
    contents = ContentFileStore(Contents(), tmp_path, tmp_path)
    images, work = TaskImageProvider(a_runtime(PINNED), contents, None), a_work(policy)
    assert isinstance(await images.ensure_image(work, lambda _: None), PullResult)
    entry = replace(work.spec_entry, confinement=Confinement(has_project_image=True))
    work = replace(work, spec_entry=entry)
    assert isinstance(await images.ensure_image(work, lambda _: None), Refused)
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert isinstance(await images.create_container(work, request), Refused)


async def test_an_image_export_times_out_on_a_hung_engine(monkeypatch) -> None:
    """The leader may not know of the hang yet, and asks the next node after this error."""
    runtime = a_runtime(PINNED)
    monkeypatch.setattr(runtime, "inspect_image", lambda _: asyncio.Event().wait())
    monkeypatch.setattr(image_export, "LOOKUP_TIMEOUT_S", 0.0)
    with pytest.raises(Unavailable, match="did not respond"):
        await anext(export_image(runtime, ImageLookup(PINNED)))


async def test_a_task_runs_with_a_peers_image_copy_if_the_registry_lacks_it(
    tmp_path: Path, monkeypatch
) -> None:
    """The agent falls back on a copy when the registry refuses."""

    async def peer(_task_id, _held_chains, load):
        await load(export_image(a_runtime(PINNED), ImageLookup(PINNED)))

    monkeypatch.setattr(
        "tests.support.clusters.node_agent.AgentDependencies",
        partial(AgentDependencies, fetch_peer_image=peer),
    )
    node = await asyncio.to_thread(Rig, tmp_path / "n", a_runtime)
    async with node.daemon():
        await node.assign(a_task(1), entries=(an_entry(image=ImageOptions(PINNED)),))
        assert (await node.reached(AttemptState.RUNNING)).attempt == 1


async def test_a_failed_layer_copy_falls_back_to_the_whole_image(tmp_path: Path) -> None:
    """The second request names no held layers."""
    built, requests = "web:dray-0123456789ab", []

    async def peer(_, held_chains, load):
        requests.append(len(held_chains))
        intact = export_image(a_runtime(built), ImageLookup(built))
        await load(stream(b"damaged") if held_chains else intact)

    contents = ContentFileStore(Contents(), tmp_path, tmp_path)
    images = TaskImageProvider(a_runtime("base:1"), contents, peer)
    work = replace(a_work(), spec_entry=an_entry(image=ImageOptions(built)))
    assert isinstance(await images.ensure_image(work, lambda _: None), PullResult)
    assert requests == [1, 0]


@pytest.mark.parametrize(
    ("error", "reason"), [(NotFound("no source"), "any lost node"), (Unavailable("lost"), "lost")]
)
async def test_a_failed_copy_of_a_built_image_is_retryable_only_if_unavailable(
    tmp_path, error, reason
) -> None:
    """Only a missing source is final."""

    async def peer(_task_id, _held_chains, load):
        await load(break_off(error))

    images = TaskImageProvider(a_runtime(), ContentFileStore(Contents(), tmp_path, tmp_path), peer)
    work = replace(a_work(), spec_entry=an_entry(image=ImageOptions("web:dray-0123456789ab")))
    refused = await images.ensure_image(work, lambda _: None)
    assert refused.message.endswith(reason)
    assert refused.retryable == isinstance(error, Unavailable)


async def test_a_built_image_present_under_another_services_name_needs_no_peer_copy(
    tmp_path: Path,
) -> None:
    """A prune may have left it only another service's name."""
    contents = ContentFileStore(Contents(), tmp_path, tmp_path)
    runtime = a_runtime("api:dray-ba9876543210", "worker:dray-0123456789ab")
    images = TaskImageProvider(runtime, contents, lambda *_: pytest.fail("it was copied"))
    work = replace(a_work(), spec_entry=an_entry(image=ImageOptions("web:dray-0123456789ab")))
    assert isinstance(await images.ensure_image(work, lambda _: None), PullResult)


async def test_an_imported_image_that_the_node_has_under_its_own_tag_needs_no_peer_copy(
    tmp_path: Path,
) -> None:
    """The name that the import has given it ends in its id."""
    contents = ContentFileStore(Contents(), tmp_path, tmp_path)
    images = TaskImageProvider(a_runtime("db:1"), contents, lambda *_: pytest.fail("it was copied"))
    image = ImageOptions(imported_reference("db:1", image_digest("db:1")))
    work = replace(a_work(), spec_entry=an_entry(image=image))
    assert isinstance(await images.ensure_image(work, lambda _: None), PullResult)


@pytest.mark.parametrize("name_after", [imported_reference, sent_reference])
async def test_an_image_that_has_lost_both_names_is_found_and_exported(name_after) -> None:
    """Otherwise a revert is refused. One query lists the engine's images once."""
    runtime = a_runtime("db:previous")
    kept = ImageLookup(name_after("db:1", image_digest("db:previous")))
    query = ImageQuery((kept, ImageLookup(name_after("db:1", image_digest("db:gone")))))
    with mock.patch.object(runtime, "list_image_layers", wraps=runtime.list_image_layers) as listed:
        infos = inspect_images(runtime, query, PlatformChecker(runtime, frozenset))
        ids = {info.index: info.image_id async for info in infos}
    assert (ids, listed.call_count) == ({0: image_digest("db:previous"), 1: ""}, 1)
    assert [piece async for piece in export_image(runtime, kept)]


@pytest.mark.parametrize("has_containerd", [False, True])
async def test_a_container_has_drays_name_where_a_prune_keeps_only_that(tmp_path, has_containerd):
    """If containerd's store kept the tag instead, the next build would delete the image."""
    image_id = image_digest("db:1")
    kept = imported_reference("db:1", image_id)
    runtime, work = a_runtime("db:1", kept), a_work(PullPolicy.MISSING, kept)
    info = ImageInfo(image_id=image_id, digests=(image_id,) if has_containerd else ())
    runtime.inspect_image = mock.AsyncMock(return_value=info)
    runtime.create = mock.AsyncMock(wraps=runtime.create)
    images = TaskImageProvider(runtime, ContentFileStore(Contents(), tmp_path, tmp_path), None)
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert isinstance(await images.create_container(work, request), CreateResult)
    assert runtime.create.call_args.args[0].spec.image.reference == (
        kept if has_containerd else "db:1"
    )


async def test_a_missing_built_image_is_reported_as_built_by_dray_up_not_as_pull_error(
    tmp_path: Path,
) -> None:
    """Docker Hub is unreachable, or denies access to a repository that does not exist."""

    class Offline(FakeRuntime):
        async def pull(self, image, **options):
            if image.pull_policy is PullPolicy.NEVER:
                return await super().pull(image, **options)
            return Refused(RefusalKind.OTHER, "dial tcp: connection refused", retryable=True)

    async def peer(_task_id, _held_chains, load):
        await load(export_image(a_runtime(), ImageLookup(PINNED)))

    runtime = Offline(FakeEngine(SystemClock().unix_s))
    images = TaskImageProvider(runtime, ContentFileStore(Contents(), tmp_path, tmp_path), peer)
    work = replace(a_work(), spec_entry=an_entry(image=ImageOptions("web:dray-0123456789ab")))
    refused = await images.ensure_image(work, lambda _: None)
    assert refused.message.startswith("web:dray-0123456789ab was built by `dray up`")
    assert refused.retryable
    imported = an_entry(image=ImageOptions("web:1-compose-dray-0123456789ab"))
    refused = await images.ensure_image(replace(work, spec_entry=imported), lambda _: None)
    assert "was imported from Compose" in refused.message


async def test_a_hanging_pull_falls_back_to_a_copy_from_a_peer(tmp_path: Path) -> None:
    """The engine would take up to two minutes to give it up."""

    class Silent(FakeRuntime):
        async def pull(self, image, **options):
            if image.pull_policy is not PullPolicy.NEVER:
                await asyncio.Event().wait()
            return await super().pull(image, **options)

    async def peer(_task_id, _held_chains, load):
        await load(export_image(a_runtime(PINNED), ImageLookup(PINNED)))

    runtime = Silent(FakeEngine(SystemClock().unix_s))
    images = TaskImageProvider(runtime, ContentFileStore(Contents(), tmp_path, tmp_path), peer, 0.0)
    assert isinstance(await images.ensure_image(a_work(), lambda _: None), PullResult)


@pytest.mark.parametrize("error", [NotFound("no source"), Unavailable("broke off")])
async def test_a_failed_peer_copy_reports_the_registrys_error(tmp_path: Path, error) -> None:
    """A copy that broke off is retried; the message has no digest of 64 digits."""

    async def peer(_task_id, _held_chains, load):
        await load(break_off(error))

    images = TaskImageProvider(a_runtime(), ContentFileStore(Contents(), tmp_path, tmp_path), peer)
    refused = await images.ensure_image(a_work(), lambda _: None)
    assert isinstance(refused, Refused)
    assert "latest@sha256:111111111111 not found" in refused.message
    assert refused.retryable == isinstance(error, Unavailable)


@pytest.mark.parametrize("condition", [RestartCondition.ANY, RestartCondition.NONE])
async def test_a_new_login_retries_a_failed_task_at_once(tmp_path: Path, condition) -> None:
    """Whether it waits or has given up; the task that runs keeps its container."""
    engine = FakeEngine(SystemClock().unix_s, images=["web:1"])
    node = await asyncio.to_thread(Rig, tmp_path / "n", lambda: FakeRuntime(engine))
    rule = RestartPolicy(condition, delay_s=3_600.0)
    entries = (an_entry(), an_entry("api", image=ImageOptions(PINNED), restart=rule))
    tasks = (a_task(1), a_task(2, "api"))
    login = ContentRef(ContentKind.REGISTRY_AUTH, "example.com")
    login = replace(login, digest=hashlib.sha256(LOGIN).digest())
    node.leader.contents["example.com"] = Content(LOGIN)
    async with node.daemon():
        await node.assign(*tasks, entries=entries)
        healthy = await node.reached(AttemptState.RUNNING)
        await node.reached(AttemptState.REJECTED, 2)
        engine.registry[PINNED] = engine.platform
        await node.assign(*tasks, entries=entries, parts=ProjectParts("shop", contents=(login,)))
        await node.reached(AttemptState.RUNNING, 2, attempt=2)
        assert node.report(1) == healthy


async def test_the_nodes_own_login_is_tried_after_the_projects() -> None:
    """It is not read while the project's works, and a broken one is named."""
    denied = Refused(RefusalKind.IMAGE_DENIED, "unauthorized")

    async def request(login):
        return "image" if login == RegistryCredentials("me", "new") else denied

    def broken(registry):
        raise FailedPrecondition(f"no helper for {registry}")

    expired, valid = RegistryCredentials("me", "old"), RegistryCredentials("me", "new")
    assert await retry_with_node_login(request, PINNED, expired, lambda _: LOGIN) == "image"
    assert await retry_with_node_login(request, PINNED, None, lambda _: b"") == denied
    assert await retry_with_node_login(request, PINNED, valid, pytest.fail) == "image"
    refused = await retry_with_node_login(request, PINNED, expired, broken)
    assert refused.message == "unauthorized; the node's login: no helper for example.com"


@pytest.mark.parametrize(
    "own_login", [None, lambda _: b"", lambda _: LOGIN], ids=["tenant", "none", "own"]
)
async def test_a_pull_that_is_refused_with_a_login_is_tried_without_one(own_login) -> None:
    """Also after the node's own; a private image keeps the first refusal, which names the cause."""
    revoked, old = Refused(RefusalKind.IMAGE_DENIED, "revoked"), RegistryCredentials("me", "old")
    hidden = Refused(RefusalKind.IMAGE_NOT_FOUND, "no such repository")
    for anonymous, expected in (("image", "image"), (hidden, revoked)):

        async def request(login, anonymous=anonymous):
            return revoked if login else anonymous

        assert await retry_with_node_login(request, PINNED, old, own_login) == expected


@pytest.mark.parametrize("policy", [PullPolicy.MISSING, PullPolicy.NEVER, PullPolicy.ALWAYS])
@pytest.mark.parametrize("owner", ["shop", "other"])
async def test_a_task_may_use_a_spare_image_copy_only_of_its_own_project(
    tmp_path: Path, policy, owner
) -> None:
    """No registry has the image, and the node that built it is lost."""

    async def no_peer(*_):
        raise NotFound("no other node has the image")

    runtime = a_runtime(spare_image_name(owner, "app"))
    images = TaskImageProvider(runtime, ContentFileStore(Contents(), tmp_path, tmp_path), no_peer)
    work = a_work(policy, "app")
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    results = (
        await images.ensure_image(work, lambda _: None),
        await images.list_declared_volumes(work),
        await images.create_container(work, request),
    )
    assert {isinstance(result, Refused) for result in results} == {owner == "other"}
