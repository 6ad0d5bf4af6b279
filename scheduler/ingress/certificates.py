"""Obtains and renews TLS certificates for the ingress proxies; runs only on the leader.

Each certificate has one record in the store, with its private key encrypted. A failure is stored in
that record with its reason, and retried on the schedule of `core/renewal.py`.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from dray.access.authority import (
    CertificateAuthority,
    PrivateKey,
    generate_private_key,
    private_key_to_pem,
)
from dray.clock import Clock, sleep_in_step
from dray.cluster.ingress import Acme
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.model import ContentRef
from dray.scheduler.api.core.sealing import Sealer
from dray.scheduler.ingress.challenge_probe import find_unready_proxies
from dray.scheduler.ingress.core.renewal import renewal_due_unix_s, retry_backoff_s
from dray.scheduler.ingress.core.routes import (
    LOCAL_ISSUER,
    RequiredCertificate,
    acme_issuer,
    acme_settings,
    required_certificates,
)
from dray.scheduler.ingress.dns_records import DnsRecords
from dray.scheduler.ingress.pem import (
    CertificateAndKey,
    issue_local_certificate,
    jwk_thumbprint,
    load_private_key,
    parse_certificate_secret,
    validity_period,
)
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
from dray.scheduler.store.mirror import StoreCache

__all__ = ["CertificateIssuer", "IssuerDependencies"]

EXPIRED_CERTIFICATE_RETENTION_S: Final = (
    86_400.0  # a wrong clock can make a certificate look expired
)
POLL_INTERVAL_S: Final = 0.5
CONCURRENT_ORDERS_MAX: Final = 8
ALL_PROXIES_TIMEOUT_S: Final = 20.0  # wait for all proxies, once one responds
FIRST_PROXY_TIMEOUT_S: Final = 120.0  # wait for the first proxy, which may be pulling its image
PROXY_POLL_INTERVAL_S: Final = 0.25
STORE_RETRY_INTERVAL_S: Final = 5.0
ERROR_MESSAGE_CHARS_MAX: Final = 500


@dataclass(frozen=True, slots=True)
class IssuerDependencies:
    """The dependencies of the leader's certificate loop.

    Attributes:
        store: Holds the certificates.
        mirror: The in-memory copy of the store.
        sealer: Encrypts private keys.
        leader_fence: A comparison that holds while this scheduler leads.
        read_secret: Reads project secrets.
        get_proxy_addresses: Returns the addresses of the nodes that run a proxy.
        dns_records: Sets DNS-01 challenge records for wildcard names.
        clock: The clock.
        log: Logs each certificate.
    """

    store: Store
    mirror: StoreCache
    sealer: Sealer
    leader_fence: Compare
    read_secret: Callable[[str, ContentRef], Awaitable[ContentRecord]]
    get_proxy_addresses: Callable[[], tuple[str, ...]]
    dns_records: DnsRecords
    clock: Clock
    log: Logger


class CertificateIssuer:
    """Issues and renews ingress certificates during one leader term."""

    def __init__(self, dependencies: IssuerDependencies) -> None:
        """Store the dependencies; `run` does the work."""
        self._deps = dependencies
        self._hosts_in_progress: set[str] = set()
        self._account_lock = asyncio.Lock()
        self._expired_since_s: dict[str, float] = {}  # monotonic

    async def run(self) -> None:
        """Get certificates that are due, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    snapshot = self._deps.mirror.snapshot
                    for request in self._due_certificates(snapshot):
                        self._hosts_in_progress.add(request.host)
                        group.create_task(
                            self._renew_certificate(request), name=f"certificate {request.host}"
                        )
                    await self._delete_expired_certificates(snapshot)
                except DrayError:  # the store is unavailable, or the mirror is resyncing
                    pass
                await sleep_in_step(self._deps.clock, POLL_INTERVAL_S)

    def _due_certificates(self, snapshot: Snapshot) -> list[RequiredCertificate]:
        """Return the certificates to get now, the most overdue first."""
        now_unix_s, keys = self._deps.clock.unix_s(), snapshot.ingress_keys
        due = {
            request: at_s
            for host, request in required_certificates(snapshot).items()
            if host not in self._hosts_in_progress
            and (at_s := renewal_due_unix_s(keys.get(host), request, now_unix_s)) <= now_unix_s
        }
        return sorted(due, key=lambda request: due[request])[
            : CONCURRENT_ORDERS_MAX - len(self._hosts_in_progress)
        ]

    async def _renew_certificate(self, request: RequiredCertificate) -> None:
        """Obtain one certificate, and store it or the error."""
        deps = self._deps
        outcome: IngressKey | DrayError
        try:
            try:
                pair = await self._issue_certificate(request)
                outcome = IngressKey(
                    request.host, *pair, 0, request.issuer, *validity_period(pair[0])
                )
                deps.log.info("certificate issued", host=request.host, issuer=request.issuer)
            except DrayError as error:
                outcome = error
            # Retry the write instead of ordering again: CAs rate-limit issuance.
            while not await self._store_certificate_or_error(request, outcome):
                await deps.clock.sleep(STORE_RETRY_INTERVAL_S)
        finally:
            self._hosts_in_progress.discard(request.host)

    async def _store_certificate_or_error(
        self, request: RequiredCertificate, outcome: IngressKey | DrayError
    ) -> bool:
        """Store the outcome of an attempt; return whether the write succeeded."""
        deps, now_unix_s = self._deps, self._deps.clock.unix_s()
        try:
            old = deps.mirror.snapshot.ingress_keys.get(request.host, IngressKey(request.host))
            if isinstance(outcome, DrayError):
                record = _with_failed_attempt(old, request, outcome, now_unix_s)
            else:
                record = deps.sealer.seal_ingress_key(outcome)
                if (
                    renewal_due_unix_s(record, request) <= now_unix_s
                ):  # it would be ordered again and again
                    late = FailedPrecondition(
                        "the new certificate has already expired according to the managers' clock"
                    )
                    record = _with_failed_attempt(
                        dataclasses.replace(record, failures=old.failures),
                        request,
                        late,
                        now_unix_s,
                    )
            await self._commit_as_leader(Put(ingress_key(request.host), encode(record)))
            if record.problem and record.problem != old.problem:
                deps.log.warning("certificate not issued", host=request.host, error=record.problem)
        except DrayError as error:
            deps.log.warning("certificate not stored", host=request.host, error=str(error))
            return False
        return True

    async def _issue_certificate(self, request: RequiredCertificate) -> CertificateAndKey:
        """Return a new certificate and its key.

        Raises:
            DrayError: Issuance failed; a retryable error is not the issuer's fault.
        """
        deps = self._deps
        if request.secret is not None:
            record = await deps.read_secret(request.project, request.secret)
            return parse_certificate_secret(record.content, request.host, deps.clock.unix_s())
        if request.project:
            raise FailedPrecondition("the secret with the certificate does not exist")
        if request.issuer == LOCAL_ISSUER:
            authority = await self._get_or_create_local_ca()
            return issue_local_certificate(authority, request.host, deps.clock.unix_s())
        acme = acme_settings(deps.mirror.snapshot)
        if acme is None:
            raise Unavailable("ingress is no longer enabled")
        await asyncio.to_thread(_import_acme_client)
        from dray.scheduler.ingress.orders import order_certificate

        key, account = await self._get_or_register_acme_account(acme)
        if request.host[0] != "*":
            await self._wait_for_proxies(request.host, jwk_thumbprint(key))
        return await order_certificate(
            acme, key, account, request.host, deps.clock, deps.dns_records
        )

    async def _get_or_create_local_ca(self) -> CertificateAuthority:
        """Return the local CA for non-public names, creating it on first use."""
        deps = self._deps
        async with self._account_lock:
            stored = deps.mirror.snapshot.ingress_keys.get(IngressKey.AUTHORITY)
            now_unix_s = deps.clock.unix_s()
            if stored is None:
                authority = CertificateAuthority.new(now_unix_s)
            else:
                old = CertificateAuthority.from_pem(
                    stored.public, deps.sealer.unseal_ingress_key(stored).private_key
                )
                if stored.begins_unix_s <= now_unix_s <= stored.ends_unix_s:
                    return old
                authority = old.with_extended_validity(
                    now_unix_s
                )  # the same key: clients keep trusting it
            pair = (authority.pem, private_key_to_pem(authority.key))
            await self._encrypt_and_store_key(
                IngressKey(
                    IngressKey.AUTHORITY, *pair, 0, LOCAL_ISSUER, *validity_period(authority.pem)
                )
            )
            return authority

    async def _get_or_register_acme_account(self, acme: Acme) -> tuple[PrivateKey, str]:
        """Return the key and URL of the ACME account, registering it if needed.

        The key is stored first, so that the CA finds the same account again after any failure.
        """
        from dray.scheduler.ingress.orders import register_account

        deps, issuer = self._deps, acme_issuer(acme)
        async with self._account_lock:
            stored = deps.mirror.snapshot.ingress_keys.get(IngressKey.ACCOUNT)
            if stored is not None and stored.issuer == issuer:
                opened = deps.sealer.unseal_ingress_key(stored)
            else:
                opened = IngressKey(
                    IngressKey.ACCOUNT,
                    b"",
                    private_key_to_pem(generate_private_key()),
                    issuer=issuer,
                )
                await self._encrypt_and_store_key(opened)
            key = load_private_key(opened.private_key)
            if not opened.public:
                account = await register_account(acme, key)
                opened = dataclasses.replace(opened, public=account.encode())
                await self._encrypt_and_store_key(opened)
            return key, opened.public.decode()

    async def _wait_for_proxies(self, host: str, key_thumbprint: str) -> None:
        """Wait until the proxies serve challenges for a name, since the CA may ask any of them.

        The wait is bounded, because the CA may reach proxies that the leader cannot.

        Raises:
            Unavailable: No node runs a proxy.
        """
        clock = self._deps.clock
        began_at_s = clock.monotonic_s()
        while True:
            proxies = self._deps.get_proxy_addresses()
            unready = await find_unready_proxies(proxies, host, key_thumbprint)
            waited_s = clock.monotonic_s() - began_at_s
            if not proxies and waited_s >= ALL_PROXIES_TIMEOUT_S:
                raise Unavailable(
                    "no node runs an ingress proxy", hint="see `dray explain dray-ingress/caddy`"
                )
            timeout_s = (
                ALL_PROXIES_TIMEOUT_S if len(unready) < len(proxies) else FIRST_PROXY_TIMEOUT_S
            )
            if (proxies and not unready) or waited_s >= timeout_s:
                return
            await clock.sleep(PROXY_POLL_INTERVAL_S)

    async def _encrypt_and_store_key(self, record: IngressKey) -> None:
        sealed = self._deps.sealer.seal_ingress_key(record)
        await self._commit_as_leader(Put(ingress_key(record.name), encode(sealed)))

    async def _delete_expired_certificates(self, snapshot: Snapshot) -> None:
        """Delete expired certificates that no route needs; valid ones may be needed again.

        A failure record is kept until its backoff ends, even if the route is removed and re-added.
        """
        now_unix_s, needed = self._deps.clock.unix_s(), required_certificates(snapshot)
        now_s = self._deps.clock.monotonic_s()
        before, self._expired_since_s = self._expired_since_s, {}
        for name, key in snapshot.ingress_keys.items():
            kept_until_s = max(key.ends_unix_s, key.failed_unix_s + retry_backoff_s(key.failures))
            if name[0] != "@" and name not in needed and kept_until_s < now_unix_s:
                since_s = self._expired_since_s[name] = before.get(name, now_s)
                if not key.public or now_s - since_s >= EXPIRED_CERTIFICATE_RETENTION_S:
                    await self._commit_as_leader(Delete(ingress_key(name)))

    async def _commit_as_leader(self, operation: Operation) -> None:
        """Write while this scheduler leads, and wait until the mirror shows it.

        Raises:
            Unavailable: It does not lead any more.
        """
        txn = Txn((self._deps.leader_fence,), (operation,), is_safe_to_retry=True)
        outcome = await self._deps.store.commit(txn)
        if not isinstance(outcome, Committed):
            raise Unavailable("another scheduler leads")
        await self._deps.mirror.wait_revision(outcome.revision)


def _import_acme_client() -> None:
    """Import the ACME client lazily: it takes a second, and memory that most clusters can save."""
    import dray.scheduler.ingress.orders  # noqa: F401


def _with_failed_attempt(
    old: IngressKey, request: RequiredCertificate, error: DrayError, now_unix_s: float
) -> IngressKey:
    """Return the record after a failed attempt: the previous certificate, and the error."""
    return dataclasses.replace(
        old,
        issuer=request.issuer,
        problem=str(error).encode(errors="replace").decode()[:ERROR_MESSAGE_CHARS_MAX],
        failures=old.failures + (not error.retryable),
        failed_unix_s=now_unix_s,
    )
