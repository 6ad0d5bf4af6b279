"""The rights of a sync, its credentials, and its webhooks."""

import asyncio
import hmac
from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.errors import FailedPrecondition, PermissionDenied
from dray.model import ProjectSpec, SecretSpec
from dray.scheduler.features.sync.webhooks import WebhookServer
from dray.scheduler.store.core import keys
from dray.scheduler.store.interface import Put
from dray.views import Quota, Role, SyncCredentials, SyncSpec, SyncState, User
from tests.contract.client.rig import DEADLINE_S
from tests.contract.client.secrets_key_rotation import following, sealed_anew
from tests.contract.sync.rig import FENCE, compose, run_in_background, sync_rig
from tests.lab.ports import free_port
from tests.support.builders import a_service
from tests.support.servers.git import PASSWORD

pytestmark = pytest.mark.usefixtures("loader_in_thread")
TEAM = User("team", Role.DEPLOYER, ("shop*",))


@pytest.mark.slow
async def test_a_sync_fails_when_its_user_exceeds_quota_loses_the_project_or_is_removed(
    remote, https
):
    """Its quota, role and projects; a new user of the same name does not revive it."""
    async with sync_rig(remote) as rig:
        await rig.client.set_user(replace(TEAM, quota=Quota(replicas=2)))
        await rig.add(compose(1, deploy={"replicas": 1}), *https, user="team")
        assert rig.snapshot.users["team"].projects == TEAM.projects
        assert "quota" in (await rig.push(compose(2, deploy={"replicas": 3}))).problems[0]
        await rig.client.set_user(replace(TEAM, role=Role.TENANT))
        assert "privileged" in (await rig.push(compose(2, privileged=True))).problems[0]
        assert (await rig.push(compose(1))).state is SyncState.SYNCED
        await rig.client.set_user(replace(TEAM, projects=("other",)))
        assert "may not change" in (await rig.push(compose(2))).problems[0]
        await rig.client.remove_user("team")
        await rig.client.set_user(TEAM)
        assert "was removed" in (await rig.run(force=True)).problems[0]
        assert rig.images == {"web": "app:1"}


async def test_replacing_another_users_sync_is_refused_unless_the_user_is_given(remote, https):
    """Otherwise a tenant's repository would get the rights of the admin who replaces its sync."""
    async with sync_rig(remote) as rig:
        await rig.client.set_user(replace(TEAM, role=Role.TENANT))
        await rig.add(compose(1), *https, user="team")
        url, credentials = https
        with pytest.raises(FailedPrecondition, match="deploys as team"):
            await rig.client.set_sync("shop", SyncSpec(url), credentials, replace=True)
        assert rig.snapshot.syncs["shop"].user == "team"
        for user in ("team", "root", ""):
            await rig.client.set_sync("shop", SyncSpec(url), credentials, user=user, replace=True)
            assert (await rig.client.list_syncs("shop")).syncs[0].user == (user or "root")


async def test_an_admins_sync_cannot_use_other_projects_secrets_or_the_docker_socket(remote):
    """Nor the new value of a secret that the admin once gave to the project by hand."""
    bank = ProjectSpec("bank", (a_service(),), secrets=(SecretSpec("pw", "bank_pw", content=b"x"),))
    top = {"name": "bank", "secrets": {"pw": {"external": True, "name": "bank_pw"}}}
    async with sync_rig(remote) as rig:
        await rig.client.apply_project(bank)
        assert "bank_pw" in (await rig.add(compose(1, secrets=["pw"], top=top))).problems[0]
        assert not rig.images
        borrowed = (SecretSpec("pw", "bank_pw", external=True),)
        await rig.client.apply_project(replace(bank, name="shop", secrets=borrowed))
        assert "bank_pw" in (await rig.run()).problems[0]
        mount = "/var/run/docker.sock:/var/run/docker.sock"
        assert "all rights of root" in (await rig.push(compose(1, volumes=[mount]))).problems[0]


