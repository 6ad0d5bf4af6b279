"""A value that `dray secrets set` has replaced does not come back with a deployment."""

from __future__ import annotations

import pytest

from dray.errors import DrayError
from dray.model import (
    ContainerSpec,
    ContentKind,
    FileMount,
    ImageOptions,
    ProjectSpec,
    SecretSpec,
    ServiceSpec,
    TaskTemplate,
)
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.core.rules.secret_history import SecretValues
from dray.scheduler.features.projects import writes
from dray.views import ChangeKind
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, with_nodes

HINT = "dray secrets set shop/password"
COMPOSE = """
name: shop
services: {web: {image: "web:1", pull_policy: never, secrets: [password]}}
secrets: {password: {file: password.txt}}
"""


async def read_password(made):
    """Return the value that nodes would get."""
    store = ProjectContentStore(made.first.environment)
    return await store.read_content("shop", ContentKind.SECRET, "password")


async def deploy(client, value, image="web:1"):
    """Deploy as a client of any release does."""
    mount = FileMount("password", "/run/secrets/password")
    web = ServiceSpec("web", TaskTemplate(ContainerSpec(ImageOptions(image), secrets=(mount,))))
    secret = SecretSpec("password", "shop_password", content=value.encode())
    return await client.apply_project(ProjectSpec("shop", (web,), secrets=(secret,)))


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A checkout with the first value."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "password.txt").write_text("hunter1")


@pytest.mark.usefixtures("checkout")
async def test_an_unchanged_checkout_keeps_the_value_that_was_set():
    """`up` and its dry run name the command that brings the old value back."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await run_command(made, "up", "-d")
        await client.set_secret("shop", "password", b"hunter2")
        await client.set_secret("shop", "password", b"hunter3")
        for flag in ("--dry-run", "-d", "-d"):
            status, out, err = await run_command(made, "up", flag)
            assert (status, HINT in err, "hunter" in out + err) == (0, True, False)
            assert await read_password(made) == b"hunter3"
        await run_command(made, "secrets", "set", "password", "--from-file", "password.txt", "-d")
        assert HINT not in (await run_command(made, "up", "-d"))[2]
        assert await read_password(made) == b"hunter1"


async def test_no_other_write_brings_an_earlier_value_back():
    """That includes the values that deployments had replaced before one was set."""
    async with cluster() as made, made.client() as client:
        await deploy(client, "first")
        await deploy(client, "second")
        await client.set_secret("shop", "password", b"set")
        for value in ("first", "second", "second\n"):
            reply = await deploy(client, value)
            assert {change.kind for change in reply.services} == {ChangeKind.UNCHANGED}
            assert HINT in " ".join(reply.header.warnings)
        secret = SecretSpec("password", "shop_password", content=b"first")
        await client.apply_project(ProjectSpec("shop", secrets=(secret,)), is_partial=True)
        await deploy(client, "first", "web:2")
        await client.revert_project("shop")
        await client.revert_service("shop", "web", to_revision=1)
        assert await read_password(made) == b"set"


async def test_a_new_value_is_deployed_and_can_be_undone_in_its_file():
    """The retired value stays retired meanwhile."""
    async with cluster() as made, made.client() as client:
        await deploy(client, "leaked")
        await client.set_secret("shop", "password", b"set")
        for value in ("new", "mistyped", "new", "set"):
            await deploy(client, value)
            await deploy(client, "leaked")
            assert await read_password(made) == value.encode()


async def test_the_value_of_a_refused_deployment_can_be_deployed_later():
    """It is in the store without having been in use."""
    async with cluster() as made, made.client() as client:
        await deploy(client, "first")
        secret = SecretSpec("password", "shop_password", content=b"second")
        with pytest.raises(DrayError):
            await client.apply_project(
                ProjectSpec("shop", secrets=(secret,)), is_partial=True, removed=["no.section"]
            )
        await deploy(client, "second")
        assert await read_password(made) == b"second"


async def test_a_value_that_an_older_scheduler_replaced_is_retired(monkeypatch):
    """It stays retired after later writes have deleted it from the store."""
    async with cluster() as made, made.client() as client:
        with monkeypatch.context() as older:
            older.setattr(
                writes, "choose_secret_values", lambda spec, *_, **__: SecretValues(spec, {}, ())
            )
            await deploy(client, "first")
            await client.set_secret("shop", "password", b"set")
        for image in ("web:2", "web:3", "web:4"):
            await deploy(client, "first", image)
            assert await read_password(made) == b"set"
