"""A secret outlives its project and its declaration, until a command removes it."""

from __future__ import annotations

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.identity import IdentityKind
from dray.client import Write
from dray.clock import SystemClock
from dray.errors import NotFound, RevisionConflict
from dray.model import ContentKind, ProjectSource, ProjectSpec, SecretSpec
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.store.core.keys import KeyKind, parse_key, prefix_of, project_key
from dray.scheduler.store.interface import Delete, Txn
from dray.views import Role, User
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.contract.client.task_callers import shown_by

COMPOSE = """
name: shop
services:
  web: {image: "web:1", pull_policy: never, secrets: [password]}
secrets:
  password: {file: absent.txt}
"""


async def read_password(made):
    """Return the value that nodes would get."""
    store = ProjectContentStore(made.first.environment)
    return await store.read_content("shop", ContentKind.SECRET, "password")


def declare(content=b"", **fields):
    """Return a project with only the secret."""
    return ProjectSpec(
        "shop", secrets=(SecretSpec("password", "shop_password", content=content, **fields),)
    )


def clone_of(*remotes):
    """Return the source of a checkout."""
    return ProjectSource(("compose.yaml",), git_remotes=remotes)


async def remove(made, client, **options):
    """Remove the project, and delete its keys as the leader of any version does."""
    await client.remove_project("shop", **options)
    mirror, prefix = made.first.mirror, prefix_of(KeyKind.CONTENT, "shop")
    keys = [key for key in mirror.snapshot.contents if key.startswith(prefix)]
    deletes = tuple(map(Delete, (*keys, project_key("shop"))))
    outcome = await made.first.environment.store.commit(Txn((), deletes))
    await mirror.wait_revision(outcome.revision)


async def list_kept(client):
    """Return the projects and keys of the kept secrets."""
    return [(s.project, s.key) for s in (await client.list_secrets()).secrets if s.is_kept]


@pytest.mark.parametrize("remove_volumes", [False, True])
async def test_the_value_and_its_retired_ones_outlive_the_project(remove_volumes):
    """An outdated file does not bring the revoked value back, and no copy is left over."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(declare(b"revoked"))
        await client.set_secret("shop", "password", b"current")
        for _ in range(2):
            await remove(made, client, remove_volumes=remove_volumes)
            assert await list_kept(client) == [("shop", "password")]
            reply = await client.apply_project(declare(b"revoked"))
            assert "an old value" in " ".join(reply.header.warnings)
            assert await read_password(made) == b"current"
            assert len(made.first.mirror.snapshot.contents) == 1


async def test_a_secret_outlives_its_declaration():
    """A later file gets it back without having the value."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(declare(b"value"))
        await client.apply_project(ProjectSpec("shop"))
        assert (await read_password(made), await list_kept(client)) == (
            None,
            [("shop", "password")],
        )
        await client.apply_project(declare(stored_key="password"))
        assert (await read_password(made), await list_kept(client)) == (b"value", [])


async def test_a_copy_is_a_content_of_no_project():
    """So every version re-encrypts it and backs it up, and none prunes it."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(declare(b"value"))
        await remove(made, client)
        (key,) = map(parse_key, made.first.mirror.snapshot.contents)
        assert (key.kind, key.parts[:3]) == (KeyKind.CONTENT, ("shop::", "secret", "password"))


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A checkout of the project that lacks the secret's file."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(COMPOSE)


@pytest.mark.usefixtures("checkout")
async def test_up_without_the_file_gets_a_kept_value_until_it_is_removed():
    """It can be removed while the project's tasks are still stopping."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(declare(b"hunter2"))
        await remove(made, client)
        assert (await run_command(made, "up", "-d"))[0] == 0
        assert await read_password(made) == b"hunter2"
        assert (await run_command(made, "down", "-d"))[0] == 0
        assert await list_kept(client) == [("shop", "password")]
        assert (await run_command(made, "secrets", "rm", "shop/password"))[0] == 0
        assert await list_kept(client) == []


async def test_a_kept_secret_is_listed_and_removed_without_its_project():
    """Nothing of it stays in the store."""
    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"value")
        await remove(made, client)
        assert "(kept, not deployed)" in (await run_command(made, "secrets", "ls", "-p", "shop"))[1]
        assert (await run_command(made, "secrets", "rm", "shop/password"))[0] == 0
        assert not made.first.mirror.snapshot.contents
        assert (await run_command(made, "secrets", "rm", "shop/password"))[0] != 0


async def test_a_secret_that_is_removed_by_name_is_not_kept():
    """Also after a removal of its project was refused."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(declare(b"value"))
        with pytest.raises(RevisionConflict):
            await client.remove_project("shop", Write(if_revision=1))
        assert (await run_command(made, "secrets", "rm", "shop/password"))[0] == 0
        assert await list_kept(client) == []


async def test_another_repository_neither_gets_nor_overwrites_a_kept_secret():
    """A fork gets it."""
    ours, theirs = clone_of("git.example.com/shop"), clone_of("git.example.com/wiki")
    async with cluster() as made, made.client() as client:
        await client.apply_project(declare(b"ours"), source=ours)
        await remove(made, client)
        with pytest.raises(NotFound):
            await client.apply_project(declare(stored_key="password"), source=theirs)
        reply = await client.apply_project(declare(b"theirs"), source=theirs)
        assert "another git repository" in " ".join(reply.header.warnings)
        await remove(made, client)
        fork = clone_of("git.example.com/ann/shop", "git.example.com/shop")
        await client.apply_project(declare(stored_key="password"), source=fork)
        assert (await read_password(made), await list_kept(client)) == (
            b"ours",
            [("shop", "password")],
        )


async def test_a_tenant_gets_only_what_was_kept_while_the_project_was_its_own():
    """A later tenant can neither list, use nor remove it."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(authority=authority) as made:

        def log_in(name):
            return made.client(made.first, tls=shown_by(authority, IdentityKind.USER, name))

        async with log_in("root") as root:
            await root.set_user(User("early", Role.TENANT, ("shop",)))
            await root.set_secret("shop", "password", b"value")
            await remove(made, root)
            await root.set_user(User("late", Role.TENANT, ("shop",)))
        async with log_in("late") as late:
            assert await list_kept(late) == []
            with pytest.raises(NotFound):
                await late.apply_project(declare(stored_key="password"))
            with pytest.raises(NotFound):
                await late.remove_kept_secret("shop", "password")
        async with log_in("early") as early:
            assert await list_kept(early) == [("shop", "password")]
            await early.apply_project(declare(stored_key="password"))
        assert await read_password(made) == b"value"