async def test_a_tenant_cannot_sync_other_projects_local_paths_or_private_addresses(remote, https):
    """And no local repository, other user, or private server that is not listed."""
    url, credentials = https
    async with sync_rig(remote) as rig, rig.add_user(replace(TEAM, role=Role.TENANT)) as tenant:
        await rig.client.set_sync("bank", SyncSpec(str(remote.directory), "none"))
        for call in (
            lambda: tenant.set_sync("shop", SyncSpec(str(remote.directory))),
            lambda: tenant.set_sync("shop", SyncSpec(url), user="root"),
            lambda: tenant.set_sync("bank", SyncSpec(url), replace=True),
            lambda: tenant.remove_sync("bank"),
        ):
            with pytest.raises(PermissionDenied):
                await call()
        await tenant.set_sync("shop", SyncSpec(url.replace("localhost", "127.0.0.1")), credentials)
        assert "private address" in (await rig.wait()).problems[0]
        assert [sync.project for sync in (await tenant.list_syncs()).syncs] == ["shop"]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["leadership", "user"])
async def test_losing_leadership_or_the_user_aborts_a_sync_write(remote, https, monkeypatch, lost):
    """The write compares the leader's key and the user's record."""
    fence = replace(FENCE, key=f"{keys.KEY_ROOT}fence")
    async with sync_rig(remote) as rig:
        await rig.begin_term(fence)
        await rig.client.set_user(TEAM)
        await rig.add(compose(1), *https, user="team")
        store, attempted = rig.made.first.store, asyncio.Event()
        commit = store.commit

        async def lose_then_commit(txn):
            if keys.project_key("shop") not in {operation.key for operation in txn.operations}:
                return await commit(txn)
            monkeypatch.setattr(store, "commit", commit)
            is_user = lost == "user"
            await (
                rig.client.remove_user("team") if is_user else rig.made.write(Put(fence.key, b""))
            )
            outcome = await commit(txn)
            attempted.set()
            return outcome

        monkeypatch.setattr(store, "commit", lose_then_commit)
        await rig.commit(compose(2))
        await rig.client.run_sync("shop")
        await asyncio.wait_for(attempted.wait(), DEADLINE_S)
        await rig.made.write(Put(f"{keys.KEY_ROOT}later", b""))
        assert rig.images == {"web": "app:1"}


async def test_credentials_are_stored_encrypted_and_survive_key_rotation(remote, https, tmp_path):
    """No stored value and no response has them."""
    async with sync_rig(remote) as rig, following(rig.made, tmp_path):
        assert PASSWORD not in repr(await rig.add(compose(1), *https))
        items = (await rig.made.writer.list(keys.KEY_ROOT)).items
        assert not any(PASSWORD.encode() in item.value for item in items)
        await rig.client.rotate_secrets_key()
        assert await sealed_anew(rig.client) == rig.snapshot.syncs["shop"].sealed_by
        await rig.client.retire_secrets_keys()
        assert (await rig.push(compose(2))).state is SyncState.SYNCED


async def test_a_signed_webhook_to_a_follower_starts_a_run(remote):
    """An unknown project, a sync without a secret and a wrong signature look alike."""
    secret = "s" * 16
    signature, unkeyed = (hmac.digest(key.encode(), b"{}", "sha256").hex() for key in (secret, ""))
    address = HostPort("127.0.0.1", free_port())

    async def post(header, project="shop"):
        reader, writer = await asyncio.open_connection(address.host, address.port)
        head = f"POST /sync/{project} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n{header}\r\n\r\n"
        writer.write(head.encode() + b"{}")
        response = await reader.read()
        writer.close()
        return int(response.split()[1])

    async with sync_rig(remote) as rig:
        server = WebhookServer(rig.made.schedulers[1].app)
        async with (
            run_in_background(server.listen(address)),
            run_in_background(server.store_triggers()),
        ):
            await rig.add(compose(1))
            assert await post(f"X-Gitea-Signature: {unkeyed}") == 403
            await rig.add({}, "", SyncCredentials(webhook_secret=secret))
            assert await post(f"X-Hub-Signature-256: sha256={unkeyed}") == 403
            assert await post(f"X-Gitlab-Token: {secret}", "other") == 403
            assert await post("no header") == 400
            commit = await rig.commit(compose(2))
            assert await post(f"X-Hub-Signature-256: sha256={signature}") == 202
            await rig.wait(lambda sync: sync.commit == commit)
            assert await post(f"X-Gitea-Signature: {signature}") == 202
            assert await post(f"X-Gitlab-Token: {secret}") == 202
