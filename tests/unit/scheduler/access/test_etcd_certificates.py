"""A manager's files for etcd follow the store; etcd starts again only to forget an authority."""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from cryptography import x509

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.ca_rotation import CaBundle, EtcdStartRecord, get_trusted_ca_ids
from dray.access.certificate_info import read_issuer_id
from dray.access.identity import Identity, IdentityKind
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import ClusterRecord
from dray.names import SchedulerId
from dray.scheduler.access import etcd_certificates
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.access.core.etcd_ca_rotation import etcd_ca_ids, managers_on_old_ca
from dray.scheduler.access.etcd_certificates import EtcdCertificateSync
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CA_KEY, CLUSTER_KEY, scheduler_key
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.interface import Put, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.tls import Tls, TlsFiles
from tests.support.builders import CLUSTER_ID, an_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore

ME = SchedulerId(an_id(1))
NOW_S = SystemClock().unix_s()
SEALER = Sealer(b"s" * KEY_BYTES, secrets.token_bytes)
OLD, NEW = (CertificateAuthority.new(NOW_S) for _ in range(2))
HOSTS = ("192.0.2.1", "127.0.0.1", "localhost")


class Hasty:
    """The real time, on which nobody waits long."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self.monotonic_s, self.unix_s = self._clock.monotonic_s, self._clock.unix_s
        self.boottime_s = self._clock.boottime_s

    async def sleep(self, _: float) -> None:
        """Let others run."""
        await self._clock.sleep(0.001)


@pytest.fixture
def files(tmp_path: Path) -> TlsFiles:
    """Return a manager's files, with the old authority; its etcd has been started."""
    found = TlsFiles(*(tmp_path / name for name in ("store.pem", "store.key", "store-ca.pem")))
    key = generate_private_key()
    identity = Identity(IdentityKind.SCHEDULER, HOSTS[0])
    found.cert.write_bytes(
        OLD.issue_certificate(key.public_key(), identity, NOW_S, valid_s=9e7, hosts=HOSTS)
    )
    found.key.write_bytes(private_key_to_pem(key))
    found.ca.write_bytes(OLD.pem)
    found.ca.with_suffix(".key").write_bytes(private_key_to_pem(OLD.key))
    EtcdStartRecord.write_for_this_process(found.ca)
    return found


@contextlib.asynccontextmanager
async def following(files: TlsFiles, shown: list[Tls], answering: list[bool]) -> AsyncIterator:
    """Lend a function that stores other authorities, and waits until the manager has followed."""
    store = MemoryStore(MemoryData(SystemClock().monotonic_s))
    entry = Put(scheduler_key(ME), encode(SchedulerRecord(ME, "192.0.2.1:7400")))
    await store.commit(Txn((), (Put(CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))), entry)))
    log = get_logger(__name__)
    mirror = StoreCache(store, clock=SystemClock(), rng=random.Random(1), log=log)

    async def show(tls: Tls) -> None:
        shown.append(tls)

    async def all_answer() -> bool:
        return answering.pop(0)

    identity = EtcdCertificateSync(files, ME, SEALER, store, show, all_answer, log)
    tasks = [asyncio.create_task(each) for each in (mirror.run(), identity.run(mirror, Hasty()))]

    async def follow(*authorities: CertificateAuthority) -> tuple[str, ...]:
        record = AuthorityRecord((), tuple(encrypt_ca(each, SEALER, NOW_S) for each in authorities))
        await store.commit(Txn((), (Put(CA_KEY, encode(record)),)))
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not mirror.revision or mirror.snapshot.authority != record:
                await asyncio.sleep(0.001)
            while not mirror.snapshot.schedulers[ME].store_signer or managers_on_old_ca(
                mirror.snapshot
            ):
                await asyncio.sleep(0.001)
        return etcd_ca_ids(record)

    try:
        yield follow
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_etcd_restarts_only_when_the_old_ca_is_retired(
    files: TlsFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then it starts again, once, as soon as all servers answer."""
    ended: list[int] = []

    def end(pid: int) -> None:
        ended.append(pid)
        EtcdStartRecord.write_for_this_process(files.ca)  # as the next one does

    monkeypatch.setattr(etcd_certificates, "_end_etcd", end)
    shown: list[Tls] = []
    answering = [False, False, True]

    async def read(path: Path) -> bytes:
        return await asyncio.to_thread(path.read_bytes)

    first = await read(files.cert)
    async with following(files, shown, answering) as follow:
        await follow(OLD)
        assert await read(files.cert) == first
        assert shown == []

        both = await follow(NEW, OLD)
        authorities, certificate = await read(files.ca), await read(files.cert)
        assert get_trusted_ca_ids(authorities) == both
        assert read_issuer_id(certificate) == both[0]
        lineage = CaBundle.from_pem(authorities, await read(files.ca.with_suffix(".key")))
        assert certificate.endswith(lineage.cross_signed_certificates)
        assert shown == [await asyncio.to_thread(files.read)]
        assert ended == []

        alone = await follow(NEW)
        assert len(ended) == 1
        assert answering == []
        assert get_trusted_ca_ids(await read(files.ca)) == alone
        started = await asyncio.to_thread(EtcdStartRecord.read, files.ca)
        assert started is not None
        assert started.trusted == alone


async def test_a_manager_that_missed_a_ca_rotation_gets_a_chain_to_the_old_ca(
    files: TlsFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was off while the authority was replaced: other servers may still trust the old one."""
    monkeypatch.setattr(
        etcd_certificates, "_end_etcd", lambda _: EtcdStartRecord.write_for_this_process(files.ca)
    )
    async with following(files, [], [True, True]) as follow:
        await follow(NEW)
        shown = await asyncio.to_thread(files.cert.read_bytes)
        own, endorsement = x509.load_pem_x509_certificates(shown)
        own.verify_directly_issued_by(endorsement)
        endorsement.verify_directly_issued_by(OLD.certificate)

        newest = CertificateAuthority.new(NOW_S)
        await follow(newest, NEW)
        shown = await asyncio.to_thread(files.cert.read_bytes)
        issuers = [each.issuer for each in x509.load_pem_x509_certificates(shown)]
        assert issuers == [each.certificate.subject for each in (newest, NEW, OLD)]
