"""A deploy key logs in without state, outlasts changes of the cluster, and is revoked at once."""

from __future__ import annotations

import asyncio
import json
import socket
from dataclasses import replace

import pytest

import dray
from dray.access.authority import CertificateAuthority, create_csr, generate_private_key
from dray.access.token import Token
from dray.addresses import HostPort
from dray.client import Write
from dray.errors import FailedPrecondition, InvalidRequest, PermissionDenied, Unavailable
from dray.scheduler.access.certificates import reencrypt_cas
from dray.scheduler.features.credentials.core.deploy_keys import KEYS_MAX, record_use
from dray.scheduler.store.core.keys import user_key
from dray.scheduler.store.interface import Conflict, Delete
from dray.views import Role, TokenKind, User, WatchKind
from tests.contract.client.certificate_issuing import renewed, signing, trusted_alone, user
from tests.contract.client.cli_users import Person, administered
from tests.contract.client.deploy_keys import (
    CA,
    CI,
    NOW_S,
    add_key,
    log_in,
    reload_trust,
    serve_cluster,
)
from tests.contract.client.rig import DEADLINE_S, project_of
from tests.support.builders import a_service


async def test_parallel_key_logins_record_one_use_and_get_only_the_users_projects():
    """Twenty logins write the last use once, although the key's first manager is lost."""
    async with serve_cluster(2) as (made, root):
        key = await add_key(made, root)
        assert (await root.list_deploy_keys()).keys[0].used_unix_s == 0
        revision = made.first.mirror.revision
        with socket.socket() as lost:
            lost.bind(("127.0.0.1", 0))
            key = replace(key, hosts=(HostPort(*lost.getsockname()), key.hosts[1]))
            sessions = await asyncio.gather(*(log_in(key) for _ in range(20)))
        assert (await root.list_deploy_keys()).keys[0].used_unix_s >= NOW_S
        assert made.first.mirror.revision == revision + 1
        async with made.client(tls=sessions[0]) as job:
            await job.apply_project(project_of(a_service("web")))
            with pytest.raises(PermissionDenied, match="may not change the project bank"):
                await job.apply_project(project_of(a_service("web"), name="bank"))
        assert made.first.mirror.snapshot.projects["shop"].by == "ci"


async def test_a_login_needs_no_quorum(monkeypatch):
    """The last use is only informational."""

    async def fail(_txn):
        raise Unavailable("no quorum")

    async with serve_cluster() as (made, root):
        key = await add_key(made, root)
        monkeypatch.setattr(made.first.store, "commit", fail)
        async with made.client(tls=await log_in(key)) as job:
            assert (await job.list_users()).users[0].name == "ci"


async def test_revoking_a_key_ends_its_calls_streams_and_logins():
    """The user's other key still works, and a late write of the last use restores nothing."""
    async with serve_cluster(2) as (made, root):
        key, other = await add_key(made, root), await add_key(made, root)
        key_id = key.token.token_id
        async with made.client(made.schedulers[1], tls=await log_in(key)) as job:
            stream = job.watch([WatchKind.NODE])
            await anext(stream)
            before = made.first.mirror.snapshot
            write = Write(root.ids.new())
            for _ in range(2):
                await root.remove_deploy_key(key_id, write)
            with pytest.raises(PermissionDenied, match="was revoked"):
                await job.list_projects()
            async with asyncio.timeout(DEADLINE_S):
                with pytest.raises(PermissionDenied, match="was revoked"):
                    _ = [change async for change in stream]
        late = record_use(before, before.deploy_keys[key_id], NOW_S + 86_400)
        assert isinstance(await made.writer.commit(late), Conflict)
        reload_trust(made)
        with pytest.raises(PermissionDenied, match=f"{key_id}: it was revoked"):
            await log_in(key)
        assert await log_in(other)


@pytest.mark.parametrize("by_older_scheduler", [False, True])
async def test_a_new_user_does_not_inherit_the_keys_of_a_removed_one(by_older_scheduler):
    """An older scheduler deletes only the user; the next new key cleans up after it."""
    async with serve_cluster() as (made, root):
        tls = await log_in(await add_key(made, root))
        await (made.write(Delete(user_key("ci"))) if by_older_scheduler else root.remove_user("ci"))
        assert len(made.first.mirror.snapshot.deploy_keys) == by_older_scheduler
        await root.set_user(CI)
        async with made.client(tls=tls) as job:
            with pytest.raises(PermissionDenied, match="its user was removed"):
                await job.list_projects()
        assert (await root.list_deploy_keys()).keys == ()
        new = await add_key(made, root)
        assert list(made.first.mirror.snapshot.deploy_keys) == [new.token.token_id]


async def test_even_an_admins_deploy_key_cannot_create_tokens_keys_or_users():
    """Neither its certificate nor one that the key signs itself, with the admin's name."""
    async with serve_cluster() as (made, root):
        key, csr = await add_key(made, root, "root"), create_csr(generate_private_key())
        certificate = CertificateAuthority.new(NOW_S).pem
        self_signed = replace(user(key.token.derive_ca(NOW_S), "root"), ca=CA.pem)
        for tls in (await log_in(key), self_signed):
            async with made.client(tls=tls) as job:
                for call, *arguments in (
                    (job.renew_certificate, csr),
                    (job.join, csr),
                    (job.create_token, certificate, TokenKind.WORKER),
                    (job.create_deploy_key, certificate, "root"),
                    (job.set_user, User("ci", Role.ADMIN)),
                    (job.list_projects,) if tls is self_signed else (job.exchange_deploy_key, csr),
                ):
                    with pytest.raises(PermissionDenied):
                        await call(*arguments)
        with pytest.raises(InvalidRequest):
            await root.create_deploy_key(CA.pem, "ci")


