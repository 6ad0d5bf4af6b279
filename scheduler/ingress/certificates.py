"""Gets the certificates of the cluster's proxies, in time. The leader does it, once for all.

Each has one record in the store, with the key sealed. What fails is in the record with its reason,
and is tried again by `core/dates.py`.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from dray.access.authority import Authority, PrivateKey, key_pem, new_key
from dray.clock import Clock, sleep_in_step
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.ingress import Acme
from dray.log import Logger
from dray.model import ContentRef
from dray.scheduler.api.core.sealing import Sealer
from dray.scheduler.ingress.core.dates import due_unix_s, pause_s
from dray.scheduler.ingress.core.wanted import LOCAL, Wanted, acme_issuer, acme_settings, wanted
from dray.scheduler.ingress.dns_records import DnsRecords
from dray.scheduler.ingress.pem import (
    Pair,
    life_of,
    own_pair,
    private_key,
    signed_pair,
    thumbprint,
)
from dray.scheduler.ingress.reach import silent_proxies
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import ingress_key
from dray.scheduler.store.core.records import ContentRecord, IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    Delete,
    Operation,
    Put,
    Store,
    Txn,
)
from dray.scheduler.store.mirror import Mirror

__all__ = ["Certificates", "Surroundings"]

ENDED_KEPT_S: Final = 86_400.0  # a certificate may only look expired, to a wrong clock
EVERY_S: Final = 0.5
AT_ONCE: Final = 8  # orders
ALL_WITHIN_S: Final = 20.0  # so long all proxies are waited for, if one answers
ONE_WITHIN_S: Final = 120.0  # and so long for the first one: its image may have to come
PROXIES_AGAIN_S: Final = 0.25
UNSTORED_AGAIN_S: Final = 5.0
PROBLEM_LENGTH_MAX: Final = 500


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The scheduler that leads.

    Attributes:
        store: Where certificates are.
        mirror: What is stored.
        sealer: Seals their keys.
        fence: Holds as long as this scheduler leads.
        read_content: Reads secrets of projects.
        proxies: Returns the addresses of the nodes that run a proxy.
        records: Sets DNS records, which prove wildcard names.
        clock: The time.
        log: Gets a line for each certificate.
    """

    store: Store
    mirror: Mirror
    sealer: Sealer
    fence: Compare
    read_content: Callable[[str, ContentRef], Awaitable[ContentRecord]]
    proxies: Callable[[], tuple[str, ...]]
    records: DnsRecords
    clock: Clock
    log: Logger


