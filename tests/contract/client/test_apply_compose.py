"""`ApplyCompose` deploys what `dray up` would, through the same checks."""

from __future__ import annotations

import asyncio

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.identity import IdentityKind
from dray.client import Write
from dray.clock import SystemClock
from dray.errors import (
    FailedPrecondition,
    InvalidCompose,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.model import ProjectSpec
from dray.scheduler.features.projects.compose import loader
from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.views import ChangeKind, ImageInfo, ProjectFile, Role, User
from tests.contract.client.commands import NEW_DIGEST, OLD_DIGEST, up
from tests.contract.client.rig import cluster, running, with_nodes
from tests.contract.client.task_callers import shown_by
from tests.support.builders import a_slot, a_task, an_id, node_id


def build_files(service="{image: web}", name="shop"):
    """Return the files of a project with one service."""
    return {"compose.yaml": f"name: {name}\nservices:\n  web: {service}\n"}


def write_files(directory, files):
    """Write files that are not world-readable, and return them as the RPC takes them."""
    for path, content in files.items():
        (directory / path).parent.mkdir(exist_ok=True)
        (directory / path).write_text(content)
        (directory / path).chmod(0o640)
    owner = directory.stat()
    return [
        ProjectFile(path, content.encode(), 0o640, owner.st_uid, owner.st_gid)
        for path, content in files.items()
    ]


@pytest.mark.slow
async def test_apply_compose_after_dray_up_changes_nothing_unless_pull_is_always(tmp_path):
    """Pins, logins and copied files stay, although the tag moves. A follower takes the calls."""
    service = "{image: 'r.test/web:${TAG}', env_file: web.env, volumes: ['./conf:/conf:ro']}"
    files = build_files(service) | {".env": "TAG=1", "web.env": "A=b", "conf/key": "k"}
    sent = await asyncio.to_thread(write_files, tmp_path, files)
    login = b'{"auth": "dTpw"}'
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 2)
        relays = made.first.relays
        relays.scripts[node_id(1)] = [ImageInfo(digests=(OLD_DIGEST,))]
        await client.apply_compose(sent, registry_credentials={"r.test": login})
        first = (await client.get_project("shop")).spec
        assert first.services[0].image_pin.digest == OLD_DIGEST
        assert [file.target for file in first.services[0].task.container.secrets] == ["/conf/key"]

        relays.scripts[node_id(1)] = [ImageInfo(digests=(NEW_DIGEST,))]
        assert await up(made, tmp_path, service) == first
        (change,) = (await client.apply_compose(files)).services
        assert (change.kind, change.revision) == (ChangeKind.UNCHANGED, 1)

        write = Write(an_id(5))
        pulled = await client.apply_compose(files, write, pull="always")
        assert pulled.services[0].kind is ChangeKind.REPLACED
        queries = [request.inspect_images for _, request in relays.opened if request.inspect_images]
        assert [query for query in queries if query.in_registry][-1].images[0].auth == login
        relays.scripts.clear()
        retried = await client.apply_compose(files, write, pull="always")
        assert retried.is_repeated
        assert (retried.project, retried.services) == ("shop", pulled.services)


@pytest.mark.slow
async def test_apply_compose_is_authorized_for_the_project_in_the_files():
    """A dry run on a follower is the case in which other writes are forwarded first."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(2, authority=authority) as made:
        await with_nodes(made, 1)
        root = shown_by(authority, IdentityKind.USER, "root")
        follower, dry_run = made.schedulers[1], Write(dry_run=True)
        async with made.client(follower, tls=root) as admin:
            await admin.set_user(User("team", Role.TENANT, ("shop",)))
        team = shown_by(authority, IdentityKind.USER, "team")  # must not predate its user
        async with made.client(follower, tls=team) as client:
            with pytest.raises(PermissionDenied, match="may not change the project bank"):
                await client.apply_compose(build_files(name="bank"), dry_run)
            plan = await client.apply_compose(build_files(name="bank"), dry_run, project="shop")
            assert [action.slot.project for action in plan.actions] == ["shop"]
            with pytest.raises(PermissionDenied, match=r"(?s)^compose.yaml:3:33: .*privileged"):
                await client.apply_compose(build_files("{image: web, privileged: true}"))
            assert not (await client.list_projects()).projects


async def test_errors_have_positions_and_the_schedulers_variables_are_unset():
    """PATH is set in the scheduler and in its worker."""
    async with cluster() as made, made.client() as client:
        with pytest.raises(InvalidCompose) as raised:
            await client.apply_compose(build_files("{image: '${PATH:?}', imagee: web}"))
        with pytest.raises(InvalidRequest, match="the limit is 2000"):
            await client.apply_compose(build_files(), profiles=["a"] * 2001)
    error = raised.value
    assert (error.context["file"], error.context["line"]) == ("compose.yaml", "3")
    assert "PATH" in error.message
    assert len(error.problems) == 2


async def test_a_compose_load_past_its_timeout_or_the_per_caller_limit_is_refused(monkeypatch):
    """One caller's full queue does not refuse another. The guard checks that no process stays."""
    monkeypatch.setattr(loader, "LOAD_TIMEOUT_S", 0.001)
    monkeypatch.setattr(loader, "LOADS_PER_CALLER_MAX", 1)
    bundles = loader.BundleLoader()
    loads = (bundles.load(ComposeBundle(()), caller, ProjectSpec) for caller in "aab")
    errors = await asyncio.gather(*loads, return_exceptions=True)
    assert list(map(type, errors)) == [ResourceExhausted, Unavailable, ResourceExhausted]


async def test_apply_compose_with_an_unpullable_image_fails_and_keeps_the_project(tmp_path):
    """A rollout could stop the running container first."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 1)
        deployed = await up(made, tmp_path, "{image: 'web:1'}")
        task = a_task(1, a_slot())
        await made.assign({1: [task]})
        made.report(running(task))
        made.lead()
        made.first.relays.scripts[node_id(1)] = [NotFound("no tag", context={"image": "web:typo"})]
        with pytest.raises(FailedPrecondition, match=r"^compose.yaml:3:16: n1 cannot pull"):
            await client.apply_compose(build_files("{image: 'web:typo'}"))
        assert (await client.get_project("shop")).spec == deployed