async def test_a_key_outlasts_ca_rotations():
    """The retired CAs vouch for the new one as long as a key pins them, and admit nobody."""

    async def rotate(tls):
        async with made.client(tls=tls) as admin:
            await admin.replace_authority()
            await signing(made)
            tls = await renewed(admin)
        async with made.client(tls=tls) as admin:
            reply = await admin.retire_authorities(force=True)
        await trusted_alone(made)
        return tls, reply.header.warnings

    async with serve_cluster() as (made, root):
        key, tls = await add_key(made, root), user(CA, "root")
        for _ in range(2):
            tls, (warning,) = await rotate(tls)
            assert key.token.token_id in warning
            async with made.client(tls=await log_in(key)) as job:
                assert (await job.list_users()).users[0].name == "ci"
        with pytest.raises(PermissionDenied, match="no longer trusted"):
            await root.list_users()
        record = made.first.mirror.snapshot.authority
        assert len(reencrypt_cas(record, made.first.sealer).retired_cross_signatures) == 2
        async with made.client(tls=tls) as admin:
            await admin.remove_deploy_key(key.token.token_id)
        assert (await rotate(tls))[1] == ()
        assert made.first.mirror.snapshot.authority.retired_cross_signatures == ()


@pytest.mark.slow
async def test_a_login_works_with_the_maximum_of_deploy_keys_and_100_tokens():
    """A handshake names each of them, and one transaction deletes all those of a user."""
    async with serve_cluster() as (made, root):
        for number in range(KEYS_MAX // 20):
            await root.set_user(replace(CI, name=f"ci{number}"))
            keys = [await add_key(made, root, f"ci{number}") for _ in range(20)]
        for _ in range(100):
            await root.create_token(CertificateAuthority.new(NOW_S).pem, TokenKind.USER, user="ci0")
        with pytest.raises(FailedPrecondition, match="a cluster 200"):
            await add_key(made, root)
        reload_trust(made)
        assert await log_in(keys[-1])
        await root.remove_user("ci0")
        assert len(made.first.mirror.snapshot.deploy_keys) == KEYS_MAX - 20


@pytest.mark.slow
async def test_the_cli_and_library_need_only_the_deploy_key_variable(tmp_path, monkeypatch):
    """The commands that print a token or a key also print JSON."""
    admin, job = [await asyncio.to_thread(Person, tmp_path / name) for name in ("admin", "job")]

    async def read_json(person, command, **variables):
        return json.loads(await person.does(*command.split(), **variables))

    def list_users():
        monkeypatch.setattr("dray.deploy.connecting.REFRESH_INTERVAL_S", 0.05)
        monkeypatch.setattr("dray.contexts.key_login._REUSE_S", 0.0)
        with dray.connect() as client:
            first = client.client.channels._tls
            while client.client.channels._tls == first:  # an open client logs in again
                client.get_status()
            return [listed.name for listed in client.list_users().users]

    async with administered(CA, admin) as made:
        for command in ("user add ci --role viewer --format json", "token --format json create"):
            token = await read_json(admin, command)
            assert Token.parse(token["token"]).token_id == token["id"]
            assert token["command"].endswith(f"{made.first.address} --token {token['token']}")
        assert (await admin.does("token", DRAY_FORMAT="json")).startswith("DRAY-1-")
        key = await read_json(admin, "deploy-key add ci --description nightly --format json")
        identity = await read_json(job, "whoami --format json", DRAY_DEPLOY_KEY=key["key"])
        assert identity["user"] == "ci"
        monkeypatch.setenv("DRAY_DEPLOY_KEY", key["key"])
        monkeypatch.setenv("XDG_CONFIG_HOME", str(admin.home / ".config"))
        assert await asyncio.to_thread(list_users) == ["ci"]
        assert await asyncio.to_thread(lambda: list(job.home.iterdir())) == []
        row = (await admin.does("deploy-key", "ls")).splitlines()[1].split()
        assert (row[0], row[-1], "never" in row) == (key["id"], "nightly", False)
        await admin.does("deploy-key", "rm", key["id"])
        assert not made.first.mirror.snapshot.deploy_keys


async def test_removing_a_user_warns_of_the_tokens_and_deploy_keys_they_created():
    """They know these secrets, which outlive their own access."""
    async with serve_cluster(1) as (made, root):
        await add_key(made, root)
        await root.set_user(User("eve", Role.ADMIN))
        async with made.client(tls=user(CA, "eve")) as eve:
            await add_key(made, eve)
            await add_key(made, eve, "eve")
            token_ca = Token.new(CA.key.public_key()).derive_ca(NOW_S)
            token = (await eve.create_token(token_ca.pem, TokenKind.MANAGER)).token
        of_token, of_key = (await root.remove_user("eve")).header.warnings
        [key] = [key for key in (await root.list_deploy_keys()).keys if key.created_by == "eve"]
        assert f"dray token rm {token.token_id}" in of_token
        assert f"dray deploy-key rm {key.key_id}" in of_key