class Certificates:
    """Keeps the certificates of one term."""

    def __init__(self, around: Surroundings) -> None:
        """Begin with those that are stored."""
        self._around = around
        self._busy: set[str] = set()
        self._account = asyncio.Lock()
        self._ended_since_s: dict[str, float] = {}  # monotonic

    async def run(self) -> None:
        """Get certificates that are due, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    snapshot = self._around.mirror.snapshot
                    for asked in self._due(snapshot):
                        self._busy.add(asked.host)
                        group.create_task(self._renew(asked), name=f"certificate {asked.host}")
                    await self._forget_ended(snapshot)
                except DrayError:  # the store is away, or is listed again
                    pass
                await sleep_in_step(self._around.clock, EVERY_S)

    def _due(self, snapshot: Snapshot) -> list[Wanted]:
        """Return the certificates to get now, the most overdue first."""
        now_unix_s, keys = self._around.clock.unix_s(), snapshot.ingress_keys
        due = {
            asked: at_s
            for host, asked in wanted(snapshot).items()
            if host not in self._busy
            and (at_s := due_unix_s(keys.get(host), asked, now_unix_s)) <= now_unix_s
        }
        return sorted(due, key=lambda asked: due[asked])[: AT_ONCE - len(self._busy)]

    async def _renew(self, asked: Wanted) -> None:
        """Get one certificate, or learn why there is none, and store that."""
        around = self._around
        outcome: IngressKey | DrayError
        try:
            try:
                pair = await self._issued(asked)
                outcome = IngressKey(asked.host, *pair, 0, asked.issuer, *life_of(pair[0]))
                around.log.info("certificate issued", host=asked.host, issuer=asked.issuer)
            except DrayError as error:
                outcome = error
            # While the store takes nothing, none is ordered again: authorities issue only so many.
            while not await self._stored(asked, outcome):
                await around.clock.sleep(UNSTORED_AGAIN_S)
        finally:
            self._busy.discard(asked.host)

    async def _stored(self, asked: Wanted, outcome: IngressKey | DrayError) -> bool:
        """Store what came of a try; return whether the store has taken it."""
        around, now_unix_s = self._around, self._around.clock.unix_s()
        try:
            old = around.mirror.snapshot.ingress_keys.get(asked.host, IngressKey(asked.host))
            if isinstance(outcome, DrayError):
                record = _failed(old, asked, outcome, now_unix_s)
            else:
                record = around.sealer.seal_key(outcome)
                if due_unix_s(record, asked) <= now_unix_s:  # it would be ordered again and again
                    late = FailedPrecondition(
                        "the new certificate has expired already, by the managers' clock"
                    )
                    record = _failed(
                        dataclasses.replace(record, failures=old.failures), asked, late, now_unix_s
                    )
            await self._write(Put(ingress_key(asked.host), encode(record)))
            if record.problem and record.problem != old.problem:
                around.log.warning("no certificate", host=asked.host, error=record.problem)
        except DrayError as error:
            around.log.warning("certificate not stored", host=asked.host, error=str(error))
            return False
        return True

    async def _issued(self, asked: Wanted) -> Pair:
        """Return a new certificate and its key.

        Raises:
            DrayError: There is none; a retryable one is not the issuer's doing.
        """
        around = self._around
        if asked.secret is not None:
            record = await around.read_content(asked.project, asked.secret)
            return own_pair(record.content, asked.host, around.clock.unix_s())
        if asked.project:
            raise FailedPrecondition("the secret with the certificate does not exist")
        if asked.issuer == LOCAL:
            authority = await self._authority()
            return signed_pair(authority, asked.host, around.clock.unix_s())
        acme = acme_settings(around.mirror.snapshot)
        if acme is None:
            raise Unavailable("the cluster has no proxies any more")
        await asyncio.to_thread(_load_orders)
        from dray.scheduler.ingress.orders import order

        key, account = await self._account_at(acme)
        if asked.host[0] != "*":
            await self._wait_for_proxies(asked.host, thumbprint(key))
        return await order(acme, key, account, asked.host, around.clock, around.records)

    async def _authority(self) -> Authority:
        """Return the authority for names that are not public; it is made with the first of them."""
        around = self._around
        async with self._account:
            known = around.mirror.snapshot.ingress_keys.get(IngressKey.AUTHORITY)
            now_unix_s = around.clock.unix_s()
            if known is None:
                made = Authority.new(now_unix_s)
            else:
                old = Authority.from_pem(known.public, around.sealer.open_key(known).private_key)
                if known.begins_unix_s <= now_unix_s <= known.ends_unix_s:
                    return old
                made = old.extended(now_unix_s)  # the same key: clients keep trusting it
            pair = (made.pem, key_pem(made.key))
            await self._keep(IngressKey(IngressKey.AUTHORITY, *pair, 0, LOCAL, *life_of(made.pem)))
            return made

    async def _account_at(self, acme: Acme) -> tuple[PrivateKey, str]:
        """Return the key and the address of the account at an authority.

        The key is stored first: with it the authority finds the same account again, whatever fails.
        """
        from dray.scheduler.ingress.orders import register

        around, issuer = self._around, acme_issuer(acme)
        async with self._account:
            known = around.mirror.snapshot.ingress_keys.get(IngressKey.ACCOUNT)
            if known is not None and known.issuer == issuer:
                opened = around.sealer.open_key(known)
            else:
                opened = IngressKey(IngressKey.ACCOUNT, b"", key_pem(new_key()), issuer=issuer)
                await self._keep(opened)
            key = private_key(opened.private_key)
            if not opened.public:
                account = await register(acme, key)
                opened = dataclasses.replace(opened, public=account.encode())
                await self._keep(opened)
            return key, opened.public.decode()

    async def _wait_for_proxies(self, host: str, print_: str) -> None:
        """Wait until the proxies answer for a name, as the authority asks any of them.

        Others than the leader may reach them where it does not, so that it waits for a time only.

        Raises:
            Unavailable: There are none.
        """
        clock = self._around.clock
        began_at_s = clock.monotonic_s()
        while True:
            proxies = self._around.proxies()
            silent = await silent_proxies(proxies, host, print_)
            waited_s = clock.monotonic_s() - began_at_s
            if not proxies and waited_s >= ALL_WITHIN_S:
                raise Unavailable(
                    "no machine runs a proxy", hint="see `dray explain dray-ingress/caddy`"
                )
            limit_s = ALL_WITHIN_S if len(silent) < len(proxies) else ONE_WITHIN_S
            if (proxies and not silent) or waited_s >= limit_s:
                return
            await clock.sleep(PROXIES_AGAIN_S)

    async def _keep(self, record: IngressKey) -> None:
        sealed = self._around.sealer.seal_key(record)
        await self._write(Put(ingress_key(record.name), encode(sealed)))

    async def _forget_ended(self, snapshot: Snapshot) -> None:
        """Delete certificates that have ended and that no route needs; others may come back.

        A failure counts until the next try would be due, also if its route goes and comes back.
        """
        now_unix_s, needed = self._around.clock.unix_s(), wanted(snapshot)
        now_s = self._around.clock.monotonic_s()
        before, self._ended_since_s = self._ended_since_s, {}
        for name, each in snapshot.ingress_keys.items():
            kept_until_s = max(each.ends_unix_s, each.failed_unix_s + pause_s(each.failures))
            if name[0] != "@" and name not in needed and kept_until_s < now_unix_s:
                since_s = self._ended_since_s[name] = before.get(name, now_s)
                if not each.public or now_s - since_s >= ENDED_KEPT_S:
                    await self._write(Delete(ingress_key(name)))

    async def _write(self, operation: Operation) -> None:
        """Write while this scheduler leads, and wait until the mirror shows it.

        Raises:
            Unavailable: It does not lead any more.
        """
        txn = Txn((self._around.fence,), (operation,), applies_once=True)
        outcome = await self._around.store.commit(txn)
        if not isinstance(outcome, Committed):
            raise Unavailable("another scheduler leads")
        await self._around.mirror.wait_revision(outcome.revision)


def _load_orders() -> None:
    """Load what orders need: a second's work, and memory that most clusters do without."""
    import dray.scheduler.ingress.orders  # noqa: F401


def _failed(old: IngressKey, asked: Wanted, error: DrayError, now_unix_s: float) -> IngressKey:
    """Return what is kept after a failure: the certificate that there was, and the reason."""
    return dataclasses.replace(
        old,
        issuer=asked.issuer,
        problem=str(error).encode(errors="replace").decode()[:PROBLEM_LENGTH_MAX],
        failures=old.failures + (not error.retryable),
        failed_unix_s=now_unix_s,
    )
