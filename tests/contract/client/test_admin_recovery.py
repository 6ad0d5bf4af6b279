"""Root on a manager gets an admin's login, and contexts keep working when managers change."""

from __future__ import annotations

import asyncio

import pytest
from structlog.testing import capture_logs

from dray.access.authority import CertificateAuthority
from dray.cli.workflows.access.saved_context import save_login_context
from dray.client.joining import join_with_token
from dray.contexts.connection import open_connection
from dray.contexts.renewal import renew_context_certificate
from dray.contexts.settings import ConnectionSettings
from dray.contexts.store import ContextStore, config_directory
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.access.core.admin_recovery import list_recovery_events
from dray.scheduler.setup.admin_recovery import store_recovery_token
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import event_puts
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord
from dray.scheduler.store.interface import Delete, Put
from dray.views import Role, User
from tests.contract.client.certificate_issuing import NOW_S, user
from tests.contract.client.rig import cluster
from tests.support.builders import CLUSTER_ID

CA = CertificateAuthority.new(NOW_S)


async def recover(made):
    """Recover access, and return the name that can now add an admin."""
    now_unix_s = made.clock.unix_s()
    token = await store_recovery_token(
        made.writer, admin="root", manager="m2", now_unix_s=now_unix_s
    )
    await made.first.mirror.wait_revision((await made.writer.get(keys.CA_KEY)).revision)
    snapshot = made.first.mirror.snapshot
    made.first.certificates.apply_changes(snapshot.authority, snapshot.tokens)
    login = await join_with_token(made.first.address, token.text)
    async with made.client(tls=login.tls) as client:
        await client.set_user(User("ann", Role.ADMIN))
    return login.reply.name


@pytest.mark.parametrize(
    "change",
    [
        Delete(keys.user_key("root")),
        Put(keys.user_key("root"), encode(User("root", Role.VIEWER))),
        Put(keys.user_key("root"), b"\xff"),
    ],
    ids=["removed", "demoted", "damaged"],
)
async def test_recovery_uses_a_separate_user_instead_of_reinstating_a_former_admin(change):
    """Whoever has that user's certificate would be an admin again."""
    async with cluster(authority=CA) as made:
        await made.write(change)
        before = made.first.mirror.snapshot.users.get("root")
        assert [await recover(made), await recover(made)] == ["recovered-admin"] * 2
        assert made.first.mirror.snapshot.users.get("root") == before


async def test_admin_recovery_after_a_ca_change_without_a_leader_records_one_event():
    """Also if a leader is elected only afterwards."""
    with capture_logs() as logged:
        async with cluster(authority=CA, leads=False) as made:
            cas = (encrypt_ca(CertificateAuthority.new(NOW_S), made.first.sealer, 0.0),)
            await made.write(Put(keys.CA_KEY, encode(AuthorityRecord(cas, cas))))
            before = made.first.mirror.snapshot
            assert await recover(made) == "root"
            after = made.first.mirror.snapshot
            (event,) = list_recovery_events(before, after)
            assert (event.reason, event.by) == ("admin recovered", "root on m2")
            assert list(list_recovery_events(None, after)) == [event]
            await made.write(*event_puts({}, [event], now_unix_s=NOW_S, events_max=100))
            for previous in (None, after):
                assert list(list_recovery_events(previous, made.first.mirror.snapshot)) == []
    (line,) = [line for line in logged if line["event"] == "admin recovered"]
    assert (line["account"], line["by"], line["log_level"]) == ("root", "root on m2", "warning")


async def test_a_context_gains_new_managers_and_drops_removed_ones(tmp_path):
    """Any call adds a new manager, and the daily renewal drops a removed one."""
    environment = {"HOME": str(tmp_path)}
    contexts = ContextStore(config_directory(environment))
    async with cluster(2, authority=CA) as made:
        first, second = made.schedulers
        tls = user(CA, "root")
        saved = await asyncio.to_thread(
            save_login_context,
            contexts,
            [first.address],
            tls,
            user="root",
            known=None,
            cluster_id=CLUSTER_ID,
        )
        for scheduler in made.schedulers:
            record = SchedulerRecord(scheduler.scheduler_id, str(scheduler.address))
            await made.write(Put(keys.scheduler_key(scheduler.scheduler_id), encode(record)))
        settings = ConnectionSettings(
            hosts=saved.hosts,
            context=saved,
            tls_cert=saved.cert_path,
            tls_key=saved.key_path,
            tls_ca=saved.ca_path,
            environment=tuple(environment.items()),
        )
        async with open_connection(settings) as client:
            await client.list_nodes()
        saved = await asyncio.to_thread(contexts.read, saved.name)
        assert saved.hosts == (first.address, second.address)
        await made.write(Delete(keys.scheduler_key(second.scheduler_id)))
        async with made.client(tls=tls) as client:
            saved = await renew_context_certificate(client, saved, contexts)
        assert saved.hosts == (first.address,)
