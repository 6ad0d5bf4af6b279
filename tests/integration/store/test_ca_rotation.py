"""The authority of etcd's servers is replaced while three of them take writes all the time."""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
import socket
import ssl
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.ca_rotation import EtcdStartRecord
from dray.addresses import parse_service_url
from dray.clock import SystemClock
from dray.cluster.ports import PEER_PORT, STORE_PORT
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.model import ClusterRecord
from dray.names import RequestId, SchedulerId
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.access.core.etcd_ca_rotation import etcd_ca_ids, managers_on_old_ca
from dray.scheduler.access.etcd_certificates import EtcdCertificateSync
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.features.credentials.core import rotation
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CA_KEY, CLUSTER_KEY, scheduler_key
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.etcd.member_sync import are_all_members_healthy
from dray.scheduler.store.interface import Committed, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.tls import Tls
from tests.integration.store.etcd_cluster import found, join, write
from tests.integration.store.etcd_host import NOW_S, StoreMachine, machines
from tests.lab.wait import wait_for
from tests.support.builders import CLUSTER_ID, an_id

CLOCK = SystemClock()
LOG = get_logger(__name__)
SEALER = Sealer(b"s" * KEY_BYTES, secrets.token_bytes)
LEASE_S = 120
START_AGAIN_S = 0.5
WRITES = 20


@pytest.fixture
def three(tmp_path: Path) -> Iterator[list[StoreMachine]]:
    """Lend three machines whose etcd runs as one cluster, each started as a daemon."""
    with machines(tmp_path, 3) as lent:
        first, *others = lent
        found(first)
        for machine in others:
            join(first, machine)
        for machine in lent:
            machine.kill()
        for machine in lent:
            machine.start(as_daemon=True)
        for machine in lent:
            wait_for(partial(write, machine, "/up"), f"{machine.name} takes writes")
        yield lent


async def store_of(machine: StoreMachine, lent: list[StoreMachine]) -> EtcdStore:
    """Return a client that asks a machine's own server before the others."""
    tls = await asyncio.to_thread(machine.layout.etcd_tls_files.read)
    urls = [machine.url, *(each.url for each in lent if each is not machine)]
    return EtcdStore([parse_service_url(url).address for url in urls], tls)


async def keep_running(lent: list[StoreMachine], ended: list[str]) -> None:
    """Start a server again that has ended, as systemd does; no two may be away at once."""
    while True:
        for machine in lent:
            if not machine.is_running:
                ended.append(machine.name)
                assert sum(not each.is_running for each in lent) == 1
                await asyncio.sleep(START_AGAIN_S)
                await asyncio.to_thread(machine.start, as_daemon=True)
        await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def manager(
    machine: StoreMachine, lent: list[StoreMachine], number: int, other: EtcdStore
) -> AsyncIterator[tuple[EtcdStore, StoreCache]]:
    """Run the part of a scheduler that keeps a machine's files for etcd; it has another client."""
    store = await store_of(machine, lent)
    mirror = StoreCache(store, clock=CLOCK, rng=random.Random(number), log=LOG)
    own = SchedulerId(an_id(number))
    entry = Put(
        scheduler_key(own),
        encode(SchedulerRecord(own, f"{machine.address}:7400")),
        await store.grant_lease(LEASE_S),
    )
    await store.commit(Txn((), (entry,)))
    files = machine.layout.etcd_tls_files

    async def can_spare_one() -> bool:
        return await are_all_members_healthy(store, await asyncio.to_thread(files.read))

    async def show(tls: Tls) -> None:
        await store.set_tls(tls)
        await other.set_tls(tls)

    identity = EtcdCertificateSync(files, own, SEALER, store, show, can_spare_one, LOG)
    tasks = [asyncio.create_task(each) for each in (mirror.run(), identity.run(mirror, CLOCK))]
    try:
        yield store, mirror
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await store.close()


async def snapshot_when(mirror: StoreCache, is_so) -> Snapshot:
    """Wait until what is stored is as it should be, and return it."""
    while True:
        with contextlib.suppress(Unavailable):
            if is_so(mirror.snapshot):
                return mirror.snapshot
        await asyncio.sleep(0.05)


def accepts(machine: StoreMachine, port: int, shown: Path, trusted: Path) -> bool:
    """Return whether a server talks to whoever shows a certificate."""
    context = ssl.create_default_context(cafile=str(trusted))
    context.load_cert_chain(shown)
    # With TLS 1.3 a client hears of a refusal only when it reads.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    try:
        with (
            socket.create_connection((machine.address, port)) as plain,
            context.wrap_socket(plain, server_hostname=machine.address),
        ):
            return True
    except ssl.SSLError, ConnectionError:
        return False


