"""The key of the secrets is replaced with everything running."""

from __future__ import annotations

import asyncio
import secrets

import pytest

from dray.access.authority import CertificateAuthority
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition
from dray.model import ProjectSpec, SecretSpec
from dray.names import SchedulerId
from dray.scheduler.access.certificates import decrypt_ca
from dray.scheduler.access.secrets_keys import SecretsKeySync
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from tests.contract.client.certificate_issuing import user
from tests.contract.client.rig import DEADLINE_S, cluster
from tests.contract.client.secrets_key_rotation import following, sealed_anew
from tests.support.builders import a_service, an_id

FIRST = b"s" * KEY_BYTES  # of `ApiScheduler`
PROJECTS = 5


@pytest.fixture(name="authority", scope="module")
def _authority():
    return CertificateAuthority.new(SystemClock().unix_s())


async def secrets_of(made, sealer):
    """Return all secrets in the store, opened."""
    found = (await made.writer.list(keys.prefix_of(keys.KeyKind.CONTENT))).items
    return {sealer.unseal(decode_as(item, ContentRecord)).content for item in found}


async def test_a_key_rotation_reencrypts_all_secrets(authority, tmp_path):
    """Secrets are stored and read all the time; the old key opens nothing in the end."""
    async with cluster(2, authority=authority) as made, following(made, tmp_path) as files:
        made.lead()
        wanted = {f"secret {number}".encode() for number in range(PROJECTS)}
        async with made.client(made.schedulers[1], tls=user(authority, "root")) as client:

            async def apply(numbers):
                for number in numbers:
                    name = f"shop{number}"
                    token = SecretSpec("token", name, content=f"secret {number}".encode())
                    await client.apply_project(ProjectSpec(name, (a_service(),), secrets=(token,)))

            await apply(range(2))
            await client.rotate_secrets_key()
            await apply(range(2, 4))
            new = await sealed_anew(client)
            await apply(range(4, PROJECTS))
            for each in made.schedulers:
                assert each.sealer.active_key_number == new
                assert await secrets_of(made, each.sealer) == wanted
            away = SecretsKeySync(
                late := Sealer(FIRST, secrets.token_bytes),
                tmp_path / "away",
                SchedulerId(an_id(99)),
                made.writer,
                get_logger("keys"),
            )
            await away.load_from_store()
            assert await secrets_of(made, late) == wanted
            assert len((await client.retire_secrets_keys()).keys) == 1
            async with asyncio.timeout(DEADLINE_S):
                for each, path in files.items():
                    while len(each.sealer.keys) > KEY_BYTES:
                        await asyncio.sleep(0.01)
                    while await asyncio.to_thread(path.read_bytes) != each.sealer.keys:
                        await asyncio.sleep(0.01)
        assert await secrets_of(made, made.first.sealer) == wanted
        record = made.first.mirror.snapshot.authority
        assert record is not None
        assert decrypt_ca(record.cluster[0], made.first.sealer).pem == authority.pem
        old = Sealer(FIRST)
        with pytest.raises(FailedPrecondition):
            await secrets_of(made, old)
        with pytest.raises(FailedPrecondition):
            decrypt_ca(record.store[0], old)
