"""A team deploys with the secret values that the cluster has, and sets them with one command."""

from __future__ import annotations

import asyncio
import io
import sys

import pytest

from dray.errors import InvalidRequest, NotFound
from dray.host.export.saving import Belongings, add_stored
from dray.model import ContentKind, ProjectSpec, SecretSpec, ServiceKey
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import node_key
from dray.scheduler.store.interface import Put, Txn
from dray.utils.atomic_files import write_file
from dray.views import ChangeKind, ProjectFile
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.support.builders import a_node

COMPOSE = """
name: shop
services:
  web: {image: "web:1", pull_policy: never, secrets: [password]}
  worker: {image: "worker:1", pull_policy: never}
secrets:
  password: {file: password.txt}
"""


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A checkout of the project that lacks the secret's file."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    return tmp_path


async def read_password(made):
    """Return the value that nodes would get."""
    store = ProjectContentStore(made.first.environment)
    return await store.read_content("shop", ContentKind.SECRET, "password")


async def test_up_without_the_secrets_file_keeps_the_stored_value_and_replaces_nothing(checkout):
    """Before there is a value, only a service that needs none can be deployed."""
    async with cluster() as made:
        status, _, err = await run_command(made, "up", "-d")
        assert status == 1
        assert "dray secrets set shop/password" in err
        assert (await run_command(made, "up", "-d", "worker"))[0] == 0
        await asyncio.to_thread((checkout / "password.txt").write_text, "hunter2")
        assert (await run_command(made, "up", "-d"))[0] == 0
        await asyncio.to_thread((checkout / "password.txt").unlink)
        revisions = {
            key: item.revision for key, item in made.first.mirror.snapshot.services.items()
        }
        status, _, err = await run_command(made, "up", "-d")
        assert (status, "the value in the cluster is kept" in err) == (0, True)
        snapshot = made.first.mirror.snapshot
        assert {key: item.revision for key, item in snapshot.services.items()} == revisions
        assert snapshot.projects["shop"].spec.secrets[0].stored_key == ""
        assert await read_password(made) == b"hunter2"


async def test_an_emptied_secret_is_refused_while_the_cluster_has_a_value(checkout):
    """Its old value must neither stay in use unnoticed, nor be lost."""
    await asyncio.to_thread((checkout / "password.txt").touch)
    async with cluster() as made, made.client() as client:
        for _ in range(2):
            assert (await run_command(made, "up", "-d"))[0] == 0
        await client.set_secret("shop", "password", b"hunter2")
        status, _, err = await run_command(made, "up", "-d")
        assert (status, "the file" in err and "is empty" in err) == (1, True)
        assert (await run_command(made, "up", "-d", "worker"))[0] == 0
        assert await read_password(made) == b"hunter2"


async def test_set_says_when_no_service_uses_the_secret(checkout):
    """After a typing error, a user would revoke the credential that is still in use."""
    await asyncio.to_thread((checkout / "password.txt").write_text, "hunter2")
    arguments = ("secrets", "set", "--from-file", "password.txt")
    async with cluster() as made:
        await run_command(made, "up", "-d")
        assert "those of shop use password" in (await run_command(made, *arguments, "pasword"))[2]
        assert "shpo has no services" in (await run_command(made, *arguments, "shpo/password"))[2]


async def test_up_fails_on_an_oversized_secret_file_despite_a_stored_value(checkout):
    """It may hold a new value, which must not be skipped in silence."""
    await asyncio.to_thread((checkout / "password.txt").write_bytes, b"x" * 9_000_000)
    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"old")
        assert (await run_command(made, "up", "-d"))[0] == 1


async def test_set_replaces_only_the_services_that_use_the_secret(checkout, monkeypatch):
    """It works before the first deployment, and no output has the value."""
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"hunter2\n")))
    async with cluster() as made, made.client() as client:
        status, out, err = await run_command(made, "secrets", "set", "password")
        assert (status, "hunter2" in out + err) == (0, False)
        assert (await run_command(made, "up", "-d"))[0] == 0
        assert await read_password(made) == b"hunter2"
        reply = await client.set_secret("shop", "password", b"new")
        assert [(item.service, item.kind) for item in reply.services] == [
            ("web", ChangeKind.REPLACED)
        ]
        assert await read_password(made) == b"new"
        reply = await client.set_secret("shop", "password", b"new")
        assert [item.kind for item in reply.services] == [ChangeKind.UNCHANGED]


