"""`dray.connect` and `client.up` do what the CLI does; `dray up` asks before it changes source."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import sys

import pytest

import dray
from dray.access.authority import CertificateAuthority
from dray.cli.app import main
from dray.errors import FailedPrecondition, InvalidRequest, ResourceExhausted, UsageError
from dray.model import GitCommit, ProjectSource, ProjectSpec
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.interface import Put
from dray.views import ChangeKind, RolloutState, WatchKind
from tests.contract.client.cli_users import DAY_S, NOW_S, Person, administered
from tests.contract.client.rig import with_nodes
from tests.contract.client.running_tasks import start_task, wait_for_revision
from tests.support.builders import a_key
from tests.support.fakes.sops import encrypt, install_fake_sops

COMPOSE = """name: shop
services:
  web:
    image: web:${TAG:-1}
    secrets: [pw]
    volumes: ["./app.conf:/etc/app.conf:ro"]
secrets: {pw: {file: pw}}
"""


@pytest.fixture
def admin(tmp_path, monkeypatch):
    """Return a user whose home directory has a project, and is this process's home."""
    person = Person(tmp_path / "admin")
    files = {"compose.yaml": COMPOSE, "pw": encrypt("x"), "app.conf": "x", "staging.env": "TAG=2"}
    for name, content in files.items():
        (person.home / name).write_text(content)
        (person.home / name).chmod(0o644)
    for name in [name for name in os.environ if name.startswith(("DRAY_", "XDG_", "COMPOSE_"))]:
        monkeypatch.delenv(name)
    for name, value in (install_fake_sops(tmp_path) | {"HOME": str(person.home)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(person.home)
    return person


@contextlib.asynccontextmanager
async def connected(admin):
    """Yield a cluster of two nodes, and a client from the current context."""
    async with administered(CertificateAuthority.new(NOW_S), admin) as made:
        await with_nodes(made, 2)
        connect = await asyncio.to_thread(getattr, dray, "connect_async")
        async with connect() as client:
            yield made, client


async def test_client_up_after_dray_up_of_the_same_file_changes_nothing(admin):
    """Nothing is written after the first deployment, although the secret is encrypted again."""

    def deploy_blocking():
        (admin.home / "pw").write_text(encrypt("x", iv="BBBB"))
        assert main(["up"], dict(os.environ)) == 0
        with dray.connect(admin.contexts.current_name()) as client:
            return client.up(admin.home / "compose.yaml")

    async with connected(admin) as (made, client):
        first, _ = await asyncio.gather(client.up(), start_task(made))
        second = await asyncio.to_thread(deploy_blocking)
    kinds = [result.services[0].kind for result in (first, second)]
    assert kinds == [ChangeKind.CREATED, ChangeKind.UNCHANGED]
    assert (second.project, second.revision) == ("shop", first.revision)


@pytest.mark.parametrize(
    ("state", "kind"),
    [(RolloutState.ROLLED_BACK, dray.DeployRolledBack), (RolloutState.PAUSED, dray.DeployFailed)],
)
async def test_up_raises_deploy_rolled_back_or_deploy_failed_when_the_rollout_fails(
    admin, state, kind
):
    """The error names the service."""
    async with connected(admin) as (made, client):
        await asyncio.gather(client.up(), start_task(made))
        update = asyncio.create_task(client.up(variables={"TAG": "2"}))
        await wait_for_revision(made, 2)
        verdict = RolloutVerdict(a_key(), state, 1, 2)
        await made.write(Put(keys.rollout_key(a_key()), encode(verdict)))
        with pytest.raises(kind, match="shop/web") as raised:
            await update
    assert (raised.type, raised.value.context) == (kind, {"project": "shop", "service": "web"})


async def test_up_raises_for_a_wrong_sops_key_unknown_service_no_capacity_or_timeout(admin):
    """Only the timeout leaves a project behind."""
    async with connected(admin) as (_, client):
        with pytest.raises(dray.InvalidCompose, match=r"compose.yaml:7:.*none of its keys"):
            await client.up(variables={"SOPS_AGE_KEY": "wrong"})
        with pytest.raises(UsageError, match="no service 'nope'"):
            await client.up(services="nope")
        await asyncio.to_thread(
            (admin.home / "large.yaml").write_text,
            "services: {web: {deploy: {resources: {reservations: {memory: 99g}}}}}",
        )
        with pytest.raises(ResourceExhausted, match="shop/web would not be placed"):
            await client.up("compose.yaml", "large.yaml", dry_run=True)
        with pytest.raises(InvalidRequest, match="the limit is 2048"):
            await client.apply_project(ProjectSpec("shop"), source=ProjectSource(("x" * 2048,)))
        with pytest.raises(InvalidRequest, match="id of a git commit"):
            await client.apply_project(
                ProjectSpec("shop"), source=ProjectSource(commit=GitCommit("main"))
            )
        assert not (await client.list_projects()).projects
        with pytest.raises(dray.DeployTimedOut, match="dray explain shop/web"):
            await client.up(timeout_s=0.05)


async def test_connect_reports_an_expired_certificate_or_unknown_context(admin, monkeypatch):
    """It reads the variables of the CLI."""
    async with connected(admin):
        await admin.change(cert_expires_unix_s=NOW_S - 1)
        with pytest.raises(FailedPrecondition, match="has expired"):
            await asyncio.to_thread(dray.connect)
        monkeypatch.setenv("DRAY_CONTEXT", "nope")
        with pytest.raises(UsageError, match="no context 'nope'"):
            await asyncio.to_thread(dray.connect)


async def test_an_open_client_renews_an_expiring_certificate_and_keeps_its_streams(
    admin, monkeypatch
):
    """A client that is already open switches to the new one, and its streams go on."""
    await asyncio.to_thread(monkeypatch.setattr, "dray.deploy.connecting.REFRESH_INTERVAL_S", 0.01)
    async with connected(admin) as (_, client):
        old = client.channels._tls
        async with contextlib.aclosing(client.watch([WatchKind.PROJECT])) as stream:
            await anext(stream)
            await admin.change(cert_expires_unix_s=NOW_S + DAY_S)
            while client.channels._tls == old:
                await client.get_status()
            await client.up(wait=False)
            while not (response := await anext(stream)).changes:
                assert not response.is_reset
    assert (await admin.saved()).cert_expires_unix_s > NOW_S + 89 * DAY_S


def run_up(*flags, answer=None):
    """Run `dray up`, on a terminal if there is an answer; return its status and messages."""
    stdin, stderr = io.StringIO(answer), io.StringIO()
    with pytest.MonkeyPatch.context() as patch:
        for name, stream in (("stdin", stdin), ("stderr", stderr)):
            stream.isatty, stream.fileno = lambda: answer is not None, lambda: 2
            patch.setattr(sys, name, stream)
        patch.setattr(os, "get_terminal_size", lambda *_: os.terminal_size((500, 50)))
        return main(["up", "-d", *flags], dict(os.environ)), stderr.getvalue()


@pytest.mark.parametrize(
    ("flags", "answer", "asks", "revision"),
    [
        ((), "\n", True, 1),
        ((), "y\n", True, 2),
        (("--yes",), "", False, 2),
        ((), None, False, 2),
    ],
)
async def test_up_asks_before_redeploying_with_a_different_env_file(
    admin, monkeypatch, flags, answer, asks, revision
):
    """After a no, not even an image is built."""
    async with connected(admin) as (_, client):
        await client.up(wait=False)
        builds = []

        def build(self, names, *_):
            builds.append(1)
            self._built.update(names)

        monkeypatch.setattr("dray.deploy.images.local_builds.LocalBuilds.build", build)
        text = COMPOSE.replace("    secrets:", "    build: .\n    secrets:")
        await asyncio.to_thread((admin.home / "compose.yaml").write_text, text)
        flags = (*flags, "--build", "--env-file", "staging.env")
        status, err = await asyncio.to_thread(run_up, *flags, answer=answer)
        assert "from compose.yaml, not from compose.yaml with staging.env" in err
        assert ("[y/N]" in err) is asks
        assert (status, builds) == ((1, []) if revision == 1 else (0, [1]))
        assert (await client.get_service("shop", "web")).service.record.revision == revision


async def test_the_recorded_env_files_follow_deployments_and_reverts(admin):
    """Other writes keep it, and changing it alone creates no service revision."""
    async with connected(admin) as (made, client):

        async def get_env_files():
            return (await client.get_project("shop")).project.source.env_files

        await asyncio.gather(client.up(), start_task(made))
        result = await client.up(env_files="staging.env", variables={"TAG": "1"})
        assert result.services[0].kind is ChangeKind.UNCHANGED
        assert any("was deployed from" in warning for warning in result.warnings)
        await client.apply_project(ProjectSpec("shop"), is_partial=True)
        assert await get_env_files() == ("staging.env",)
        await client.up(variables={"TAG": "3"}, wait=False)
        assert await get_env_files() == ()
        await client.revert_project("shop")
        assert await get_env_files() == ("staging.env",)


async def test_changes_do_not_show_decrypted_values(admin):
    """`dray up` prints them, often into the log of a pipeline."""
    files = ("compose.yaml", "more.yaml")
    more = "services: {web: {env_file: .env, command: 'run ${DSN}'}}"
    await asyncio.to_thread((admin.home / "more.yaml").write_text, more)
    async with connected(admin) as (_, client):
        for tag in "12":
            content = encrypt(f"DSN=hunter{tag}", "dotenv")
            await asyncio.to_thread((admin.home / ".env").write_text, content)
            result = await client.up(*files, variables={"TAG": tag}, wait=False)
    changes = {change.path: change.after for change in result.services[0].changes}
    assert "hunter" not in repr(result)
    assert (changes["image"], "environment.DSN" in changes) == ("web:2", True)
