"""The leader's loop that gets certificates: once for each name, with the reason of a failure."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from typing import Any

import pytest

from dray.access.authority import CertificateAuthority
from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition, NotFound, ResourceExhausted
from dray.scheduler.features.ingress import orders
from dray.scheduler.features.ingress.acme_session import AcmeSession
from dray.scheduler.features.ingress.certificates import CertificateLoop, IssuerDependencies
from dray.scheduler.features.ingress.dns_records import DnsRecords
from dray.scheduler.features.ingress.pem import CertificateAndKey, issue_local_certificate
from dray.scheduler.state.core.ingress.routes import RequiredCertificate
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import LEADER_KEY, KeyKind, ingress_key, prefix_of
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.sealing import KEY_BYTES, NO_SEALER, Sealer
from dray.scheduler.store.interface import Committed, Compare, CompareField, Conflict, Put, Txn
from tests.support.fakes.store import MemoryData, MemoryStore
from tests.unit.scheduler.features.ingress.builders import ROUTES, with_routes


class Stored:
    """A mirror that shows what the store has of keys, beside a snapshot."""

    def __init__(self, store: MemoryStore) -> None:
        self.store, self.snapshot = store, with_routes(ROUTES[2:])

    async def wait_revision(self, _: int) -> None:
        """Read all keys again."""
        found = (await self.store.list(prefix_of(KeyKind.INGRESS_KEY))).items
        keys = [decode_as(item, IngressKey) for item in found]
        revisions = {item.key: item.mod_revision for item in (await self.store.list("/")).items}
        self.snapshot = replace(
            self.snapshot, ingress_keys={key.name: key for key in keys}, mod_revisions=revisions
        )


def _around(
    store: MemoryStore, mirror: Any, clock: ManualClock, sealer: Sealer = NO_SEALER
) -> IssuerDependencies:
    async def read(project: str, ref: object) -> Any:
        raise NotFound(f"{project} has no such secret")

    return IssuerDependencies(
        store,
        mirror,
        sealer,
        Compare(LEADER_KEY, CompareField.MOD_REVISION, 0),  # type: ignore[arg-type]
        read,
        tuple,
        DnsRecords("", mirror, sealer, clock, get_logger("ingress")),
        clock,
        get_logger("ingress"),
    )


class Full(MemoryStore):
    """A store that takes nothing, while its leases go on."""

    is_full = True

    async def commit(self, txn: Txn) -> Committed | Conflict:
        """Refuse a write, as long as it is full."""
        if self.is_full:
            raise ResourceExhausted("etcd is full")
        return await super().commit(txn)


async def test_a_certificate_issued_while_the_store_is_full_is_stored_later_not_reordered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Authorities issue only so many for a name: it is kept until then."""
    clock = ManualClock()
    store = Full(MemoryData(clock.monotonic_s))
    mirror: Any = Stored(store)
    mirror.snapshot = with_routes(ROUTES[:1])
    issued: list[str] = []

    async def issue(
        _: CertificateLoop, asked: RequiredCertificate, _current: IngressKey
    ) -> CertificateAndKey:
        issued.append(asked.host)
        return issue_local_certificate(
            CertificateAuthority.new(clock.unix_s()), asked.host, clock.unix_s()
        )

    monkeypatch.setattr(CertificateLoop, "_issue_certificate", issue)
    running = asyncio.create_task(CertificateLoop(_around(store, mirror, clock)).run())
    await clock.advance(20.0)
    assert not mirror.snapshot.ingress_keys
    store.is_full = False
    await clock.advance(20.0)
    running.cancel()
    await asyncio.wait({running})
    assert mirror.snapshot.ingress_keys["shop.example.com"].public
    assert issued == ["shop.example.com"]


async def test_a_certificate_is_stored_sealed_and_a_failure_with_its_reason() -> None:
    """Of names that the cluster certifies itself, and of a secret that is gone."""
    clock = ManualClock()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    mirror: Any = Stored(store)
    sealer = Sealer(secrets.token_bytes(KEY_BYTES), secrets.token_bytes)

    running = asyncio.create_task(CertificateLoop(_around(store, mirror, clock, sealer)).run())
    await clock.advance(2.0)
    running.cancel()
    await asyncio.wait({running})
    keys = mirror.snapshot.ingress_keys
    assert keys["shop.internal"].sealed_by == sealer.active_key_number
    assert b"PRIVATE KEY" not in keys["shop.internal"].private_key
    assert b"PRIVATE KEY" in sealer.unseal(keys["shop.internal"]).private_key
    assert "no such secret" in keys["own.example.com"].problem
    assert keys["own.example.com"].failures == 1


async def test_acme_registration_retries_reuse_the_account_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Authorities limit new accounts, and find a known one by its key."""
    clock = ManualClock()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    mirror: Any = Stored(store)
    mirror.snapshot = with_routes(ROUTES[:1])
    keys: list[bytes] = []

    async def register(session: AcmeSession, _eab_key: str) -> str:
        keys.append(session.account_key.thumbprint())
        raise FailedPrecondition("it does not answer")

    monkeypatch.setattr(orders, "register_account", register)
    running = asyncio.create_task(CertificateLoop(_around(store, mirror, clock)).run())
    deadline = asyncio.get_running_loop().time() + 20.0
    while len(keys) < 2 and asyncio.get_running_loop().time() < deadline:
        await clock.advance(30.0)
        await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait({running})
    assert len(keys) >= 2
    assert len(set(keys)) == 1


async def test_certificates_dated_in_the_future_are_reissued_after_the_clock_is_fixed() -> None:
    """A certificate and its CA become valid, a failure is retried, and nothing is deleted."""
    clock = ManualClock()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    mirror: Any = Stored(store)
    right_s = clock.unix_s()
    unused = IngressKey("old.example.com", b"pem", begins_unix_s=0.0, ends_unix_s=right_s + 60.0)
    await store.commit(Txn((), (Put(ingress_key(unused.name), encode(unused)),)))
    await mirror.wait_revision(0)

    running = asyncio.create_task(CertificateLoop(_around(store, mirror, clock)).run())
    for time_s in (right_s + 70 * 86_400.0, right_s):
        clock.set_unix(time_s)
        await clock.advance(4.0)
    running.cancel()
    await asyncio.wait({running})
    keys = mirror.snapshot.ingress_keys
    assert keys["shop.internal"].begins_unix_s < right_s
    assert keys[IngressKey.AUTHORITY].begins_unix_s < right_s
    assert keys["own.example.com"].failed_unix_s <= clock.unix_s()
    assert keys[unused.name] == unused


@pytest.mark.parametrize("jump_days", [70, 300, -100])
async def test_a_certificate_renewed_under_a_wrong_clock_is_valid_by_both_clocks(jump_days) -> None:
    """A renewal is valid by the right time too, and happens once."""
    clock = ManualClock()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    mirror: Any = Stored(store)
    await mirror.wait_revision(0)
    running = asyncio.create_task(CertificateLoop(_around(store, mirror, clock)).run())
    await clock.advance(4.0)
    right_s = clock.unix_s() + 200 * 86_400.0
    clock.set_unix(right_s)
    await clock.advance(4.0)

    clock.set_unix(right_s + jump_days * 86_400.0)
    await clock.advance(4.0)
    key = mirror.snapshot.ingress_keys["shop.internal"]
    await clock.advance(120.0)
    running.cancel()
    await asyncio.wait({running})
    assert mirror.snapshot.ingress_keys["shop.internal"] == key
    assert key.begins_unix_s < min(right_s, clock.unix_s())
    assert key.ends_unix_s > max(right_s, clock.unix_s())
    assert not key.problem