async def test_diff_names_the_secret_that_was_set():
    """A restart is shown only where there was one, and no value ever."""

    async def list_paths(*revisions):
        return [c.path for c in (await client.diff_revisions("shop", "web", *revisions)).changes]

    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"hunter2")
        await client.apply_compose({"compose.yaml": COMPOSE})
        await client.set_secret("shop", "password", b"hunter3")
        _, out, _ = await run_command(made, "diff", "shop/web", "--show-values")
        assert ("secrets.password" in out, "restart" in out, "hunter" in out) == (
            True,
            False,
            False,
        )
        await client.apply_compose({"compose.yaml": COMPOSE}, force_replace=True)
        assert await list_paths() == ["x-dray restart"]
        assert await list_paths(1, 3) == ["secrets.password.content", "x-dray restart"]
        assert await list_paths(2, 1) == ["secrets.password.content"]


async def test_a_secret_that_no_file_declares_yet_survives_a_deployment(checkout):
    """It stays until it is removed by name, which is refused while a service uses it."""
    async with cluster() as made, made.client() as client:
        for key in ("password", "next"):
            await client.set_secret("shop", key, b"value")
        assert (await run_command(made, "up", "-d"))[0] == 0
        assert (await run_command(made, "secrets", "rm", "password"))[0] == 1
        assert (await run_command(made, "secrets", "rm", "next"))[0] == 0
        assert [secret.key for secret in (await client.get_project("shop")).spec.secrets] == [
            "password"
        ]


async def test_apply_compose_without_the_secrets_file_keeps_the_stored_value():
    """A git sync loads its files in the same way."""
    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"hunter2")
        await client.apply_compose({"compose.yaml": COMPOSE})
        assert await read_password(made) == b"hunter2"


async def test_another_projects_shared_secret_cannot_be_copied_through_stored_key():
    """The copy would outlive the owner's consent."""
    async with cluster() as made, made.client() as client:
        await client.set_secret("bank", "key", b"value")
        shared = SecretSpec("key", "bank_key", external=True)
        await client.apply_project(ProjectSpec("shop", secrets=(shared,)))
        copy = SecretSpec("copy", "shop_copy", stored_key="key")
        with pytest.raises(NotFound):
            await client.apply_project(ProjectSpec("shop", secrets=(shared, copy)))


async def test_an_empty_value_is_refused_by_the_scheduler():
    """It would replace the only copy of the value."""
    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"hunter2")
        with pytest.raises(InvalidRequest, match="empty"):
            await client.set_secret("shop", "password", b"")
        assert await read_password(made) == b"hunter2"


async def test_up_keeps_the_value_of_a_secret_that_only_an_inactive_profile_uses(checkout):
    """It leaves the project only when the file no longer declares it."""
    file = checkout / "compose.yaml"
    async with cluster() as made, made.client() as client:
        secret = SecretSpec("password", "shop_password", content=b"hunter2")
        await client.apply_project(ProjectSpec("shop", secrets=(secret,)))
        text = COMPOSE.replace("[password]", "[password], profiles: [tools]")
        await asyncio.to_thread(file.write_text, text)
        assert (await run_command(made, "up", "-d"))[0] == 0
        assert await read_password(made) == b"hunter2"
        await client.apply_compose({"compose.yaml": text})
        assert await read_password(made) == b"hunter2"
        await client.apply_compose({"compose.yaml": "{name: shop, services: {a: {image: a}}}"})
        assert await read_password(made) is None