class Writer:
    """Writes all the time through all servers."""

    def __init__(self, store: EtcdStore) -> None:
        self.written = 0
        self._task = asyncio.create_task(self._write(store))

    async def _write(self, store: EtcdStore) -> None:
        while True:
            put = Put("/written", str(self.written).encode())
            assert isinstance(await store.commit(Txn((), (put,), is_safe_to_retry=True)), Committed)
            self.written += 1
            await asyncio.sleep(0.01)

    async def more(self) -> None:
        """Wait for some more writes; fail if one has failed."""
        wanted = self.written + WRITES
        while self.written < wanted:
            assert not self._task.done(), self._task.exception()
            await asyncio.sleep(0.01)

    async def end(self) -> None:
        """Write no more."""
        self._task.cancel()
        await asyncio.wait([self._task])


def check_trust(machine: StoreMachine, wanted: tuple[str, ...], stranger: Path) -> None:
    """Fail unless a machine's etcd takes its own certificate, and not one of the old authority."""
    files = machine.layout.etcd_tls_files
    started = EtcdStartRecord.read(files.ca)
    assert started is not None
    assert started.trusted == wanted
    own = machine.layout.root / "own.pem"
    own.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    for port in (STORE_PORT, PEER_PORT):
        assert accepts(machine, port, own, files.ca)
        assert not accepts(machine, port, stranger, files.ca)


@pytest.fixture
def old(three: list[StoreMachine], tmp_path: Path) -> tuple[CertificateAuthority, Path]:
    """Return the first authority, and what a manager shows that was removed under it."""
    layout = three[0].layout
    files = layout.etcd_tls_files
    stranger = tmp_path / "stranger.pem"
    stranger.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    key = layout.etcd_ca_key_file.read_bytes()
    return CertificateAuthority.from_pem(files.ca.read_bytes(), key), stranger


@pytest.mark.timeout(300)
@pytest.mark.parametrize("late", ["", "n2"], ids=["all", "one late"])
async def test_writes_continue_during_a_ca_rotation(
    three: list[StoreMachine], old: tuple[CertificateAuthority, Path], late: str
) -> None:
    """First no server starts again; then one after the other does, and forgets the old one.

    They wait for a manager whose scheduler was off all the time.
    """
    authority, stranger = old
    ended: list[str] = []
    async with contextlib.AsyncExitStack() as stack:
        writes = await store_of(three[0], three)
        stack.push_async_callback(writes.close)
        signing = (
            encrypt_ca(each, SEALER, NOW_S) for each in (CertificateAuthority.new(NOW_S), authority)
        )
        record = AuthorityRecord(*((each,) for each in signing))
        begin = (Put(CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))), Put(CA_KEY, encode(record)))
        await writes.commit(Txn((), begin))
        running = asyncio.create_task(keep_running(three, ended))
        stack.callback(running.cancel)
        writer = Writer(writes)
        stack.push_async_callback(writer.end)
        managers = [
            await stack.enter_async_context(manager(machine, three, number, writes))
            for number, machine in enumerate(three, start=1)
            if machine.name != late
        ]
        store, mirror = managers[0]

        async def carry_out(draft: Draft) -> None:
            outcome = await store.commit(Txn(draft.compares, draft.operations))
            assert isinstance(outcome, Committed)

        def all_say_so(snapshot: Snapshot) -> bool:
            entries = snapshot.schedulers.values()
            return len(entries) == len(managers) and all(each.store_trusted for each in entries)

        def has_followed(snapshot: Snapshot, authorities: int) -> bool:
            found = snapshot.authority
            is_stored = found is not None and len(found.store) == authorities
            return is_stored and all_say_so(snapshot) and not managers_on_old_ca(snapshot)

        snapshot = await snapshot_when(mirror, all_say_so)
        new, of_store = (
            encrypt_ca(CertificateAuthority.new(NOW_S), SEALER, NOW_S) for _ in range(2)
        )
        call = WriteContext(RequestId(an_id(9)), NOW_S + 60.0)
        await carry_out(rotation.add_signing_ca(snapshot, new, of_store, call))
        snapshot = await snapshot_when(mirror, lambda each: has_followed(each, 2))
        await writer.more()
        for machine in three:  # a new connection, with the new certificate on both sides
            fresh = await store_of(machine, [machine])
            assert (await fresh.status()).members[0].healthy
            await fresh.close()
        assert ended == []

        await carry_out(rotation.retire_old_cas(snapshot, {}, call, caller="", force=False))
        if late:
            await writer.more()
            assert ended == []
            managers.append(await stack.enter_async_context(manager(three[1], three, 2, writes)))
        snapshot = await snapshot_when(mirror, lambda each: has_followed(each, 1))
        await writer.more()
        assert ended == ["n1", "n2", "n3"]
        assert snapshot.authority is not None
        for machine in three:
            await asyncio.to_thread(check_trust, machine, etcd_ca_ids(snapshot.authority), stranger)