async def test_the_certificate_of_a_route_cannot_be_removed():
    """The route would lose it, although no container mounts it."""
    route = "x-dray: {ingress: [{host: a.example.com, port: 80, certificate: password}]}"
    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"hunter2")
        await client.apply_compose({"compose.yaml": COMPOSE.replace("secrets: [password]", route)})
        status, _, err = await run_command(made, "secrets", "rm", "shop/password")
        assert (status, "in use by service web" in err) == (1, True)


async def test_run_without_the_secrets_file_mounts_the_stored_value(checkout, monkeypatch):
    """The run of a deployed service gets a copy; the original stays."""

    async def skip_run(*_, **__):
        return 0

    monkeypatch.setattr("dray.cli.workflows.run.session.execute_run", skip_run)
    async with cluster() as made, made.client() as client:
        await client.set_secret("shop", "password", b"hunter2")
        for command in (("run", "-d", "web"), ("up", "-d"), ("run", "-d", "web")):
            assert (await run_command(made, *command))[0] == 0
        store = ProjectContentStore(made.first.environment)
        copy = await store.read_content("shop", ContentKind.SECRET, "password.dray-run")
        assert (copy, await read_password(made)) == (b"hunter2", b"hunter2")


@pytest.mark.slow
async def test_an_empty_variable_does_not_replace_a_stored_value():
    """A pipeline gets one for each secret that its repository lacks."""
    files = {"compose.yaml": COMPOSE.replace("file: password.txt", "environment: PASSWORD")}
    async with cluster() as made, made.client() as client:
        for value in ("", "hunter2"):
            await client.apply_compose(files, variables={"PASSWORD": value})
            assert await read_password(made) == value.encode()
        with pytest.raises(InvalidRequest, match="the variable PASSWORD is empty"):
            await client.apply_compose(files, variables={"PASSWORD": ""})
        assert await read_password(made) == b"hunter2"


def get_mode(made):
    """Return the mode with which the service mounts its secret."""
    web = made.first.mirror.snapshot.services[ServiceKey("shop", "web")]
    return web.spec.task.container.secrets[0].mode


@pytest.mark.slow
async def test_a_private_file_stays_private_through_every_later_deployment(checkout):
    """Neither a checkout without the file, nor files as git has them, nor a new value opens it."""
    await asyncio.to_thread(write_file, checkout / "password.txt", b"hunter2", 0o600)
    async with cluster() as made, made.client() as client:
        assert (await run_command(made, "up", "-d"))[0] == 0
        assert get_mode(made) == 0o400
        await asyncio.to_thread((checkout / "password.txt").unlink)
        assert (await run_command(made, "up", "-d"))[0] == 0
        files = [
            ProjectFile("compose.yaml", COMPOSE.encode()),
            ProjectFile("password.txt", b"hunter3", 0o444, 0, 0),
        ]
        await client.apply_compose(files)
        await client.set_secret("shop", "password", b"hunter4")
        assert (get_mode(made), await read_password(made)) == (0o400, b"hunter4")


async def test_a_leaving_manager_reads_other_hosts_secrets_only_if_it_is_the_last(checkout):
    """They are deleted with it. Each is read as its service mounts it."""
    await asyncio.to_thread(write_file, checkout / "password.txt", b"hunter2", 0o600)
    async with cluster() as made, made.client() as client:
        assert (await run_command(made, "up", "-d"))[0] == 0
        await client.set_secret("shop", "spare", b"unused")
        environment, manager = made.first.environment, a_node(1, is_manager=True)
        await environment.store.commit(Txn((), (Put(node_key(manager.node_id), encode(manager)),)))

        async def read(leaving_id, *projects):
            found = Belongings(set(projects))
            await add_stored(found, environment.store, environment.sealer, leaving_id, (0, 0))
            return {name: (file.content, file.mode) for name, file in found.secrets.items()}

        expected = {"shop/web@password": (b"hunter2", 0o400), "shop/@spare": (b"unused", 0o444)}
        assert await read(manager.node_id) == await read("other", "shop") == expected
        assert await read("other") == {}
        await client.remove_project("shop")
        assert (await read(manager.node_id))["shop/@password"] == (b"hunter2", 0o444)
